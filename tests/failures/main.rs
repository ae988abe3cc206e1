//! Failures: errors and panics in handlers, error policies, and defects of similar libraries.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod defects;
mod failure;
mod hooks;
mod mishaps;
mod on_error;
mod panics;
