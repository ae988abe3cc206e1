//! Checks that the benchmarks measure all contenders in the same way, and that the instruction counts match
//! the documentation. Also runs the small examples.
#![forbid(unsafe_code)]

mod contenders;
mod examples;
mod instructions;
