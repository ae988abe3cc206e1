//! Property tests. They compare random producer operations with a model of the ring, and run random
//! topologies.
//!
//! `PROPTEST_CASES=10000 cargo test -p random` tries more cases.
#![cfg(test)]
#![forbid(unsafe_code)]

#[path = "../../common/mod.rs"]
mod common;

mod cases;
mod model;
mod topologies;
