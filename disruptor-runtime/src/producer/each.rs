//! Publishing many events, one by one.

use std::ops::Range;

use super::prefetch::{events_per_line, prefetch_slot};
use super::{Producer, ProducerTypes};
use crate::error::Closed;
use crate::memory::{AnyMemory, Memory};
use crate::publication::{Claimant, Publication};
use crate::sync::black_box;

/// A single producer checks for room, and for a close, once per this many events. Of 8, 16 and 32, 32 was the
/// fastest (docs/operating/tuning.md); with more, it would notice a close later.
const STRETCH: usize = 32;

/// In smaller rings the producer checks for each event. It constantly waits for room in such rings, and
/// waiting for a whole stretch makes it late for the first free slot: with spinning waits it was half as fast
/// with 16 slots, and equally fast from 256 on (docs/operating/tuning.md).
const MIN_RING: usize = 2048;

impl<Types: ProducerTypes> Producer<Types> {
    /// Publishes `count` events one by one. It calls `write` with each event and its index, from 0 on, and
    /// makes the event visible before it writes the next one. `count` may exceed the ring; while the ring is
    /// full this waits, as [`publish`](Self::publish) does.
    ///
    /// With one producer and a ring of 2,048 slots or more this takes fewer instructions than a loop over
    /// `publish`: it checks for room once per thirty-two events, if their slots are free and contiguous. No
    /// event is delayed by the next one, even if `write` is slow. But if `write` blocks, for example on a
    /// message, a loop over `publish` notices a close sooner.
    ///
    /// ```
    /// # use disruptor_runtime::{Closed, Publisher};
    /// fn replay(producer: &mut impl Publisher<Event = u64>, recorded: &[u64]) -> Result<(), Closed> {
    ///     producer.publish_each(recorded.len(), |event, index| *event = recorded[index])
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Closed`] once the pipeline accepts no more events; `write` isn't called for the rest. A single
    /// producer may notice a close up to thirty-two events late: what it publishes meanwhile may never be
    /// handled, and if those were the last events, this returns `Ok`, as `publish` may for one event. A
    /// `count` of 0 always succeeds.
    ///
    /// # Panics
    /// Only if `write` panics: its event isn't published, earlier events are, and the producer stays usable.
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
                    break;
                }
            }
            self.publish(|event| write(event, index))?;
            index += 1;
        }
        Ok(())
    }

    /// Publishes the events with these indexes while there is contiguous room for a stretch of them. Returns
    /// the index of the next event.
    ///
    /// For single producers only: nobody else waits for their claims, so slots that a panic in `write` leaves
    /// unpublished are simply claimed again.
    #[inline(always)]
    fn publish_stretches<const STRETCH: usize>(
        &mut self,
        indexes: Range<usize>,
        write: &mut impl FnMut(&mut Types::Event, usize),
    ) -> usize {
        debug_assert!(!Types::MULTI_PRODUCER, "each claim of one of several producers is ended as a whole");
        let memory = &**self.memory;
        // Hides the constant from the compiler, which would otherwise compute the cursor from another counter
        // for each event instead of incrementing it. In a loop that does nothing else this saves a quarter of
        // the time.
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
