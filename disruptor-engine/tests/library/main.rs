//! Tests that can share a process. Tests that start or observe processes are in the parent directory.

mod agents;
mod agents_random;
mod agents_state;
mod backup;
mod expiry;
mod groups;
mod idle;
mod replica;
mod sourcing;
mod supervise;
mod tasks;
