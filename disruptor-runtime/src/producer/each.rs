//! Publishing many events, one by one.

use std::ops::Range;

use super::prefetch::{events_per_line, prefetch_slot};
use super::{Producer, ProducerTypes};
use crate::error::Closed;
use crate::memory::{AnyMemory, Memory, end};
use crate::publication::{Claimant, Publication};
use crate::sync::black_box;

/// A single producer checks for room, and for a close, once per this many events. In measurements, 32 was
/// faster than 8 and 16 (docs/internals/hot-path.md). With a larger value, the producer would detect a close
/// later.
const STRETCH: usize = 32;

/// In rings smaller than this, the producer checks for room before every event. A small ring is full most of
/// the time. If the producer waited for `STRETCH` free slots there, it would sit idle while some slots were
/// already free. With spinning wait strategies, that halved the throughput of a 16-slot ring, and made no
/// difference at 256 slots or more (docs/internals/hot-path.md).
const MIN_RING: usize = 2048;

impl<Types: ProducerTypes> Producer<Types> {
    /// Publishes `count` events one by one. Calls `write` with each event and its index, starting at 0, and
    /// makes each event visible before writing the next. `count` may exceed the ring size. While the ring is
    /// full, this method waits, as [`publish`](Self::publish) does.
    ///
    /// With one producer and a ring of 2,048 slots or more, this method needs fewer instructions than a loop
    /// over `publish`. It checks for room only once per thirty-two events, provided that their slots are free
    /// and contiguous. An event never waits for the next event to be written, even if `write` is slow. But if
    /// `write` blocks, for example to receive a message, a loop over `publish` detects a close sooner.
    ///
    /// ```
    /// # use disruptor_runtime::{Closed, Publisher};
    /// fn replay(producer: &mut impl Publisher<Event = u64>, recorded: &[u64]) -> Result<(), Closed> {
    ///     producer.publish_each(recorded.len(), |event, index| *event = recorded[index])
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Closed`] once the pipeline accepts no more events, in which case `write` isn't called for the
    /// remaining events. A single producer may detect a close up to thirty-two events late. After an error,
    /// the last events that it has written may never be handled. A `count` of 0 always succeeds.
    ///
    /// # Panics
    /// Only if `write` panics. In that case the current event isn't published, earlier events remain
    /// published, and the producer is still usable.
    #[inline]
    pub fn publish_each(
        &mut self,
        count: usize,
        mut write: impl FnMut(&mut Types::Event, usize),
    ) -> Result<(), Closed> {
        if self.memory.ring() < MIN_RING {
            return (0..count).try_for_each(|index| self.publish(|event| write(event, index)).map(drop));
        }
        self.publish_each_by::<STRETCH>(count, write)
    }

    /// Like [`publish_each`](Self::publish_each), but checks for room once per `STRETCH` events, whatever the
    /// size of the ring.
    #[inline(always)]
    pub(crate) fn publish_each_by<const STRETCH: usize>(
        &mut self,
        count: usize,
        mut write: impl FnMut(&mut Types::Event, usize),
    ) -> Result<(), Closed> {
        let mut index = 0;
        while index < count {
            if !Types::MULTI_PRODUCER {
                index = self.publish_stretches::<STRETCH>(index..count, &mut write);
                if index == count {
                    return self.confirm(0);
                }
            }
            self.publish(|event| write(event, index))?;
            index += 1;
        }
        Ok(())
    }

    /// Publishes the events with these indexes, as long as there is contiguous room for `STRETCH` events.
    /// Returns the index of the next event.
    ///
    /// Only a single producer may use this. No other thread waits for its claims, so if `write` panics, the
    /// unpublished slots are simply claimed again later.
    #[inline(always)]
    fn publish_stretches<const STRETCH: usize>(
        &mut self,
        indexes: Range<usize>,
        write: &mut impl FnMut(&mut Types::Event, usize),
    ) -> usize {
        debug_assert!(!Types::MULTI_PRODUCER, "each claim of one of several producers is ended as a whole");
        let memory = &**self.memory;
        // Hide the constant 1 from the compiler, so that the loop simply increments the cursor. Otherwise the
        // compiler recomputes the cursor from another counter for each event. This saves 25 % of the time in
        // a loop that only publishes.
        let one = black_box(1);
        let mut local = LocalClaimant::new(&mut self.claimant);
        let mut index = indexes.start;
        while indexes.end - index >= STRETCH
            && let Ok(first) = memory.head().claim_ahead(&mut local.claimant, STRETCH)
        {
            let slots = local.claimant.lap.slot::<Types::Event>(first);
            let events_per_line = events_per_line::<Types::Event>().min(STRETCH);
            for line in 0..STRETCH / events_per_line {
                prefetch_slot(memory, first as usize + line * events_per_line);
                for ahead in line * events_per_line..(line + 1) * events_per_line {
                    // SAFETY: the slots of the stretch are claimed and contiguous. This one isn't committed
                    // yet, so only this thread touches it.
                    write(unsafe { &mut *slots.add(ahead) }, index + ahead);
                    let next = local.claimant.next;
                    Self::make_visible(memory, &mut local.claimant, next, one);
                    end::published(memory, next, one);
                }
            }
            index += STRETCH;
        }
        index
    }
}

/// A copy of the claimant that stays in registers while the producer publishes. Dropping it writes the copy
/// back, even during a panic.
pub(super) struct LocalClaimant<'a> {
    pub(super) claimant: Claimant,
    original: &'a mut Claimant,
}

impl<'a> LocalClaimant<'a> {
    #[inline(always)]
    pub(super) fn new(original: &'a mut Claimant) -> Self {
        Self { claimant: *original, original }
    }
}

impl Drop for LocalClaimant<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        *self.original = self.claimant;
    }
}
