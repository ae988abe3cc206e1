//! A handle that interrupts a consumer's wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::stream::StreamCore;

/// Interrupts the wait of a [`Consumer`](crate::Consumer) from another thread. Its `next` then returns the
/// events that are available, and otherwise `None`.
#[derive(Clone, Debug)]
pub struct Stopper {
    pub(super) core: Arc<StreamCore>,
    pub(super) stops: Arc<AtomicBool>,
}

impl Stopper {
    // All orderings here are Relaxed: the flag guards no other data, and `wake` orders it before the next
    // check.

    /// Interrupts the consumer's current and future waits.
    pub fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
        self.core.signal.wake();
    }

    /// Makes a waiting [`Supervisor`](crate::supervise::Supervisor) check again whether it has work.
    pub fn wake(&self) {
        self.core.signal.wake();
    }

    /// Undoes [`stop`](Self::stop).
    pub fn resume(&self) {
        self.stops.store(false, Ordering::Relaxed);
    }

    /// Whether the consumer should stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Sleeps for this time, or until [`stop`](Self::stop) is called. Returns whether it was stopped.
    pub fn sleep(&self, time: Duration) -> bool {
        // If the addition overflows, the deadline is `None`, and only `stop` ends the wait.
        self.core.signal.wait_until(Instant::now().checked_add(time), || self.is_stopped())
    }
}
