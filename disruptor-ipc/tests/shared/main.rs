//! Tests that can share a process. The tests outside this directory need Cargo features, or inspect their own
//! process.
#![cfg(target_os = "linux")]

mod common;
mod dead_stages;
mod derive;
mod ends;
mod files;
mod journal;
mod late;
mod observers;
mod open_claims;
mod permissions;
mod processes;
mod random_kills;
mod settings;
mod sources;
mod views;
