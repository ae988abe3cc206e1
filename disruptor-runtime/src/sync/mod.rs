//! The only source of atomics, fences, cells, locks, threads and hints in this crate. A model checker can
//! replace them here, so the models check the same code that ships (`docs/internals/models.md`). A test
//! ensures that no other module uses the standard library's versions.
//!
//! | build | module | provides |
//! |---|---|---|
//! | any other | `ordinary` | the standard library's types, without a single extra instruction |
//! | `--cfg disruptor_loom` | `exhaustive` | loom's: every interleaving of a small model, with weak memory |
//! | `--cfg disruptor_shuttle` | `random` | shuttle's: random interleavings of whole pipelines |
//!
//! Some items come from the standard library even under loom and shuttle, so no model checks them. These are
//! [`Arc`], time, [`UnsafeCell`], [`Tally`], [`TallyMutex`], [`Mark`] and [`process`]. The comments on the last five
//! give the reasons.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[cfg(disruptor_loom)]
mod exhaustive;
mod futex;
#[cfg(not(any(disruptor_loom, disruptor_shuttle)))]
mod ordinary;
#[cfg(disruptor_shuttle)]
mod random;

#[cfg(disruptor_loom)]
use exhaustive as chosen;
#[cfg(not(any(disruptor_loom, disruptor_shuttle)))]
use ordinary as chosen;
#[cfg(disruptor_shuttle)]
use random as chosen;

pub use futex::Futex;

pub(crate) use chosen::{
    AtomicBool, AtomicI64, AtomicU32, AtomicU64, AtomicUsize, Condvar, Mutex, MutexGuard, fence, hint,
    thread, thread_mark,
};

/// Used to move a value out through a shared reference, within one thread.
pub(crate) use std::cell::Cell;
/// The cells of the ring. A model checker's cell can't be used here, because it is larger than its content,
/// and batches are slices over several cells. In models, the *event* contains the checker's cell instead, so
/// that every access by a handler or a producer is checked.
pub(crate) use std::cell::UnsafeCell;
/// Hints for the optimizer. Model checkers don't need to replace them.
pub(crate) use std::hint::{assert_unchecked, black_box};
/// For values that are set once, before the threads that read them start.
pub(crate) use std::sync::OnceLock;
pub(crate) use std::sync::atomic::Ordering;
#[allow(unused_imports, reason = "only some platforms need it")]
pub(crate) use std::sync::atomic::compiler_fence;
pub(crate) use std::sync::{Arc, PoisonError, Weak};

/// A counter for monitoring, timeouts or fairness. It guards no data, so the models don't track it.
pub(crate) type Tally = std::sync::atomic::AtomicU64;

/// Guards only a counter for monitoring, and is never held across a step of a model.
pub(crate) type TallyMutex<T> = std::sync::Mutex<T>;

/// Holds a thread's mark, a number that identifies the thread. Each thread only compares the value with its
/// own mark, so the models don't need to track it.
pub(crate) type Mark = std::sync::atomic::AtomicUsize;

/// Measures the time between consecutive calls of `turn`. In models it measures nothing, because models must
/// be deterministic.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stopwatch(Option<Instant>);

impl Stopwatch {
    /// No turn yet.
    pub(crate) const NONE: Self = Self(None);

    /// Whether the clock is fast enough to measure an interval this short. On some machines, reading the
    /// clock needs a system call or a slow hardware timer, and takes longer than the interval itself.
    pub(crate) fn can_measure(turn: Duration) -> bool {
        static CLOCK_READ_TIME: LazyLock<Duration> = LazyLock::new(|| {
            let answers = (0..8).map(|_| Instant::now().elapsed());
            answers.min().unwrap_or_default()
        });
        #[cfg(test)]
        if PRETENDED_TURN.get().is_some() {
            return true;
        }
        *CLOCK_READ_TIME < turn / 4
    }

    /// Returns the time since the last turn, if there was one and the clock has moved.
    pub(crate) fn turn(&mut self) -> Option<Duration> {
        if cfg!(any(disruptor_loom, disruptor_shuttle)) {
            return None;
        }
        let now = Instant::now();
        let last = self.0.replace(now)?;
        #[cfg(test)]
        if let Some(time) = PRETENDED_TURN.get() {
            return Some(time);
        }
        Some(now.saturating_duration_since(last)).filter(|time| !time.is_zero())
    }
}

#[cfg(test)]
thread_local! {
    /// The time that each turn takes on this thread, for tests that must not depend on the clock.
    pub(crate) static PRETENDED_TURN: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Declares a thread-local `Cell`. A model checker runs all threads of a model on one OS thread, so they
/// share the value, even across runs. The value must therefore not affect the behaviour of a model.
macro_rules! of_thread {
    ($name:ident: $type:ty = $first:expr) => {
        ::std::thread_local! {
            static $name: ::std::cell::Cell<$type> = const { ::std::cell::Cell::new($first) };
        }
    };
}

pub(crate) use of_thread;

/// Spins for this time. In models, where no time passes, it yields once.
pub(crate) fn spin_for(time: Duration) {
    let begun = Instant::now();
    loop {
        hint::spin_loop();
        if cfg!(any(disruptor_loom, disruptor_shuttle)) || begun.elapsed() >= time {
            return;
        }
    }
}

/// Synchronization types for process-wide statics. A model checker's types can't be used for these, because
/// statics outlive a run of a model.
pub(crate) mod process {
    #[cfg(feature = "tracing")]
    pub(crate) use std::sync::Condvar;
    #[cfg(feature = "async")]
    pub(crate) use std::sync::atomic::AtomicU64;
    #[cfg(all(target_os = "linux", not(any(miri, disruptor_loom, disruptor_shuttle))))]
    pub(crate) use std::sync::{LazyLock, atomic::AtomicBool};
    pub(crate) use std::sync::{Mutex, MutexGuard, mpsc};
    pub(crate) use std::thread;
}

/// Locks the mutex, ignoring poisoning: our locked data is consistent between any two statements.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
