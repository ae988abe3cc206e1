//! No bytes from a FIX client make the example exchange panic, send a malformed message, or miscount an
//! account.
#![no_main]

#[path = "../../examples/market/tests/exchange/fuzz/property.rs"]
mod property;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    property::check(input);
});
