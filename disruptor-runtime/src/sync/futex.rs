//! A count on which threads of several processes can sleep.

use std::time::Duration;

use super::{AtomicU32, Ordering};

/// A counter that only increases, and wakes the threads that sleep on it. It may live in memory that several
/// processes share.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Futex {
    count: AtomicU32,
    sleepers: Sleepers,
}

impl Futex {
    /// Returns the count. If the count reflects a call of [`raise`](Self::raise), the caller also sees all
    /// writes that preceded that call.
    #[must_use]
    pub fn count(&self) -> u32 {
        // Acquire: pairs with `raise`.
        self.count.load(Ordering::Acquire)
    }

    /// Raises the count, and wakes all threads that sleep on it.
    pub fn raise(&self) {
        // Release: pairs with `count`.
        self.count.fetch_add(1, Ordering::Release);
        self.sleepers.wake(&self.count);
    }

    /// Sleeps until the count is no longer `seen`, or until `limit` has passed. It may also return earlier.
    pub fn sleep(&self, seen: u32, limit: Option<Duration>) {
        self.sleepers.sleep(&self.count, seen, limit);
    }
}

/// The kernel identifies the sleepers by the address of the count.
#[cfg(all(target_os = "linux", not(any(disruptor_loom, disruptor_shuttle))))]
#[derive(Debug, Default)]
struct Sleepers;

#[cfg(all(target_os = "linux", not(any(disruptor_loom, disruptor_shuttle))))]
impl Sleepers {
    fn wake(&self, count: &AtomicU32) {
        // Without the private flag, the kernel finds sleepers of all processes that map this page.
        // SAFETY: the address is valid, and the kernel only compares it.
        unsafe { libc::syscall(libc::SYS_futex, count.as_ptr(), libc::FUTEX_WAKE, i32::MAX) };
    }

    fn sleep(&self, count: &AtomicU32, seen: u32, limit: Option<Duration>) {
        let limit = limit.map(|limit| libc::timespec {
            tv_sec: limit.as_secs().try_into().unwrap_or(i64::MAX),
            tv_nsec: limit.subsec_nanos().into(),
        });
        let time = limit.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        // SAFETY: the kernel reads the count and the time, which are valid for the whole call.
        unsafe { libc::syscall(libc::SYS_futex, count.as_ptr(), libc::FUTEX_WAIT, seen, time) };
    }
}

/// Only Linux can share a pipeline between processes. On other systems, a sleeping thread polls the count
/// instead.
#[cfg(not(any(target_os = "linux", disruptor_loom, disruptor_shuttle)))]
#[derive(Debug, Default)]
struct Sleepers;

#[cfg(not(any(target_os = "linux", disruptor_loom, disruptor_shuttle)))]
impl Sleepers {
    fn wake(&self, _: &AtomicU32) {}

    fn sleep(&self, _: &AtomicU32, _: u32, limit: Option<Duration>) {
        let pause = Duration::from_millis(1);
        super::thread::sleep(limit.map_or(pause, |limit| limit.min(pause)));
    }
}

/// Simulates the kernel's futex. It compares the count and puts the thread to sleep under one lock.
#[cfg(any(disruptor_loom, disruptor_shuttle))]
#[derive(Debug, Default)]
struct Sleepers {
    lock: super::Mutex<()>,
    raised: super::Condvar,
}

#[cfg(any(disruptor_loom, disruptor_shuttle))]
impl Sleepers {
    fn wake(&self, _: &AtomicU32) {
        drop(super::lock(&self.lock));
        self.raised.notify_all();
    }

    fn sleep(&self, count: &AtomicU32, seen: u32, _: Option<Duration>) {
        let guard = super::lock(&self.lock);
        if count.load(Ordering::Relaxed) == seen {
            drop(self.raised.wait(guard));
        }
    }
}

#[cfg(all(test, target_os = "linux", not(any(disruptor_loom, disruptor_shuttle))))]
mod tests {
    use super::super::{Arc, thread};
    use super::*;

    #[test]
    fn sleeper_returns_when_the_count_rises_or_has_risen() {
        let futex = Arc::new(Futex::default());
        let seen = futex.count();
        let there = Arc::clone(&futex);
        let sleeper = thread::spawn(move || {
            while there.count() == seen {
                there.sleep(seen, None);
            }
        });
        futex.raise();
        sleeper.join().expect("no panic");
        futex.sleep(seen, None);
        futex.sleep(futex.count(), Some(Duration::from_millis(1)));
        assert_eq!(futex.count(), seen + 1);
    }
}
