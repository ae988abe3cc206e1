//! Pollers: stages that run on one of the user's threads, in declared and in built pipelines.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod built;
mod built_gaps;
mod declared;
mod declared_gaps;
mod several;
