//! A filter gives the same result on the fast path, in the full evaluator, and under any memory grant.
#![no_main]

#[path = "../../disruptor-filter/tests/filters/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| check::check(input));
