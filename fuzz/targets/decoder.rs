//! Any bytes give the same events and errors however they are split, and every event is JSON.
#![no_main]

#[path = "../../disruptor-decode/tests/fuzz/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| check::check(input));
