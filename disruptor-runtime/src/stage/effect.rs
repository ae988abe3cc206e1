//! The option `effect`: the handler gets only live events.

use std::ptr;

use super::apply::Bound;
use super::outcome::Verdict;
use super::{Apply, Failed};
use crate::Sequence;
use crate::replay::{is_replayed, live_from};

/// A handler that doesn't get replayed events. They pass its stage.
///
/// It cuts them out of each slice. `picks` would test each live event, too, and belongs to a shard's worker.
#[derive(Clone)]
pub struct Effect<A> {
    apply: A,
    /// The events of the current batch that are still to come, and the backlog after it.
    left: usize,
    backlog: usize,
    /// Whether the handler has a batch that hasn't ended. It learns of a batch only at the first live event.
    is_in_batch: bool,
}

impl<A> Effect<A> {
    pub(super) fn new(apply: A) -> Self {
        Self { apply, left: 0, backlog: 0, is_in_batch: false }
    }
}

impl<A: Bound> Bound for Effect<A> {
    type HandlerSlot = A::HandlerSlot;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut A::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> A::HandlerSlot {
        self.apply.into_handler_slot()
    }
}

// SAFETY: the inner `apply` upholds the contract itself, and gets only a part of the given events.
unsafe impl<E, A: Apply<E>> Apply<E> for Effect<A> {
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES;
    const FILTERS: bool = A::FILTERS;

    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        self.apply.may_withhold()
    }

    fn is_elsewhere(&mut self) -> bool {
        self.apply.is_elsewhere()
    }

    fn start(&mut self) {
        self.apply.start();
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.apply.picks(event, sequence) }
    }

    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        (self.left, self.backlog, self.is_in_batch) = (size, backlog, false);
    }

    fn timeout(&mut self, next: Sequence) {
        self.apply.timeout(next);
    }

    #[inline]
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        let (end, live_from) = (first + events.len() as i64, live_from());
        let mut next = first;
        while next < end {
            let find =
                |from: Sequence, replayed| (from..end.min(live_from)).find(|it| is_replayed(*it) == replayed);
            let start = find(next, false).unwrap_or(live_from.clamp(next, end));
            let stop = find(start, true).unwrap_or(end);
            self.left = self.left.saturating_sub((start - next) as usize);
            if start == end {
                break;
            }
            // The batch's last event may be a replayed one, so the handler's batch must end before those.
            let (count, is_cut) = ((stop - start) as usize, stop < live_from);
            *at = start;
            if !std::mem::replace(&mut self.is_in_batch, true) {
                self.apply.batch_start(if is_cut { count } else { self.left.max(count) }, self.backlog);
            }
            // SAFETY: these are some of the given events, and the caller upholds the same contract.
            let verdict = unsafe {
                let live =
                    ptr::slice_from_raw_parts_mut(events.cast::<E>().add((start - first) as usize), count);
                self.apply.apply(live, start, closes || is_cut, at)?
            };
            self.left = self.left.saturating_sub((*at - start) as usize);
            self.is_in_batch = !is_cut || *at < stop;
            if verdict != Verdict::default() {
                return Ok(verdict);
            }
            next = stop;
        }
        *at = end;
        Ok(Verdict::default())
    }

    fn stop(&mut self) {
        self.apply.stop();
    }
}
