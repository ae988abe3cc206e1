//! Helpers for tests with large events. A segment is large enough to be zeroed in up to four steps, so the
//! writer catches up with the thread that zeroes it.
#![allow(dead_code, reason = "each test file uses its own part")]

use std::path::Path;

use disruptor_journal::{Error, Journal, Options, Reader};

pub(crate) const ENOSPC: i32 = 28;

/// The maximum segment size, which takes four steps to zero.
pub(crate) const SIZE: u64 = 16 << 20;

/// The size of an event.
pub(crate) const LARGE: usize = 100_000;

pub(crate) fn options() -> Options {
    Options::new().segment_size(SIZE)
}

pub(crate) fn event(sequence: i64) -> Vec<u8> {
    vec![sequence as u8 | 1; LARGE]
}

/// Appends events up to this sequence, each as a batch, until one fails.
pub(crate) fn append(journal: &mut Journal, end: i64) -> Result<(), Error> {
    (journal.next_sequence()..end).try_for_each(|sequence| journal.append(&event(sequence), true))
}

/// Reads and checks all events. Returns their number.
pub(crate) fn read(directory: &Path) -> i64 {
    let mut replay = Reader::open(directory).expect("whole").replay(0).expect("from the start");
    let mut next = 0;
    while let Some(found) = replay.next_event().expect("whole") {
        assert_eq!((found.sequence, found.bytes), (next, &event(next)[..]));
        next += 1;
    }
    next
}
