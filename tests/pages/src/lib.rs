//! Tests the examples in `docs`: `cargo test --doc -p pages`.
//!
//! `docs/library/observing.md` needs features; `tests/features` tests it.
#![cfg(doctest)]

#[doc = include_str!("../../../docs/library/agents.md")]
mod agents {}
#[doc = include_str!("../../../docs/library/builder.md")]
mod builder {}
#[doc = include_str!("../../../docs/library/pipelines.md")]
mod guide {}
#[doc = include_str!("../../../docs/library/journal.md")]
mod journal {}
#[doc = include_str!("../../../disruptor-journal/README.md")]
mod journal_first_page {}
#[doc = include_str!("../../../docs/reference/language.md")]
mod language {}
#[doc = include_str!("../../../docs/library/pollers.md")]
mod pollers {}
#[doc = include_str!("../../../docs/library/streams.md")]
mod streams {}
#[doc = include_str!("../../../docs/start/rust.md")]
mod tutorial {}
