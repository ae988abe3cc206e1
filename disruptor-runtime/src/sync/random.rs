//! shuttle's types: a pipeline runs in many random interleavings of its threads. Every memory ordering is
//! treated as `SeqCst` here; loom checks what weaker orderings allow.
//!
//! Time doesn't pass: even a wait with a timeout ends only by a wake-up, and a sleep yields. Threads aren't
//! scoped.

pub(crate) use shuttle::hint;
pub(crate) use shuttle::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, fence};
pub(crate) use shuttle::sync::{Condvar, Mutex, MutexGuard};

pub(crate) mod thread {
    use std::time::Duration;

    pub(crate) use shuttle::thread::{Builder, JoinHandle, current, spawn, yield_now};

    pub(crate) fn sleep(_: Duration) {
        yield_now();
    }
}

/// Returns the mark of the calling thread. shuttle's threads share one OS thread.
pub(crate) fn thread_mark() -> usize {
    usize::from(thread::current().id()) + 1
}
