//! Tests the lifecycle of a pipeline: idling, draining, halting and dropping. Also tests wait strategies,
//! and what a pipeline reports about itself.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod dropped_events;
mod ends;
mod handle;
mod idle;
mod latency;
mod lifecycle;
mod observing;
mod waits;
