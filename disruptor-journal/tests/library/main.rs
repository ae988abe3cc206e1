//! Tests that can share a process. The tests next to this directory start, kill or change processes.

#[path = "../common/mod.rs"]
mod common;

mod crash;
mod evolution;
mod expiry;
mod journal;
mod property;
mod stage;
