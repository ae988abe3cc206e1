//! Tests that can share a process. Those beside this folder start or observe processes.

mod agents;
mod agents_random;
mod agents_state;
mod expiry;
mod replica;
mod supervise;
mod tasks;
