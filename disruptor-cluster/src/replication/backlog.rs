//! The leader's queue of consumer progress, saved states and dead letters.

use std::collections::{BTreeMap, VecDeque};

use disruptor_engine::replica::{Progress, SavedState, Source};
use disruptor_engine::{HOLD_PREFIX, Sequence};

use super::consumers::{Letters, StatePart, Update, is_awaited};
use crate::Error;

/// The maximum size of a consumer's progress, excluding its name and outcomes.
const MAX_PROGRESS_BYTES: usize = 32;

/// The queue of consumer updates that haven't been sent to the log yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    updates: VecDeque<Update>,
    /// The updates that wait until the remaining dead letters have been read from the disk and sent. `None`
    /// if no dead letters remain.
    after_letters: Option<VecDeque<Update>>,
    /// The consumers whose last state was too large for the log, with that state's size.
    too_large: BTreeMap<String, u64>,
    /// The number of the next dead letter to add to the queue.
    dead_letters: Sequence,
}

impl Backlog {
    /// Creates the backlog, given how many of the leader's dead letters are already in the log.
    pub(crate) fn new(dead_letters: Sequence) -> Self {
        Self { dead_letters, ..Self::default() }
    }

    /// Queues new changes as updates of at most about `size` bytes. `keep` is the log's retention in bytes.
    pub(crate) fn gather(&mut self, source: &mut Source, size: usize, keep: u64) -> Result<(), Error> {
        for consumer in source.removed_consumers() {
            self.too_large.remove(&consumer);
            self.queue().push_back(Update::Removed(consumer));
        }
        // Read the states, then the positions, then the dead letters, and queue them in the opposite order.
        // Each later read covers at least as many events as the earlier ones, which gives two guarantees.
        // First, a consumer's state in the log is never ahead of its position. Second, a position never
        // passes an event whose dead letter isn't in the log yet. That matters because a later leader won't
        // handle the event again.
        let states = source.new_states()?;
        // Don't clamp the positions to the events that are already in the log, because a consumer's outcome
        // counts are valid only for its exact position. Instead, the update waits in the queue until the log
        // has caught up.
        let progress = source.progress(Sequence::MAX, usize::MAX);
        // While earlier dead letters remain, `refill` reads the new ones too.
        if self.after_letters.is_none() {
            let has_more_letters = self.add_letters(source, size)?;
            self.after_letters = has_more_letters.then(VecDeque::new);
        }
        self.add_consumers(progress, states, size, keep);
        Ok(())
    }

    /// Queues the next page of dead letters, once the previous page has been sent.
    pub(crate) fn refill(&mut self, source: &Source, size: usize) -> Result<(), Error> {
        if self.after_letters.is_none() || !self.updates.is_empty() {
            return Ok(());
        }
        let has_more_letters = self.add_letters(source, size)?;
        if !has_more_letters {
            self.updates.extend(self.after_letters.take().into_iter().flatten());
        }
        Ok(())
    }

    /// Returns the queue to which new updates are appended. While dead letters remain to be read, that is
    /// `after_letters`, so that no position is sent before the dead letters of the events that it has passed.
    fn queue(&mut self) -> &mut VecDeque<Update> {
        self.after_letters.as_mut().unwrap_or(&mut self.updates)
    }

    /// Queues a page of dead letters, and returns whether more dead letters remain.
    fn add_letters(&mut self, source: &Source, size: usize) -> Result<bool, Error> {
        let page = Letters::read(source, self.dead_letters)?;
        for bytes in page.stored {
            // A dead letter is sent in chunks like a state, with its number in `next`.
            let letter = SavedState { consumer: String::new(), next: self.dead_letters, bytes };
            self.updates.extend(StatePart::whole(letter).split(size).map(Update::DeadLetter));
            self.dead_letters += 1;
        }
        Ok(page.has_more)
    }

