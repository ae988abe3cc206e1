//! Wake-ups for threads and tasks that block. Each progress word has a signal at which they wait.
//!
//! A signal has two parts. Publishers read only [`Waiting`], which several processes may share. [`Parking`]
//! belongs to one process.

mod between;
#[cfg(feature = "async")]
mod wakers;

use std::time::Duration;

use crate::asymmetric;
use crate::segment::Segment;
use crate::sync::{Arc, AtomicU32, AtomicU64, Condvar, Futex, Mutex, Ordering, PoisonError, fence, lock};

#[cfg(feature = "async")]
pub(crate) use wakers::WaiterId;
#[cfg(feature = "async")]
use wakers::Wakers;

/// Without the feature `async` only threads wait.
#[cfg(not(feature = "async"))]
#[derive(Debug, Default)]
struct Wakers;

/// How long a dozing thread sleeps before its last poll, so that a concurrent publication has time to become
/// visible. See `Signal::doze`.
const SETTLING_DELAY: Duration = Duration::from_micros(50);

/// Records whether any thread or task is waiting at a signal.
#[repr(C)]
#[derive(Debug, Default)]
pub struct Waiting {
    /// The number of parked threads and registered wakers that haven't been woken. It changes only under the
    /// lock of [`Parking`]. If several processes share the signal, this field holds flags instead of a count
    /// (see `between`).
    waiters: AtomicU32,
    /// Threads of several processes sleep here.
    moved: Futex,
}

/// The threads and tasks of this process that wait at a signal.
#[derive(Debug, Default)]
pub(crate) struct Parking {
    /// The number of times the waiters were woken. Changes only under the lock.
    wakes: AtomicU64,
    wakers: Mutex<Wakers>,
    moved: Condvar,
    /// The segment that contains the [`Waiting`], if other processes share it.
    segment: Option<Arc<dyn Segment>>,
}

impl Waiting {
    /// True if a thread or task is waiting, and must be [woken](Signal::wake). The caller must store the
    /// progress word before this call.
    #[inline]
    pub(crate) fn has_waiters(&self) -> bool {
        // Pairs with the fence in `park` and `register`. One thread stores the word and then reads `waiters`.
        // The other thread increments `waiters` and then reads the word. At least one of them sees the
        // other's store (Dekker), so no wake-up is lost.
        fence(Ordering::SeqCst);
        self.has_dozing_waiters()
    }

    /// Like [`has_waiters`](Self::has_waiters), if all waiters park after a
    /// [heavy fence](asymmetric::heavy_fence).
    #[inline]
    pub(crate) fn has_lite_waiters(&self) -> bool {
        // Pairs with the heavy fence that a thread executes before it parks. The argument is the same as in
        // `has_waiters`.
        asymmetric::light_fence();
        self.has_dozing_waiters()
    }

    /// Like [`has_waiters`](Self::has_waiters), if all waiters [doze](Signal::doze).
    #[inline(always)]
    pub(crate) fn has_dozing_waiters(&self) -> bool {
        // Relaxed: the caller's fence orders this load for a parked thread. A dozing thread may be missed:
        // it checks the word again when all stores have long been visible, and parks with a timeout.
        self.waiters.load(Ordering::Relaxed) != 0
    }
}

impl Parking {
    /// Creates the process-local part of a signal. `segment` is `None` if no other process shares the signal.
    pub(crate) fn new(segment: Option<Arc<dyn Segment>>) -> Self {
        Self { segment, ..Self::default() }
    }
}

/// Threads park here, and tasks register their wakers, until a word moves.
#[derive(Clone, Copy, Debug)]
pub struct Signal<'a> {
    waiting: &'a Waiting,
    parking: &'a Parking,
}

/// A signal that belongs to this process alone.
#[cfg(any(test, feature = "async"))]
#[derive(Debug, Default)]
pub(crate) struct LocalSignal {
    waiting: Waiting,
    parking: Parking,
}

#[cfg(any(test, feature = "async"))]
impl LocalSignal {
    pub(crate) fn get(&self) -> Signal<'_> {
        Signal::new(&self.waiting, &self.parking)
    }
}

impl<'a> Signal<'a> {
    #[inline(always)]
    pub(crate) fn new(waiting: &'a Waiting, parking: &'a Parking) -> Self {
        Self { waiting, parking }
    }

    /// True if both are the same signal.
    pub(crate) fn is(self, other: Signal<'_>) -> bool {
        std::ptr::eq(self.waiting, other.waiting)
    }

    /// Wakes all waiters. The caller must store the progress word before this call.
    #[inline]
    pub(crate) fn notify(self) {
        if self.waiting.has_waiters() {
            self.wake();
        }
    }

    /// Like [`notify`](Self::notify), if all waiters [doze](Self::doze).
    #[inline(always)]
    pub(crate) fn notify_dozing(self) {
        if self.waiting.has_dozing_waiters() {
            self.wake();
        }
    }

    /// Wakes all current waiters.
    #[cold]
    pub(crate) fn wake(self) {
        let Self { waiting, parking } = self;
        if let Some(segment) = &parking.segment {
            return self.wake_processes(&**segment);
        }
        // A waiter holds this lock from its last poll until it sleeps on the condition variable. Taking the
        // lock therefore ensures that no waiter misses the notification.
        #[cfg_attr(not(feature = "async"), allow(unused_mut))]
        let mut wakers = lock(&parking.wakers);
        // Reset the count, because all current waiters are about to be woken. Publishers then skip further
        // wake-ups until a new waiter arrives.
        waiting.waiters.store(0, Ordering::Relaxed);
        parking.wakes.fetch_add(1, Ordering::Relaxed);
        #[cfg(feature = "async")]
        let woken = std::mem::take(&mut *wakers);
        drop(wakers);
        parking.moved.notify_all();
        #[cfg(feature = "async")]
        woken.wake();
    }

