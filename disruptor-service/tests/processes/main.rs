//! A service whose stages run in several processes. Each process is this test program, started with a role.
#![cfg(target_os = "linux")]

mod bank;
mod kills;
mod layouts;
mod process;
#[path = "../../../disruptor-journal/tests/common/scratch.rs"]
mod scratch;