    /// Queues the positions, and then the states that fit into a log that retains `keep` bytes. The other
    /// states are noted in `too_large`.
    fn add_consumers(
        &mut self,
        mut progress: Vec<Progress>,
        mut states: Vec<SavedState>,
        size: usize,
        keep: u64,
    ) {
        // A large state would push events out of the log before standbys have read them, and the standbys
        // would have to catch up from the leader. So a large state is sent only if clients wait for it.
        let max_state_bytes = keep / 4;
        states.retain(|SavedState { consumer, bytes, .. }| {
            self.too_large.remove(consumer);
            let fits = bytes.len() as u64 <= max_state_bytes || is_awaited(consumer);
            if !fits {
                self.too_large.insert(consumer.clone(), bytes.len() as u64);
            }
            fits
        });
        // A hold is a position that only keeps retention from removing events, and a service advances its
        // hold after a snapshot. Standbys that lack the snapshot still need the events before it, so no hold
        // is sent while a state is too large.
        if !self.too_large.is_empty() {
            progress.retain(|it| !it.consumer.starts_with(HOLD_PREFIX));
        }
        self.add_progress(progress.into_iter().flat_map(|it| it.split(size / 2)).collect(), size);
        // The log rejects a record that exceeds its retention.
        let chunk_bytes = size.min(usize::try_from(max_state_bytes).unwrap_or(size).max(1));
        for state in states {
            self.queue().extend(StatePart::whole(state).split(chunk_bytes).map(Update::State));
        }
    }

    /// Queues the positions, packed into updates of at most about `size` bytes.
    fn add_progress(&mut self, all: Vec<Progress>, size: usize) {
        let mut room = 0;
        for progress in all {
            let bytes = MAX_PROGRESS_BYTES + progress.consumer.len() + progress.outcomes.len();
            match self.queue().back_mut() {
                Some(Update::Progress(consumers)) if bytes <= room => consumers.push(progress.into()),
                _ => {
                    self.queue().push_back(Update::Progress(vec![progress.into()]));
                    room = size;
                }
            }
            room = room.saturating_sub(bytes);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.updates.is_empty() && self.after_letters.is_none()
    }

    /// Returns the size of the queued states and dead letters. All other updates are small.
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |update: &Update| match update {
            Update::State(part) | Update::DeadLetter(part) => part.bytes.len(),
            _ => 0,
        };
        self.updates.iter().chain(self.after_letters.iter().flatten()).map(bytes).sum()
    }

    /// Removes the first update, unless it refers to events at or after `sent`. Those events must reach the
    /// log first.
    pub(crate) fn take(&mut self, sent: Sequence) -> Option<Update> {
        if self.updates.front()?.needs() <= sent { self.updates.pop_front() } else { None }
    }

    /// Returns a lost update to the front of the backlog. It is split if it exceeds about `size` bytes, which
    /// happens when NATS has lowered its limit.
    pub(crate) fn put_back(&mut self, update: Update, size: usize) {
        let smaller: Vec<_> = match update {
            Update::State(part) => part.split(size).map(Update::State).collect(),
            Update::DeadLetter(part) => part.split(size).map(Update::DeadLetter).collect(),
            Update::Progress(consumers) => {
                let mut again = Self::default();
                let parts = consumers.into_iter().flat_map(|it| Progress::from(it).split(size / 2));
                again.add_progress(parts.collect(), size);
                again.updates.into()
            }
            removed @ Update::Removed(_) => vec![removed],
        };
        for update in smaller.into_iter().rev() {
            self.updates.push_front(update);
        }
    }

    /// Returns why a state isn't replicated.
    pub(crate) fn problem(&self) -> Option<Error> {
        let (consumer, bytes) = self.too_large.first_key_value()?;
        Some(Error::State { consumer: consumer.clone(), bytes: *bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_many_consumers_fits_into_messages_and_waits_for_its_events() {
        let progress =
            |position| Progress { consumer: "risk".into(), from: 0, position, outcomes: vec![0; 400] };
        let mut backlog = Backlog::default();
        backlog.add_progress((1..=5).map(progress).collect(), 1_000);
        let mut take = |sent| backlog.take(sent).map(|update| update.needs());
        assert_eq!([1, 2, 3, 5, 5, 5].map(&mut take), [None, Some(2), None, Some(4), Some(5), None]);
    }

    #[test]
    fn holds_are_not_replicated_while_a_state_is_too_large() {
        let mut backlog = Backlog::default();
        let mut replicates_hold = |state_bytes| {
            let consumer = format!("{HOLD_PREFIX}snapshots");
            let hold = Progress { consumer, from: 0, position: 7, outcomes: Vec::new() };
            let state = SavedState { consumer: "snapshot".into(), next: 7, bytes: vec![0; state_bytes] };
            backlog.add_consumers(vec![hold], vec![state], 1_000, 400);
            let has_hold = std::iter::from_fn(|| backlog.take(7)).any(|it| matches!(it, Update::Progress(_)));
            (has_hold, backlog.problem().is_some())
        };
        assert_eq!([101, 100].map(&mut replicates_hold), [(false, true), (true, false)]);
    }
}