    /// Parks until a wake-up arrives or `limit` has passed. Returns immediately if `ready` is true, which it
    /// checks just before it sleeps.
    #[cold]
    pub(crate) fn park(self, limit: Option<Duration>, ready: impl Fn() -> bool) {
        self.park_after(None, limit, || {}, ready);
    }

    /// Like [`park`](Self::park), but the publishers need no fence. This way of parking is called dozing. The
    /// thread increments `waiters`, calls `announce`, and checks `ready` only after a short delay. Returns
    /// true if the thread was woken.
    ///
    /// Without a fence, a publisher may not see this waiter, and so may not wake it. The delay gives that
    /// publisher's store time to leave its CPU's store buffer, so that `ready` sees it. That takes
    /// nanoseconds, but no CPU manual guarantees a bound, so the park must have a timeout.
    #[cold]
    pub(crate) fn doze(
        self,
        limit: Option<Duration>,
        announce: impl FnOnce(),
        ready: impl Fn() -> bool,
    ) -> bool {
        // In models no time passes, so even a wait with a timeout ends only by a wake-up.
        let settling = (!cfg!(any(disruptor_loom, disruptor_shuttle))).then_some(SETTLING_DELAY);
        self.park_after(settling, limit, announce, ready)
    }

    fn park_after(
        self,
        settling: Option<Duration>,
        limit: Option<Duration>,
        announce: impl FnOnce(),
        ready: impl Fn() -> bool,
    ) -> bool {
        let Self { waiting, parking } = self;
        if parking.segment.is_some() {
            return self.park_between(settling, limit, announce, ready);
        }
        let mut guard = lock(&parking.wakers);
        // Relaxed: the lock protects the counts, and the fence that follows orders them before the check of
        // the word.
        waiting.waiters.fetch_add(1, Ordering::Relaxed);
        let wakes = parking.wakes.load(Ordering::Relaxed);
        announce();
        // Pairs with the fence in `has_waiters`.
        fence(Ordering::SeqCst);
        if let Some(time) = settling {
            guard = parking.moved.wait_timeout(guard, time).unwrap_or_else(PoisonError::into_inner).0;
        }
        let is_woken = parking.wakes.load(Ordering::Relaxed) != wakes;
        if !is_woken && !ready() {
            // Ignore poisoning, because the data is consistent even if the lock is poisoned.
            guard = match limit {
                Some(limit) => {
                    parking.moved.wait_timeout(guard, limit).unwrap_or_else(PoisonError::into_inner).0
                }
                None => parking.moved.wait(guard).unwrap_or_else(PoisonError::into_inner),
            };
        }
        let is_woken = parking.wakes.load(Ordering::Relaxed) != wakes;
        if !is_woken {
            // No wake-up has reset the count, so this waiter must remove itself from it.
            waiting.waiters.fetch_sub(1, Ordering::Relaxed);
        }
        drop(guard);
        is_woken
    }
}

#[cfg(all(test, not(any(disruptor_loom, disruptor_shuttle))))]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::sync::thread;

    fn until(is_so: impl Fn() -> bool) {
        while !is_so() {
            thread::yield_now();
        }
    }

    /// The word advances ten thousand times while the waiter is waking up, but only one wake-up must be sent.
    #[test]
    fn woken_waiter_is_not_woken_again() {
        let signal = Arc::new(LocalSignal::default());
        let there = Arc::clone(&signal);
        let parked = thread::spawn(move || there.get().park(None, || false));
        until(|| signal.waiting.waiters.load(Ordering::Relaxed) == 1);
        signal.get().notify();
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
        (0..10_000).for_each(|_| signal.get().notify());
        assert_eq!(signal.parking.wakes.load(Ordering::Relaxed), 1);
        parked.join().expect("no panic");
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
    }

    /// The first check happens after a delay, during which a publication that missed the waiter becomes
    /// visible.
    #[test]
    fn dozing_waiter_checks_only_after_the_settling_time() {
        let (signal, begun) = (LocalSignal::default(), Instant::now());
        signal.get().doze(
            None,
            || {},
            || {
                assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 1);
                assert!(begun.elapsed() >= SETTLING_DELAY);
                true
            },
        );
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn dozing_waiter_is_woken_without_a_fence() {
        let signal = Arc::new(LocalSignal::default());
        let there = Arc::clone(&signal);
        let dozing = thread::spawn(move || there.get().doze(None, || {}, || false));
        until(|| {
            signal.get().notify_dozing();
            dozing.is_finished()
        });
        dozing.join().expect("no panic");
        assert_eq!(signal.parking.wakes.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn waiter_that_is_not_woken_uncounts_itself_once() {
        let signal = LocalSignal::default();
        signal.get().park(Some(Duration::from_millis(1)), || false);
        signal.get().park(None, || true);
        assert_eq!(signal.waiting.waiters.load(Ordering::Relaxed), 0);
        signal.get().notify();
        assert_eq!(signal.parking.wakes.load(Ordering::Relaxed), 0);
    }
}
