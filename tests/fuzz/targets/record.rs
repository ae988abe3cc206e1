//! Checks that arbitrary bytes are either rejected, or decoded as a replication record that a standby can
//! apply.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| disruptor_cluster::check_record(input));
