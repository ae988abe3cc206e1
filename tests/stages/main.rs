//! Stages and handlers: their calls, shards, fused stages, shared threads, early release.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod calls;
mod factories;
mod fewer_threads;
mod filters;
mod fused;
mod keys;
mod own_ring;
mod plain_functions;
mod release;
mod shards;
mod state;
mod timeouts;
