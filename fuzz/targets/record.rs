//! Any message is either refused, or is a replication record that a standby can apply.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| disruptor_cluster::check_record(input));
