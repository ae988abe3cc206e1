//! The server's fast path finds the same requests in a connection as hyper does.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| disruptor_server::check_fast_path(input));
