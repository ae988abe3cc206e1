//! Parking for stages, producers and pollers whose wait strategy asks for it.

use std::time::Duration;

use super::Wait;
use crate::Sequence;
use crate::asymmetric;
use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::publication::Publication;
use crate::sync::thread;

/// Parks as the strategy `wait` has requested. Returns when `barrier` has advanced beyond `next`, when
/// `limit` has expired, or when `over` returns true. The thread that makes `over` true must also wake all
/// waiters.
///
/// Returns true if the waiter was dozing and has been woken. A single producer sends that wake-up when it
/// claims a slot, so the event may not be published yet. The waiter must then restart its wait strategy from
/// the first phase, so that it doesn't park again immediately.
pub(crate) fn park<M: Memory, B: Barrier<M>, W: Wait>(
    wait: &W,
    memory: &M,
    (barrier, next): (&B, Sequence),
    limit: Option<Duration>,
    over: &dyn Fn() -> bool,
) -> bool {
    let mut is_woken = false;
    if wait.dozes() {
        let published = memory.published();
        barrier.signals(memory, next, &mut |signal, has_progress| {
            let is_first = signal.is(published);
            let announce = || {
                if is_first {
                    memory.head().refuse_next_claim();
                }
            };
            let missed = is_first && memory.head().is_claimed_ahead();
            let limit = if missed { limit.into_iter().chain([MISSED_PARK]).min() } else { limit };
            is_woken |= signal.doze(limit, announce, || over() || has_progress());
        });
    } else if W::BLOCKS {
        let missed = may_be_missed::<W>();
        let limit = if missed { limit.into_iter().chain([MISSED_PARK]).min() } else { limit };
        barrier.park(memory, next, limit, &|| (!missed && must_not_park::<W>()) || over());
    } else {
        thread::sleep(limit.unwrap_or(UNDECLARED_PARK).min(UNDECLARED_PARK));
    }
    is_woken
}

/// Executes the heavy fence if the strategy is `LITE`, which means that publishers skip their own fence. Call
/// this after the waiter is registered as parked, and before its last poll. Returns true if the kernel
/// rejects the fence. The waiter must then poll again, and never park without a timeout.
#[inline]
pub(crate) fn must_not_park<W: Wait>() -> bool {
    W::LITE && !asymmetric::heavy_fence()
}

/// Returns true if publishers may fail to wake a waiter with this strategy, because the kernel has rejected
/// `membarrier`. Such a waiter must park with a timeout, or not at all.
#[inline]
pub(crate) fn may_be_missed<W: Wait>() -> bool {
    W::LITE && asymmetric::is_refused()
}

/// Does a wait strategy's slow one-time initialization. Call it before a pipeline starts.
pub(crate) fn prepare<W: Wait>() {
    if W::LITE {
        asymmetric::register();
    }
}

/// The park timeout when a wake-up may be missed.
const MISSED_PARK: Duration = Duration::from_millis(1);

/// How long to sleep when a strategy returns [`Idle::Park`](super::Idle::Park) although its `BLOCKS` is
/// false.
pub(crate) const UNDECLARED_PARK: Duration = Duration::from_micros(50);
