//! loom's types. Loom runs a model in every interleaving of its threads, up to a bound. For each load, it
//! tries every value that the memory model allows.
//!
//! Time doesn't pass: even a wait with a timeout ends only by a wake-up, and a sleep yields. Threads aren't
//! scoped.

pub(crate) use loom::hint;
pub(crate) use loom::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, fence};
pub(crate) use loom::sync::{Condvar, Mutex, MutexGuard};

pub(crate) mod thread {
    use std::time::Duration;

    pub(crate) use loom::thread::{Builder, JoinHandle, current, spawn, yield_now};

    pub(crate) fn sleep(_: Duration) {
        yield_now();
    }
}

loom::thread_local! {
    static MARK: Box<u8> = Box::new(0);
}

/// Returns the mark of the calling thread. loom's threads share one OS thread.
pub(crate) fn thread_mark() -> usize {
    MARK.with(|mark| std::ptr::from_ref(&**mark).addr())
}
