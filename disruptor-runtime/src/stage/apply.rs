//! The interface between a stage's loop and its handler.

use super::outcome::Verdict;
use super::{HandlerSlot, Release};
use crate::Sequence;
use crate::failure::BoxError;

/// A wrapper around a handler, independent of the event type.
pub trait Bound {
    /// The type that holds the handler.
    type HandlerSlot: HandlerSlot;

    /// Returns the slot that holds the handler.
    fn handler_slot(&mut self) -> &mut Self::HandlerSlot;

    /// Drops all wrappers, and returns the slot.
    fn into_handler_slot(self) -> Self::HandlerSlot;
}

/// A handler together with its calling convention.
///
/// # Safety
/// `apply` and `picks` may access only the parts of the given events that the stage's declaration names. If
/// several workers receive the same events, no two of them may handle one event at the same time, unless they
/// only read.
pub unsafe trait Apply<E>: Bound<HandlerSlot: HandlerSlot<Back: Send>> + Send {
    /// True if a batch counts as handled only as a whole. This applies to handlers that receive
    /// `end_of_batch`, because they may defer work such as a sync or a flush until the end of the batch.
    const ATOMIC_BATCHES: bool;

    /// True if some events of a batch may be for other workers.
    const FILTERS: bool = false;

    /// Returns false if the handler never withholds an event. Call this only after the handler has been
    /// created. If the result is a compile-time constant, the compiler removes the code for withheld events.
    #[inline(always)]
    fn may_withhold(&mut self) -> bool {
        true
    }

    /// Returns true if the stage runs in another process. Called before the handler is made.
    fn is_elsewhere(&mut self) -> bool {
        false
    }

    /// Called before the first event.
    fn start(&mut self) {}

    /// Returns true if this event is for this worker.
    ///
    /// # Safety
    /// The event must be valid, and no thread may write the part of it that selects the worker.
    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        let _ = (event, sequence);
        true
    }

    /// Called before a batch.
    #[inline(always)]
    fn batch_start(&mut self, size: usize, backlog: usize) {
        let _ = (size, backlog);
    }

    /// Called when no event has arrived within the wait strategy's timeout. `next` is the next sequence to
    /// handle.
    fn timeout(&mut self, next: Sequence) {
        let _ = next;
    }

    /// Handles `events`, the first of which has the sequence `first`. `closes` is true if the last of these
    /// events is also the last of the batch. Keeps the current sequence in `at`, so that the caller can
    /// report it if the handler panics.
    ///
    /// Returns early after the first event that is released or withheld, even if more `events` remain. `at`
    /// is then the sequence after that event, and the handler holds no reference to any event below `at`.
    ///
    /// # Safety
    /// The events are valid. During the call, nobody else reads the parts that the stage writes, or writes
    /// the parts that it reads.
    unsafe fn apply(
        &mut self,
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed>;

    /// Called after the last event.
    fn stop(&mut self) {}
}

/// A handler's error, and the event that it failed on.
#[derive(Debug)]
pub struct Failed {
    pub(crate) sequence: Sequence,
    /// The number of events in the failed call.
    pub(crate) count: usize,
    pub(crate) error: BoxError,
}

/// Implements [`Bound`] for a type with the handler's slot in this field.
macro_rules! handler_slot_in {
    ($field:tt) => {
        type HandlerSlot = K;

        #[inline(always)]
        fn handler_slot(&mut self) -> &mut K {
            &mut self.$field
        }

        fn into_handler_slot(self) -> K {
            self.$field
        }
    };
}

pub(super) use handler_slot_in;

/// Forwards methods of a wrapper to its field `apply`.
macro_rules! inside {
    ($event:ty) => {
        #[inline(always)]
        fn may_withhold(&mut self) -> bool {
            self.apply.may_withhold()
        }

        fn is_elsewhere(&mut self) -> bool {
            self.apply.is_elsewhere()
        }

        #[inline(always)]
        fn batch_start(&mut self, size: usize, backlog: usize) {
            self.apply.batch_start(size, backlog);
        }

        fn timeout(&mut self, next: $crate::Sequence) {
            self.apply.timeout(next);
        }

        #[inline(always)]
        unsafe fn apply(
            &mut self,
            events: *mut [$event],
            first: $crate::Sequence,
            closes: bool,
            at: &mut $crate::Sequence,
        ) -> Result<$crate::stage::Verdict, $crate::stage::Failed> {
            // SAFETY: the caller upholds the same contract.
            unsafe { self.apply.apply(events, first, closes, at) }
        }
    };
}

pub(crate) use inside;

/// Calls `handle` for each event, up to the first one that it releases or withholds. Keeps `at` accurate even
/// if `handle` panics.
///
/// # Safety
/// `events` is valid for whatever `handle` does with each element.
#[inline(always)]
pub(super) unsafe fn for_each<E>(
    events: *mut [E],
    first: Sequence,
    closes: bool,
    at: &mut Sequence,
    mut handle: impl FnMut(*mut E, Sequence, bool) -> Result<Verdict, BoxError>,
) -> Result<Verdict, Failed> {
    let last = if closes { events.len().wrapping_sub(1) } else { usize::MAX };
    let events_start = events.cast::<E>();
    let mut progress = Progress { done: 0, first, at };
    while progress.done < events.len() {
        let sequence = first + progress.done as i64;
        // SAFETY: the index is below the length of `events`.
        let event = unsafe { events_start.add(progress.done) };
        match handle(event, sequence, progress.done == last) {
            Ok(Verdict { release: Release::AtEnd, withheld: 0 }) => progress.done += 1,
            Ok(verdict) => {
                progress.done += 1;
                return Ok(verdict);
            }
            Err(error) => return Err(Failed { sequence, count: 1, error }),
        }
    }
    Ok(Verdict::default())
}

/// The position in a batch. Written to `at` only on drop, so that it can stay in a register until then.
struct Progress<'a> {
    done: usize,
    first: Sequence,
    at: &'a mut Sequence,
}

impl Drop for Progress<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.at = self.first + self.done as i64;
    }
}
