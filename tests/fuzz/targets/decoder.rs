//! Checks that any input gives the same events and errors no matter how it is split, and that every event is
//! valid JSON.
#![no_main]

#[path = "../../../disruptor-server/decode/tests/fuzz/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| check::check(input));
