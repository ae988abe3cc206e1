//! Checks that the server's fast path and hyper split a connection's bytes into the same HTTP requests.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| disruptor_server::check_fast_path(input));
