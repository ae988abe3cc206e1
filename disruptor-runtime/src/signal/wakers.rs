//! Tasks that wait at a signal, and the wakers that they register there.

use std::collections::BTreeMap;
use std::task::Waker;

use super::Signal;
use crate::panics::quietly;
use crate::sync::{Ordering, fence, lock, process};

/// Identifies a future, or anything else that is polled, for its whole lifetime. A waiter has at most one
/// waker registered at each signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaiterId(u64);

impl WaiterId {
    /// Returns an id that no other waiter has.
    pub(crate) fn new() -> Self {
        static NEXT: process::AtomicU64 = process::AtomicU64::new(0);
        // Relaxed: only the number matters.
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// The wakers registered at a signal.
#[derive(Debug, Default)]
pub(super) struct Wakers(BTreeMap<WaiterId, Waker>);

impl Wakers {
    /// Calls all wakers. A waker is arbitrary user code, so no lock is held while it runs. If one waker
    /// panics, the others are still called, and the thread that advanced the word isn't affected.
    pub(super) fn wake(self) {
        for waker in self.0.into_values() {
            quietly(|| waker.wake());
        }
    }
}

impl Signal<'_> {
    /// Registers a waker unless `ready` returns true. The new waker replaces any earlier waker of the same
    /// waiter. Returns the result of `ready`. If the result is true, the waiter has no waker registered at
    /// this signal.
    ///
    /// The next [`notify`](Self::notify) calls the waker once and removes it.
    #[cold]
    pub(crate) fn register(self, waiter: WaiterId, waker: &Waker, ready: impl Fn() -> bool) -> bool {
        // Cloning and dropping a waker also runs user code, so do both without holding the lock.
        let waker = waker.clone();
        let mut wakers = lock(&self.parking.wakers);
        let before = wakers.0.insert(waiter, waker);
        // Relaxed: the lock protects the count, and the fence that follows orders it before the check of the
        // word.
        if self.parking.segment.is_some() {
            self.announce_task();
        } else if before.is_none() {
            self.waiting.waiters.fetch_add(1, Ordering::Relaxed);
        }
        // Pairs with the fence in `has_waiters`.
        fence(Ordering::SeqCst);
        let is_ready = ready();
        let surplus = if is_ready { self.forget(&mut wakers, waiter) } else { None };
        drop(wakers);
        drop((before, surplus));
        is_ready
    }

    /// Removes this waiter's waker, if there is one.
    #[cold]
    pub(crate) fn unregister(self, waiter: WaiterId) {
        let mut wakers = lock(&self.parking.wakers);
        let waker = self.forget(&mut wakers, waiter);
        drop(wakers);
        drop(waker);
    }

    fn forget(self, wakers: &mut Wakers, waiter: WaiterId) -> Option<Waker> {
        let waker = wakers.0.remove(&waiter)?;
        if self.parking.segment.is_none() {
            self.waiting.waiters.fetch_sub(1, Ordering::Relaxed);
        }
        Some(waker)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use super::super::LocalSignal;
    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn counted() -> (Arc<Count>, Waker) {
        let count = Arc::new(Count::default());
        (Arc::clone(&count), Waker::from(count))
    }

    #[test]
    fn waker_is_called_once_by_the_next_notification() {
        let (signal, waiter, (count, waker)) = (LocalSignal::default(), WaiterId::new(), counted());
        assert!(!signal.get().register(waiter, &waker, || false));
        assert!(!signal.get().register(waiter, &waker, || false));
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 1);
        signal.get().notify();
        signal.get().notify();
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn waker_of_a_ready_or_unregistered_waiter_is_removed() {
        let (signal, waiter, (count, waker)) = (LocalSignal::default(), WaiterId::new(), counted());
        assert!(!signal.get().register(waiter, &waker, || false));
        assert!(signal.get().register(waiter, &waker, || true));
        assert!(!signal.get().register(waiter, &waker, || false));
        signal.get().unregister(waiter);
        signal.get().unregister(waiter);
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
        signal.get().notify();
        assert_eq!(count.0.load(Ordering::Relaxed), 0);
        drop(waker);
        assert_eq!(Arc::strong_count(&count), 1, "no clone of the waker is kept");
    }

    #[test]
    fn waker_that_panics_does_not_stop_other_wake_ups() {
        struct Panics;
        impl Wake for Panics {
            fn wake(self: Arc<Self>) {
                std::panic::resume_unwind(Box::new("somebody else's"));
            }
        }
        let (signal, (count, waker)) = (LocalSignal::default(), counted());
        signal.get().register(WaiterId::new(), &Waker::from(Arc::new(Panics)), || false);
        signal.get().register(WaiterId::new(), &waker, || false);
        signal.get().notify();
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
    }

    /// A waker may use the signal that is calling it. This happens with an executor that polls the task
    /// directly from the waker.
    #[test]
    fn waker_may_register_again_while_it_is_called() {
        struct Returns(LocalSignal, AtomicUsize);
        impl Wake for Returns {
            fn wake(self: Arc<Self>) {
                self.1.fetch_add(1, Ordering::Relaxed);
                let again = Waker::from(Arc::clone(&self));
                self.0.get().register(WaiterId::new(), &again, || false);
            }
        }
        let returns = Arc::new(Returns(LocalSignal::default(), AtomicUsize::new(0)));
        let waiter = WaiterId::new();
        returns.0.get().register(waiter, &Waker::from(Arc::clone(&returns)), || false);
        returns.0.get().notify();
        assert_eq!(returns.1.load(Ordering::Relaxed), 1);
        // Remove the waker. It holds an `Arc` of the signal that stores it, and that cycle would leak the
        // signal.
        let left = std::mem::take(&mut *lock(&returns.0.parking.wakers));
        assert_eq!(left.0.len(), 1);
        drop(left);
    }
}
