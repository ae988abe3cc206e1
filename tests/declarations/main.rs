//! End-to-end tests of declarations: plain and named pipelines, and stage names that could collide with
//! generated ones.
#![forbid(unsafe_code)]

#[macro_use]
#[path = "../common/mod.rs"]
mod common;

mod accepted;
mod editor;
mod named;
mod names;
mod pipeline;
