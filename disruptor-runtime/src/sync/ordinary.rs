//! The standard library's types.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

pub(crate) use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, fence};
pub(crate) use std::sync::{Condvar, Mutex, MutexGuard};
pub(crate) use std::{hint, thread};

/// Returns the mark of the calling thread. Marks are unique within a process, and never 0. The probability
/// that the marks of two processes collide is 1 in 2⁴⁰.
#[inline]
pub(crate) fn thread_mark() -> usize {
    std::thread_local! {
        static MARK: Cell<usize> = const { Cell::new(0) };
    }
    #[cold]
    fn first() -> usize {
        static MARKS: AtomicUsize = AtomicUsize::new(0);
        /// A random per-process prefix, taken from `RandomState`. The highest bit stays 0, because
        /// `mark_driver` uses the complement of a mark.
        static PROCESS: LazyLock<usize> =
            LazyLock::new(|| (RandomState::new().hash_one(0) >> 24 << 23) as usize);
        // Relaxed: only the number matters.
        let mark = *PROCESS + MARKS.fetch_add(1, Ordering::Relaxed) + 1;
        MARK.set(mark);
        mark
    }
    match MARK.get() {
        0 => first(),
        mark => mark,
    }
}
