//! Publishing many events, batch by batch.

use std::ptr;

use super::each::LocalClaimant;
use super::prefetch::prefetch_batch;
use super::{Batch, Producer, ProducerTypes};
use crate::error::BatchError;
use crate::memory::{AnyMemory, Memory, end};
use crate::publication::Publication;

/// A single producer checks for room, and for a close, once per this many batches. In measurements, the
/// values 8, 16 and 32 were about equally fast (docs/internals/hot-path.md).
const BATCHES_PER_CHECK: usize = 16;

/// The fast path is used only if the ring can hold this many groups of `BATCHES_PER_CHECK` batches. In a
/// smaller ring, the producer checks for room before every batch. `MIN_RING` in `each.rs` explains why.
const CHECKS_PER_RING: usize = 8;

impl<Types: ProducerTypes> Producer<Types> {
    /// Publishes `count` events in batches of `size`. Calls `write` with each batch and the index of its
    /// first event, and makes each batch visible before writing the next. The last batch may be smaller.
    /// `count` may exceed the ring size. While the ring is full, this method waits, as
    /// [`publish_batch`](Self::publish_batch) does.
    ///
    /// This method is equivalent to a loop over `publish_batch`, but needs fewer instructions if there is one
    /// producer and the ring holds at least 128 batches. In that case it checks for room only once per
    /// sixteen batches, provided that their slots are free and contiguous.
    ///
    /// ```
    /// # use disruptor_runtime::{BatchError, Publisher};
    /// fn replay(producer: &mut impl Publisher<Event = u64>, recorded: &[u64]) -> Result<(), BatchError> {
    ///     producer.publish_batches(recorded.len(), 64, |batch, first| {
    ///         batch.zip(&recorded[first..]).for_each(|(event, value)| *event = *value);
    ///     })
    /// }
    /// ```
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if a batch is larger than the ring, in which case `write` is never called.
    /// [`BatchError::Closed`] once the pipeline accepts no more events, in which case `write` isn't called
    /// for the remaining batches. A single producer may detect a close up to sixteen batches late. After
    /// an error, the last batches that it has written may never be handled.
    /// A `count` of 0 always succeeds.
    ///
    /// # Panics
    /// If `size` is 0, or if `write` panics. After a panic in `write`, the current batch isn't published,
    /// earlier batches remain published, and the producer is still usable.
    #[inline]
    pub fn publish_batches(
        &mut self,
        count: usize,
        size: usize,
        write: impl FnMut(Batch<'_, Types::Event>, usize),
    ) -> Result<(), BatchError> {
        assert!(size > 0, "`size` is 0: a batch has one event or more");
        self.check_size(size.min(count))?;
        self.publish_batches_by::<BATCHES_PER_CHECK>(
            count,
            size,
            self.memory.ring() / (CHECKS_PER_RING * BATCHES_PER_CHECK),
            write,
        )
    }

    /// Like [`publish_batches`](Self::publish_batches), but checks for room once per `BATCHES_PER_CHECK`
    /// batches if they have at most `longest` events.
    #[inline(always)]
    pub(crate) fn publish_batches_by<const BATCHES_PER_CHECK: usize>(
        &mut self,
        count: usize,
        size: usize,
        longest: usize,
        mut write: impl FnMut(Batch<'_, Types::Event>, usize),
    ) -> Result<(), BatchError> {
        let mut first = 0;
        while count - first >= size {
            if !Types::MULTI_PRODUCER && size <= longest {
                let ahead = count - first;
                first += self.publish_several::<BATCHES_PER_CHECK>(ahead, size, |batch, ahead| {
                    write(batch, first + ahead)
                });
                if first == count {
                    return Ok(self.confirm(0)?);
                }
                if count - first < size {
                    break;
                }
            }
            // Pass `size` unchanged, and publish a shorter last batch separately below. If `size` is a
            // constant, the compiler then knows the length of the slice.
            self.publish_batch(size, |batch| write(batch, first))?;
            first += size;
        }
        if first < count {
            self.publish_batch(count - first, |batch| write(batch, first))?;
        }
        Ok(())
    }

    /// Publishes up to `count` events in batches, as long as there is contiguous room for `BATCHES_PER_CHECK`
    /// batches. Returns the number of published events.
    ///
    /// Only a single producer may use this. No other thread waits for its claims, so if `write` panics, the
    /// unpublished slots are simply claimed again later.
    #[inline(always)]
    fn publish_several<const BATCHES_PER_CHECK: usize>(
        &mut self,
        count: usize,
        size: usize,
        mut write: impl FnMut(Batch<'_, Types::Event>, usize),
    ) -> usize {
        debug_assert!(!Types::MULTI_PRODUCER, "each claim of one of several producers is ended as a whole");
        let memory = &**self.memory;
        let mut local = LocalClaimant::new(&mut self.claimant);
        let mut done = 0;
        while count - done >= BATCHES_PER_CHECK * size
            && let Ok(first) = memory.head().claim_ahead(&mut local.claimant, BATCHES_PER_CHECK * size)
        {
            let slots = local.claimant.lap.slot::<Types::Event>(first);
            for ahead in (0..BATCHES_PER_CHECK).map(|batch| batch * size) {
                prefetch_batch(memory, first as usize + ahead, size);
                let slots = ptr::slice_from_raw_parts_mut(slots.wrapping_add(ahead), size);
                // SAFETY: the slots of all these batches are claimed and contiguous. This batch isn't
                // committed yet, so only this thread touches its slots.
                write(unsafe { Batch::new(&mut *slots, &mut []) }, done + ahead);
                Self::make_visible(memory, &mut local.claimant, first + ahead as i64, size);
                end::published(memory, first + ahead as i64, size);
            }
            done += BATCHES_PER_CHECK * size;
        }
        done
    }
}
