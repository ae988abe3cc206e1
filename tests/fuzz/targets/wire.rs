//! Checks that arbitrary bytes are either rejected, or decoded as frames of the service protocol that encode
//! to the same bytes.
#![no_main]

use disruptor_api::wire::{Frame, Frames};

#[path = "../../../disruptor-server/api/src/wire/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| check::check_message(input));
