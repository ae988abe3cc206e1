//! Tests the lifecycle of a pipeline: idling, draining, halting and dropping. Also tests wait strategies.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod dropped_events;
mod ends;
mod handle;
mod idle;
mod lifecycle;
mod waits;
