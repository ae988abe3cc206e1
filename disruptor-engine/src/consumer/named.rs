//! What only a named consumer can do: store its position, reject events, and save its state.

use std::sync::atomic::Ordering;
use std::time::Instant;

use disruptor_runtime::Sequence;

use super::{Consumer, NEEDS_EVENT, Start};
use crate::Error;
use crate::lock::lock;
use crate::registry::outcome::cut_reason;
use crate::registry::{Named, Outcome};

/// The panic message of methods that need a name.
const NEEDS_NAME: &str = "this consumer has no name: create it with `Stream::named`";

/// Reading the clock takes longer than handling a small event, so it is read only once in this many events.
const EVENTS_PER_CLOCK_READ: Sequence = 64;

/// The event that a named consumer has received last.
pub(crate) struct LastEvent<'a> {
    pub(crate) named: &'a Named,
    pub(crate) sequence: Sequence,
    pub(crate) stored: &'a [u8],
}

impl Consumer {
    /// Does nothing after `confirm_by_hand`, because the user then calls `done`.
    pub(super) fn confirm_unless_by_hand(&mut self) -> Result<(), Error> {
        if self.confirms_by_hand { Ok(()) } else { self.done() }
    }

    /// Marks all events that this consumer has received as handled. Asking for the next event has the same
    /// effect.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored.
    pub fn done(&mut self) -> Result<(), Error> {
        let Some(named) = &self.named else { return Ok(()) };
        if named.position() != Some(self.next) {
            named.move_to(self.next);
            // Wake whoever waits for this consumer. If the consumer replicates the stream, this also commits
            // the events below `self.next`.
            self.core.announce_position(named, self.next);
        }
        if !self.confirms_by_hand
            && self.next % EVENTS_PER_CLOCK_READ == 0
            && self.position_stored_at.elapsed() >= self.core.options.position_interval
        {
            self.store()?;
        }
        Ok(())
    }

    /// Stores the position now. The consumer also stores it once per
    /// [`position_interval`](crate::Options::position_interval), and when it is dropped.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored.
    pub fn store(&mut self) -> Result<(), Error> {
        if let Some(named) = &self.named {
            named.store()?;
            self.position_stored_at = Instant::now();
            if lock(&named.exceptions).is_pruning_due() {
                self.prune_expired_outcomes(named)?;
            }
            // A restart resumes at the stored position, so retention may now be able to remove more events.
            self.core.update_retention();
        }
        Ok(())
    }

    /// Rejects the last event. Consumers downstream in the [order](crate::Options::order) don't receive it.
    /// The publisher can query the [outcome](crate::Receipt::outcome).
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the outcome can't be stored, and [`Error::TooManyOutcomes`] if the memory
    /// budget has no room for it.
    ///
    /// # Panics
    /// Panics if the consumer has no name, or has not received an event yet.
    pub fn reject(&mut self, reason: impl Into<String>) -> Result<(), Error> {
        let LastEvent { named, sequence, .. } = self.last_event();
        let outcome = Outcome::Rejected(cut_reason(&reason.into()).to_owned());
        self.reserve_outcome_memory(named, &outcome)?;
        named.add_exception(sequence, outcome)
    }

    /// Reserves the memory for the outcome of a rejected or dead-lettered event. If the budget has no room,
    /// this drops the outcomes of events that retention has removed, and tries once more.
    pub(crate) fn reserve_outcome_memory(&self, named: &Named, outcome: &Outcome) -> Result<(), Error> {
        if lock(&named.exceptions).try_reserve(outcome) {
            return Ok(());
        }
        self.prune_expired_outcomes(named)?;
        if lock(&named.exceptions).try_reserve(outcome) {
            return Ok(());
        }
        self.memory().note_shortage(crate::memory::Use::Outcomes);
        Err(Error::TooManyOutcomes)
    }

    fn prune_expired_outcomes(&self, named: &Named) -> Result<(), Error> {
        let first = self.core.first_sequence()?;
        self.core.consumers.fence.guard(|| lock(&named.exceptions).prune_below(first))
    }

    /// Returns the event that this consumer has received last. Panics if there is none, or if the consumer
    /// has no name.
    pub(crate) fn last_event(&self) -> LastEvent<'_> {
        let named = self.named.as_ref().expect(NEEDS_NAME);
        let sequence = self.next - 1;
        LastEvent { named, sequence, stored: self.batch.get(sequence).expect(NEEDS_EVENT) }
    }

    /// Applies backpressure: blocks the journal, and so the publishers, whenever this consumer is more than
    /// `events` behind.
    ///
    /// # Panics
    /// Panics if the consumer has no name.
    pub fn hold(&mut self, events: u32) {
        let named = self.named.as_ref().expect(NEEDS_NAME);
        // Relaxed: it is enough that the journal's thread sees the new limit at one of its next batches.
        named.max_lag.store(events.into(), Ordering::Relaxed);
    }

    /// Saves a state that includes every event so far. It replaces the state that was saved before.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the state can't be written.
    ///
    /// # Panics
    /// Panics if the consumer has no name.
    pub fn save_snapshot(&mut self, state: &[u8]) -> Result<(), Error> {
        self.named.as_ref().expect(NEEDS_NAME).save_snapshot(self.next, state)
    }

    /// Loads the most recently saved state, and resumes at the first event that the state doesn't include.
    /// Returns `None` if no state was saved.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] or [`Error::Io`] if the state can't be read.
    ///
    /// # Panics
    /// Panics if the consumer has no name.
    pub fn load_snapshot(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let named = self.named.as_ref().expect(NEEDS_NAME);
        let Some((next, state)) = named.load_snapshot()? else { return Ok(None) };
        self.seek(Start::At(next))?;
        Ok(Some(state))
    }
}
