//! Offering events to a ring that may be full, with a rule for that case.

use std::ops::Range;

use super::{Batch, Overflow, Producer, ProducerTypes, SlowPath};
use crate::Sequence;
use crate::error::{TryBatchError, TryPublishError};
use crate::memory::Memory;
use crate::notes::Notes;
use crate::publication::{Publication, Refused};

/// The result of an offer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "an event that was offered may have been dropped"]
pub enum Offered<T = Sequence> {
    /// The event or batch was published with this sequence or these sequences.
    Published(T),
    /// Nothing was written: the ring was full, and the rule is [`Overflow::DropNewest`].
    Dropped,
}

impl<T> Offered<T> {
    /// The sequence of the published event, or the sequences of the batch; `None` if it was dropped.
    pub fn published(self) -> Option<T> {
        match self {
            Self::Published(sequence) => Some(sequence),
            Self::Dropped => None,
        }
    }

    /// True if the event or batch was dropped.
    #[must_use]
    pub const fn is_dropped(&self) -> bool {
        matches!(self, Self::Dropped)
    }
}

impl<Types: ProducerTypes> Producer<Types> {
    /// Publishes like [`publish`](Self::publish) if there is room. If the ring is full, the pipeline's
    /// [`Overflow`] rule decides whether this method waits, returns [`Full`](TryPublishError::Full), or drops
    /// the event. A dropped event is counted in [`dropped`](Self::dropped), and the method returns
    /// [`Offered::Dropped`].
    ///
    /// # Errors
    /// [`TryPublishError::Full`] under [`Overflow::Error`]; [`TryPublishError::Closed`] under every rule.
    /// `write` isn't called, unless the close comes during the call.
    ///
    /// # Panics
    /// The same as `publish`.
    #[inline]
    pub fn offer(&mut self, write: impl FnOnce(&mut Types::Event)) -> Result<Offered, TryPublishError> {
        let claim = match self.memory.head().try_claim(&mut self.claimant, 1) {
            Ok(claim) => claim,
            Err(refused) => match self.on_slow_path(|slow| slow.apply_overflow(refused, 1))? {
                Some(claim) => claim,
                None => return Ok(Offered::Dropped),
            },
        };
        // SAFETY: the claim was just granted.
        Ok(Offered::Published(unsafe { self.write_one(claim, write) }?))
    }

    /// Like [`offer`](Self::offer), for `count` events that are published or dropped together.
    ///
    /// # Errors
    /// [`TryBatchError`]; [`Full`](TryBatchError::Full) only under [`Overflow::Error`]. `write` isn't called,
    /// unless the close comes during the call.
    ///
    /// # Panics
    /// The same as [`publish_batch`](Self::publish_batch).
    #[inline]
    pub fn offer_batch(
        &mut self,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Offered<Range<Sequence>>, TryBatchError> {
        self.check_size(count)?;
        if count == 0 {
            return Ok(Offered::Published(self.write_empty(write)?));
        }
        let claim = match self.memory.head().try_claim(&mut self.claimant, count) {
            Ok(claim) => claim,
            Err(refused) => match self.on_slow_path(|slow| slow.apply_overflow(refused, count))? {
                Some(claim) => claim,
                None => return Ok(Offered::Dropped),
            },
        };
        // SAFETY: the claim was just granted.
        Ok(Offered::Published(unsafe { self.write_batch(claim, count, write) }?))
    }
}

impl<Types: ProducerTypes> SlowPath<'_, Types> {
    /// Polls the gates again, then applies the rule. Returns the claim, or `None` if the events are dropped.
    #[cold]
    #[inline(never)]
    fn apply_overflow(
        &mut self,
        refused: Refused,
        count: usize,
    ) -> Result<Option<Sequence>, TryPublishError> {
        if self.cold.overflow == Overflow::Block && self.must_give_way() {
            return Ok(Some(self.give_way(count)?));
        }
        let refused = match self.poll_and_claim(refused, count) {
            Ok(claim) => return Ok(Some(claim)),
            Err(refused) => refused,
        };
        match (refused, self.cold.overflow) {
            (Refused::Closed, _) => Err(self.closed().into()),
            (Refused::Full, Overflow::Block) => Ok(Some(self.claim_or_wait(count)?)),
            (Refused::Full, Overflow::Error) => Err(TryPublishError::Full),
            (Refused::Full, Overflow::DropNewest) => {
                self.memory.cold().control.drop_events(count);
                Notes::of(self.memory).add_dropped(count);
                Ok(None)
            }
        }
    }
}
