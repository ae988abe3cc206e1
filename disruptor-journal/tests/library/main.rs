//! Tests that can share a process. The tests outside this directory start or kill processes, or change
//! process-wide state.

#[path = "../common/mod.rs"]
mod common;

mod crash;
mod damage;
mod evolution;
mod expiry;
mod journal;
mod property;
mod replayed;
mod sharing;
mod stage;
mod suspend;
