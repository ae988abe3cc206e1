//! Claims that the caller holds. The caller writes the slots at its own pace, and then publishes or aborts
//! the claim.

use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::{Index, IndexMut, Range};
use std::time::Duration;

use super::cold::Open;
use super::wait_for_space::granted;
use super::{Batch, Producer, ProducerTypes};
use crate::Sequence;
use crate::error::{BatchError, Closed, TimedBatchError, TryBatchError};
use crate::memory::Memory;

/// Claimed slots that are not published yet: `count` events, to be written in place and in any order.
///
/// [`publish`](Self::publish) makes all the events visible together. [`abort`](Self::abort) discards them.
/// Dropping the claim also discards them, even during a panic. After an abort, a single producer has
/// published nothing, and its next claim gets the same sequences. With several producers, the aborted
/// sequences are not reused, and all stages skip their slots.
///
/// With several producers, the stages can't handle later events until this claim is published or aborted. A
/// drain also waits for the claim. Don't hold a claim for long, and don't hold one while you join the
/// pipeline.
///
/// If a claim is leaked ([`std::mem::forget`]), its producer aborts it when the producer next claims slots or
/// is dropped.
///
/// A slot still holds the contents of its previous event. Any field that you don't overwrite is published
/// with its old value.
///
/// `P` is the type of the producer: `Claim<'_, OrdersProducer>` for a pipeline declared as `pub struct
/// Orders;`.
#[must_use = "a claim that is dropped publishes nothing: call `publish`"]
pub struct Claim<'a, P: Claims> {
    producer: &'a mut P,
    first: Sequence,
    count: usize,
    /// A claim gives access to its events like a mutable slice, and is `Send` and `Sync` if the slice is.
    events: PhantomData<&'a mut [P::Event]>,
}

/// What a claim needs from its producer.
///
/// # Safety
/// [`claimed`](Self::claimed) returns the slots of these sequences as two slices that don't overlap. Each
/// slot is valid and holds an event, and the owner of the claim may access it.
pub unsafe trait Claims {
    /// The type of the events.
    type Event;

    /// Returns the slots of a claim as two slices: the slots before the ring wraps around, and the slots
    /// after.
    #[doc(hidden)]
    fn claimed(&self, first: Sequence, count: usize) -> (*mut [Self::Event], *mut [Self::Event]);

    /// Makes a claim visible.
    ///
    /// # Safety
    /// With several producers, this must be the open claim.
    #[doc(hidden)]
    unsafe fn publish_claim(&mut self, first: Sequence, count: usize) -> Result<(), Closed>;

    /// Aborts the open claim, if there is one.
    #[doc(hidden)]
    fn abort_claim(&mut self);
}

/// The value to which a producer sets its limit while it holds an open claim. No sequence is below this
/// limit, so the producer's next claim takes the slow path, which aborts the open claim. This way the fast
/// path needs no check for an open claim.
const UNSETTLED: Sequence = Sequence::MIN;

impl<Types: ProducerTypes> Producer<Types> {
    /// Claims `count` slots together. Write the events through the claim, then publish it. While the ring is
    /// full, this method waits, using the pipeline's `producer_wait`. A `count` of 0 returns an empty claim
    /// immediately.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if `count` exceeds the size of the ring, [`BatchError::Closed`] once the
    /// pipeline accepts no more events.
    #[inline]
    pub fn claim(&mut self, count: usize) -> Result<Claim<'_, Self>, BatchError> {
        self.check_size(count)?;
        let first = if count == 0 {
            self.empty_range()?.start
        } else {
            granted!(self.claim(count), |slow, pending| slow.wait_for_room(pending, count))
        };
        Ok(self.open(first, count))
    }

    /// Like [`claim`](Self::claim), but returns [`Full`](TryBatchError::Full) instead of waiting.
    ///
    /// # Errors
    /// [`TryBatchError`].
    #[inline]
    pub fn try_claim(&mut self, count: usize) -> Result<Claim<'_, Self>, TryBatchError> {
        self.check_size(count)?;
        let first = if count == 0 {
            self.empty_range()?.start
        } else {
            granted!(self.try_claim(count), |slow, refused| slow.retry_claim(refused, count))
        };
        Ok(self.open(first, count))
    }

    /// Like [`claim`](Self::claim), but waits no longer than `limit`; see
    /// [`publish_within`](Self::publish_within).
    ///
    /// # Errors
    /// [`TimedBatchError`].
    #[inline]
    pub fn claim_within(
        &mut self,
        limit: Duration,
        count: usize,
    ) -> Result<Claim<'_, Self>, TimedBatchError> {
        self.check_size(count)?;
        let first = if count == 0 {
            self.empty_range()?.start
        } else {
            granted!(self.try_claim(count), |slow, _refused| slow.wait_within(limit, count))
        };
        Ok(self.open(first, count))
    }

    /// Wraps a claim that was just granted.
    #[inline]
    fn open(&mut self, first: Sequence, count: usize) -> Claim<'_, Self> {
        if Types::MULTI_PRODUCER && count > 0 {
            let limit = std::mem::replace(&mut self.claimant.limit, UNSETTLED);
            self.cold.open = Some(Open { first, count, limit });
        }
        Claim { producer: self, first, count, events: PhantomData }
    }
}

// SAFETY: `slots` returns two slices of the ring that don't overlap, and its slots hold events as long as the
// memory lives.
unsafe impl<Types: ProducerTypes> Claims for Producer<Types> {
    type Event = Types::Event;

    #[inline(always)]
    fn claimed(&self, first: Sequence, count: usize) -> (*mut [Types::Event], *mut [Types::Event]) {
        self.slots(first, count)
    }

