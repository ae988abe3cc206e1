//! Tests the optional features `async` (on tokio), `prometheus`, `serde` and `tracing`. Also tests the
//! examples in the docs on configuration and observing.
#![cfg(any(test, doctest))]
#![forbid(unsafe_code)]

#[cfg(doctest)]
#[doc = include_str!("../../../docs/operating/configuration.md")]
mod configuration {}
#[cfg(doctest)]
#[doc = include_str!("../../../docs/library/observing.md")]
mod observing {}

#[cfg(test)]
#[macro_use]
#[path = "../../common/mod.rs"]
mod common;

#[cfg(test)]
mod metrics;
#[cfg(test)]
mod serialised;
#[cfg(test)]
mod tasks;
#[cfg(test)]
mod traces;
