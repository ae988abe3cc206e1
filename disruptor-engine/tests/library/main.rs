//! Tests that can share a process. The tests in the parent directory need Cargo features.

mod agents;
mod agents_memory;
mod agents_random;
mod agents_state;
mod backup;
mod common;
mod expiry;
mod full_disk;
mod groups;
mod idle;
mod replica;
#[path = "../../../disruptor-journal/tests/common/scratch.rs"]
mod scratch;
mod sourcing;
mod stream;
mod supervise;
mod tasks;