    #[inline]
    unsafe fn publish_claim(&mut self, first: Sequence, count: usize) -> Result<(), Closed> {
        if Types::MULTI_PRODUCER
            && let Some(open) = self.cold.open.take()
        {
            self.claimant.limit = open.limit;
        }
        self.commit(first, count)
    }

    #[inline]
    fn abort_claim(&mut self) {
        if Types::MULTI_PRODUCER {
            self.on_slow_path(|slow| slow.settle());
        }
    }
}

impl<'a, P: Claims> Claim<'a, P> {
    /// The sequences of the claimed events.
    #[must_use]
    pub fn sequences(&self) -> Range<Sequence> {
        self.first..self.first + self.count as i64
    }

    /// The number of claimed events.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// True if the claim has no events.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the events as two slices: the events before the ring wraps around, and the events after.
    #[must_use]
    pub fn slices(&self) -> (&[P::Event], &[P::Event]) {
        let (before_wrap, after_wrap) = self.producer.claimed(self.first, self.count);
        // SAFETY: the slots are claimed. Until the claim is published or aborted, the slots can only be
        // accessed through the claim, and the result borrows the claim.
        unsafe { (&*before_wrap, &*after_wrap) }
    }

    /// Returns the events as two mutable slices: the events before the ring wraps around, and the events
    /// after.
    #[must_use]
    pub fn slices_mut(&mut self) -> (&mut [P::Event], &mut [P::Event]) {
        let (before_wrap, after_wrap) = self.producer.claimed(self.first, self.count);
        // SAFETY: as in `slices`; this borrow is exclusive, and the two slices don't overlap.
        unsafe { (&mut *before_wrap, &mut *after_wrap) }
    }

    /// The events, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &P::Event> {
        let (before_wrap, after_wrap) = self.slices();
        before_wrap.iter().chain(after_wrap)
    }

    /// The events, mutable, oldest first.
    #[must_use]
    pub fn iter_mut(&mut self) -> Batch<'_, P::Event> {
        let (before_wrap, after_wrap) = self.slices_mut();
        Batch::new(before_wrap, after_wrap)
    }

    /// The event at this index of the claim, or `None` if the claim is shorter.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&P::Event> {
        let (before_wrap, after_wrap) = self.slices();
        before_wrap.get(index).or_else(|| after_wrap.get(index.checked_sub(before_wrap.len())?))
    }

    /// The event at this index of the claim, mutable, or `None` if the claim is shorter.
    #[must_use]
    pub fn get_mut(&mut self, index: usize) -> Option<&mut P::Event> {
        let (before_wrap, after_wrap) = self.slices_mut();
        match index.checked_sub(before_wrap.len()) {
            None => before_wrap.get_mut(index),
            Some(index) => after_wrap.get_mut(index),
        }
    }

    /// Publishes all events of the claim and returns their sequences.
    ///
    /// A drain doesn't wait for the claim of a single producer. If the stages have begun to end without its
    /// events, the range is empty. [`try_publish`](Self::try_publish) returns an error instead.
    #[inline]
    pub fn publish(self) -> Range<Sequence> {
        // The destructor's fence would make a publishing loop reload the producer.
        #[cold]
        #[inline(never)]
        fn none(_: Closed, end: Sequence) -> Range<Sequence> {
            end..end
        }
        let end = self.sequences().end;
        self.try_publish().unwrap_or_else(|closed| none(closed, end))
    }

    /// Like [`publish`](Self::publish), but says why the events came too late.
    ///
    /// # Errors
    /// [`Closed`] if the stages have begun to end without the events.
    #[inline]
    pub fn try_publish(self) -> Result<Range<Sequence>, Closed> {
        let sequences = self.sequences();
        let mut claim = ManuallyDrop::new(self);
        if claim.count > 0 {
            let Self { first, count, .. } = *claim;
            // SAFETY: the guard borrows the producer, so nobody else ends this claim, and the guard itself
            // isn't dropped.
            unsafe { claim.producer.publish_claim(first, count) }?;
        }
        Ok(sequences)
    }

    /// Aborts the claim: none of its events is published. Dropping the claim has the same effect.
    pub fn abort(self) {
        drop(self);
    }
}

impl<P: Claims> Drop for Claim<'_, P> {
    fn drop(&mut self) {
        self.producer.abort_claim();
    }
}

/// The event at an index of the claim, from 0.
impl<P: Claims> Index<usize> for Claim<'_, P> {
    type Output = P::Event;

    /// # Panics
    /// If `index` isn't below the length of the claim.
    fn index(&self, index: usize) -> &P::Event {
        let count = self.count;
        self.get(index).unwrap_or_else(|| beyond(index, count))
    }
}

impl<P: Claims> IndexMut<usize> for Claim<'_, P> {
    /// # Panics
    /// If `index` isn't below the length of the claim.
    fn index_mut(&mut self, index: usize) -> &mut P::Event {
        let count = self.count;
        self.get_mut(index).unwrap_or_else(|| beyond(index, count))
    }
}

#[cold]
#[inline(never)]
fn beyond(index: usize, count: usize) -> ! {
    panic!("index {index} is out of bounds for a claim of {count} events")
}

impl<'c, P: Claims> IntoIterator for &'c mut Claim<'_, P> {
    type Item = &'c mut P::Event;
    type IntoIter = Batch<'c, P::Event>;

    fn into_iter(self) -> Batch<'c, P::Event> {
        self.iter_mut()
    }
}

impl<P: Claims> fmt::Debug for Claim<'_, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim").field("sequences", &self.sequences()).finish_non_exhaustive()
    }
}
