//! Publishing: single events, batches, claims, timeouts, full rings, and panics while an event is written.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod claims;
mod clear;
mod ends;
mod gaps;
mod limits;
mod many;
mod overflow;
mod publish;
mod timed;
mod translators;
