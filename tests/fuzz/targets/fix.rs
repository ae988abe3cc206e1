//! Checks that no input from a FIX client can make the example exchange panic, send a malformed message, or
//! miscount an account.
#![no_main]

#[path = "../../../examples/market/tests/exchange/fuzz/property.rs"]
mod property;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    property::check(input);
});
