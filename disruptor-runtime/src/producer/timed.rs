//! Publishing with a timeout.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::wait_for_space::{granted, idle};
use super::{Batch, Producer, ProducerTypes, SlowPath};
use crate::Sequence;
use crate::control::Turn;
use crate::error::{TimedBatchError, TimedPublishError};
use crate::memory::Memory;
use crate::publication::{Publication, Refused};
use crate::wait::next_poll;

impl<Types: ProducerTypes> Producer<Types> {
    /// Like [`publish`](Self::publish), but waits no longer than `limit`. With a `limit` of zero it checks
    /// once.
    ///
    /// This method waits using the pipeline's `producer_wait`. A strategy that sleeps may overshoot `limit`
    /// by one sleep interval. With several producers, it gets its turn after those that are already waiting
    /// without a timeout.
    ///
    /// # Errors
    /// [`TimedPublishError::Timeout`] or [`TimedPublishError::Closed`]; `write` isn't called, and no sequence
    /// is used up.
    ///
    /// # Panics
    /// The same as `publish`.
    #[inline]
    pub fn publish_within(
        &mut self,
        limit: Duration,
        write: impl FnOnce(&mut Types::Event),
    ) -> Result<Sequence, TimedPublishError> {
        let claim = granted!(self.try_claim(1), |slow, _refused| slow.wait_within(limit, 1));
        // SAFETY: the claim was just granted.
        Ok(unsafe { self.write_one(claim, write) }?)
    }

    /// Like [`publish_batch`](Self::publish_batch), but waits no longer than `limit`; see
    /// [`publish_within`](Self::publish_within).
    ///
    /// # Errors
    /// [`TimedBatchError`]; `write` isn't called, and no sequence is used up.
    ///
    /// # Panics
    /// The same as `publish_batch`.
    #[inline]
    pub fn publish_batch_within(
        &mut self,
        limit: Duration,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, TimedBatchError> {
        self.check_size(count)?;
        if count == 0 {
            return Ok(self.write_empty(write)?);
        }
        let claim = granted!(self.try_claim(count), |slow, _refused| slow.wait_within(limit, count));
        // SAFETY: the claim was just granted.
        Ok(unsafe { self.write_batch(claim, count, write) }?)
    }
}

impl<Types: ProducerTypes> SlowPath<'_, Types> {
    /// Retries the claim until the timeout expires. Sequences are claimed only once their slots are free, so
    /// a timeout leaves no unpublished sequence behind.
    #[cold]
    #[inline(never)]
    pub(super) fn wait_within(
        &mut self,
        limit: Duration,
        count: usize,
    ) -> Result<Sequence, TimedPublishError> {
        let begun = Instant::now();
        let mut polls: u32 = 0;
        let (memory, mut turn) = (self.memory, None);
        loop {
            // Read the clock before the attempt, so that the call times out only if an attempt after the
            // deadline has failed.
            let left = limit.saturating_sub(begun.elapsed());
            match self.try_claim(count) {
                Ok(claim) => return Ok(claim),
                Err(Refused::Closed) => return Err(self.closed().into()),
                Err(Refused::Full) if left.is_zero() => {
                    return Err(TimedPublishError::Timeout { waited: begun.elapsed() });
                }
                Err(Refused::Full) => {}
            }
            turn.get_or_insert_with(|| Turn::begin(&memory.cold().control.turns, count)).renew();
            // After a refused claim, `claimant.next` is the sequence at which the claim would have begun.
            let must_pass = self.must_pass(self.claimant.next, count);
            let head = self.memory.head();
            let over = || head.is_closed();
            let waits_on = (&self.cold.gates, must_pass, &over as &dyn Fn() -> bool);
            idle(self.memory, &mut self.cold.wait, polls, Some(left), waits_on);
            polls = next_poll(polls);
        }
    }
}
