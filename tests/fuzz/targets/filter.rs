//! Checks that an event filter gives the same result on its fast path and in the full evaluator, however much
//! memory it is granted.
#![no_main]

#[path = "../../../disruptor-server/filter/tests/filters/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| check::check(input));
