//! Hashes all that happens in a run, so that two runs can be compared.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;

use serde::{Deserialize, Serialize};

use super::tasks::now;

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) hash: u64,
    /// The number of system calls at which a thread was stopped.
    pub(crate) calls: u64,
}

#[derive(Default)]
struct Trace {
    summary: Summary,
    file: Option<File>,
}

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
}

impl Trace {
    /// A step of FNV-1a, with a rotation that carries the high bits back down.
    fn mix(&mut self, value: u64) {
        self.summary.hash = (self.summary.hash ^ value).wrapping_mul(0x100_0000_01b3).rotate_left(23);
    }
}

/// Lists each call in a file, with the hash so far. The first line at which two runs differ shows why.
pub(crate) fn list_in(file: File) {
    TRACE.with_borrow_mut(|trace| trace.file = Some(file));
}

pub(crate) fn summary() -> Summary {
    TRACE.with_borrow(|trace| trace.summary)
}

/// Arguments are left out, because addresses move with the size of the program.
pub(super) fn note_call(host: &str, thread: i32, call: i64, result: Option<i64>) {
    TRACE.with_borrow_mut(|trace| {
        trace.summary.calls += 1;
        for value in [now().as_nanos() as i64, thread.into(), call, result.unwrap_or(0)] {
            trace.mix(value.cast_unsigned());
        }
        if let Some(file) = &mut trace.file {
            let hash = trace.summary.hash;
            let line = format!("{:?} {host} thread {thread} call {call} = {result:?} {hash:016x}\n", now());
            file.write_all(line.as_bytes()).expect("the trace is written");
        }
    });
}

pub(super) fn note_bytes(bytes: &[u8]) {
    TRACE.with_borrow_mut(|trace| trace.mix(crc32c::crc32c(bytes).into()));
}
