//! Checks that the benchmarks measure all contenders in the same way, and that the instruction counts match
//! the documentation.
#![forbid(unsafe_code)]

mod contenders;
mod instructions;
