//! Signals that several processes share.
//!
//! A lock can't be kept in shared memory, because a process that dies would never release it. Instead,
//! `waiters` has one flag for threads and one for tasks, and threads sleep on a counter that each wake-up
//! increments. The waking thread first clears the flags and then increments the counter. A waiting thread
//! reads the counter, sets its flag, and sleeps only while the counter still has the value that it read. If
//! the flag was cleared too early, the counter is incremented afterwards, so the waiting thread doesn't
//! sleep.
//!
//! A process sends no wake-up if it dies before checking the flags, or between clearing the flags and
//! incrementing the counter. The other processes detect that it has died, and [wake all
//! waiters](Signal::wake_anyway).

use std::time::Duration;

use super::Signal;
use crate::segment::{News, Segment};
use crate::sync::{Ordering, fence};

/// Flag: threads may be sleeping at this signal.
const THREADS: u32 = 1;
/// Flag: tasks may have registered wakers at this signal.
const TASKS: u32 = 1 << 1;

impl Signal<'_> {
    /// Wakes the waiters of all processes.
    pub(super) fn wake_processes(self, segment: &dyn Segment) {
        // Relaxed: the following increment of the counter publishes this write.
        let waiters = self.waiting.waiters.swap(0, Ordering::Relaxed);
        self.waiting.moved.raise();
        if waiters & TASKS != 0 {
            self.wake_tasks();
            segment.tell(News::Tasks);
        }
    }

    /// Wakes the waiters of all processes, even if there seem to be none.
    pub(crate) fn wake_anyway(self) {
        self.waiting.moved.raise();
        self.wake_tasks();
    }

    /// Wakes the tasks of this process.
    pub(crate) fn wake_tasks(self) {
        #[cfg(feature = "async")]
        {
            let woken = std::mem::take(&mut *crate::sync::lock(&self.parking.wakers));
            woken.wake();
        }
    }

    /// The multi-process version of [`park_after`](Self::park_after).
    pub(super) fn park_between(
        self,
        settling: Option<Duration>,
        limit: Option<Duration>,
        announce: impl FnOnce(),
        ready: impl Fn() -> bool,
    ) -> bool {
        let moved = &self.waiting.moved;
        let seen = moved.count();
        // Relaxed: the fence orders this write before the check of the word. The Acquire load of the count
        // orders this write after any earlier wake-up that cleared the flag.
        self.waiting.waiters.fetch_or(THREADS, Ordering::Relaxed);
        announce();
        // Pairs with the fence in `has_waiters`.
        fence(Ordering::SeqCst);
        if settling.is_some() {
            moved.sleep(seen, settling);
        }
        if moved.count() == seen && !ready() {
            moved.sleep(seen, limit);
        }
        // If no wake-up arrived, the `THREADS` flag stays set, because other threads may rely on it. At
        // worst, the next publication sends one unnecessary wake-up.
        moved.count() != seen
    }

    /// Announces a task that has registered a waker.
    #[cfg(feature = "async")]
    pub(super) fn announce_task(self) {
        // Relaxed: the caller, `register`, executes a fence after this write.
        self.waiting.waiters.fetch_or(TASKS, Ordering::Relaxed);
    }
}
