//! The leader's queue of consumer progress, saved states and dead letters.
//!
//! "The log" is the replicated log, in Raft or on NATS, through which the standbys get these updates and the
//! events. A `Source` reads the leader's own stream, and reports what has changed there since it was last
//! asked. A consumer's progress is its position, with its *outcomes*: the events that it has rejected or
//! dead-lettered, and its counts.

use std::collections::{BTreeMap, VecDeque};

use disruptor_engine::replica::{Progress, SavedState, Source};
use disruptor_engine::{HOLD_PREFIX, Sequence};

use super::consumers::{ConsumerProgress, Letters, StatePart, Update, is_group_or_awaited_note};
use crate::Error;

/// The maximum size of a consumer's progress, excluding its name and outcomes.
const MAX_PROGRESS_BYTES: usize = 32;

/// The queue of consumer updates that haven't been sent to the log yet.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    updates: VecDeque<Update>,
    /// The updates that wait until the remaining dead letters have been read from the disk and sent. `None`
    /// if no dead letters remain.
    waiting_behind_letters: Option<VecDeque<Update>>,
    /// The consumers whose last state was too large for the log, with that state's size.
    too_large: BTreeMap<String, u64>,
    /// The number of the next dead letter to add to the queue.
    next_dead_letter: Sequence,
}

impl Backlog {
    /// Creates the backlog, given how many of the leader's dead letters are already in the log.
    pub(crate) fn new(dead_letters: Sequence) -> Self {
        Self { next_dead_letter: dead_letters, ..Self::default() }
    }

    /// Queues the names of a new leader's consumers, in chunks of at most `max_bytes`.
    pub(crate) fn add_names(&mut self, source: &Source, max_bytes: usize) {
        assert!(self.is_empty(), "replicas must undo uncommitted changes before they get new ones");
        let bytes = postcard::to_allocvec(&source.consumers()).expect("memory is the only limit");
        let names = SavedState { consumer: String::new(), next: 0, bytes };
        self.updates.extend(StatePart::whole(names).split(max_bytes).map(Update::Names));
    }

    /// Queues what has changed in `source`, as updates of about `max_bytes` at most. The order is: removed
    /// consumers, dead letters, the consumers' progress, and their saved states.
    pub(crate) fn gather(
        &mut self,
        source: &mut Source,
        max_bytes: usize,
        log_retention_bytes: u64,
    ) -> Result<(), Error> {
        self.add_removals(source);
        // Read the states before `progress`, which has the positions. Then no state is ahead of its position.
        let states = source.new_states()?;
        // A position may be ahead of the events that were sent to the log. It can't be lowered, because a
        // consumer's counts are valid only for its exact position. Instead, `take_ready` holds the position
        // back until its events have been sent.
        let (no_position_limit, no_byte_limit) = (Sequence::MAX, usize::MAX);
        let progress = source.progress(no_position_limit, no_byte_limit);
        // Read the dead letters after the positions, but queue them first. Otherwise a position could reach
        // the log before the dead letter of an event that it has passed. A new leader wouldn't handle that
        // event again, so the dead letter would be lost.
        self.add_first_page_of_letters(source, max_bytes)?;
        self.add_consumers(progress, states, max_bytes, log_retention_bytes);
        Ok(())
    }

    /// Queues an update for each consumer that has been removed.
    fn add_removals(&mut self, source: &mut Source) {
        for consumer in source.removed_consumers() {
            self.too_large.remove(&consumer);
            self.queue().push_back(Update::Removed(consumer));
        }
    }

    /// Queues the first page of new dead letters. If more pages remain, later updates wait behind them.
    fn add_first_page_of_letters(&mut self, source: &Source, max_bytes: usize) -> Result<(), Error> {
        if self.has_unread_letters() {
            // Earlier pages are still being read, and that reading will go on to the new dead letters.
            return Ok(());
        }
        let has_more_letters = self.add_page_of_letters(source, max_bytes)?;
        self.waiting_behind_letters = if has_more_letters { Some(VecDeque::new()) } else { None };
        Ok(())
    }

    /// Queues the next page of dead letters, once the previous page has been sent.
    pub(crate) fn refill_dead_letters(&mut self, source: &Source, max_bytes: usize) -> Result<(), Error> {
        let is_previous_page_sent = self.updates.is_empty();
        if !self.has_unread_letters() || !is_previous_page_sent {
            return Ok(());
        }
        let has_more_letters = self.add_page_of_letters(source, max_bytes)?;
        if !has_more_letters {
            // That was the last page, so the updates that have waited for the dead letters may follow.
            let waiting_updates = self.waiting_behind_letters.take().unwrap_or_default();
            self.updates.extend(waiting_updates);
        }
        Ok(())
    }

    fn has_unread_letters(&self) -> bool {
        self.waiting_behind_letters.is_some()
    }

    /// Returns the queue for new updates. While dead letters remain to be read, new updates wait behind them.
    /// Otherwise a consumer's position could be sent before the dead letter of an earlier event.
    fn queue(&mut self) -> &mut VecDeque<Update> {
        self.waiting_behind_letters.as_mut().unwrap_or(&mut self.updates)
    }

    /// Queues the next page of dead letters, and returns whether more dead letters remain. The page goes
    /// straight into `updates`, so it is sent before everything in `waiting_behind_letters`.
    fn add_page_of_letters(&mut self, source: &Source, max_bytes: usize) -> Result<bool, Error> {
        let page = Letters::read(source, self.next_dead_letter)?;
        for bytes in page.stored {
            // Wrap the dead letter in a `SavedState`, to reuse the code that splits a state into chunks. The
            // `consumer` stays empty, and `next` holds the dead letter's number.
            let letter = SavedState { consumer: String::new(), next: self.next_dead_letter, bytes };
            self.updates.extend(StatePart::whole(letter).split(max_bytes).map(Update::DeadLetter));
            self.next_dead_letter += 1;
        }
        Ok(page.has_more)
    }

    /// Queues the consumers' progress, and then their states, as updates of about `max_bytes` at most.
    fn add_consumers(
        &mut self,
        progress: Vec<Progress>,
        states: Vec<SavedState>,
        max_bytes: usize,
        log_retention_bytes: u64,
    ) {
        // Limit a state to a quarter of what the replicated log retains. A larger state would push events out
        // of that log before the standbys have read them.
        let max_state_bytes = log_retention_bytes / 4;
        self.note_too_large(&states, max_state_bytes);
        self.add_progress(progress, max_bytes);
        self.add_states(states, max_bytes, max_state_bytes);
    }

    /// Brings `too_large` up to date for the consumers of these states.
    fn note_too_large(&mut self, states: &[SavedState], max_state_bytes: u64) {
        for state in states {
            self.too_large.remove(&state.consumer);
            if !may_send(state, max_state_bytes) {
                self.too_large.insert(state.consumer.clone(), state.bytes.len() as u64);
            }
        }
    }

    /// Queues the consumers' progress, as updates of about `max_bytes` at most.
    fn add_progress(&mut self, mut progress: Vec<Progress>, max_bytes: usize) {
        // A *hold* is a consumer that only keeps retention from removing events. A service advances its hold
        // after a snapshot. If the snapshot is too large to send, the standbys lack it, and still need the
        // earlier events. So send no holds while any state is too large.
        if !self.too_large.is_empty() {
            progress.retain(|it| !it.consumer.starts_with(HOLD_PREFIX));
        }
        self.split_and_pack_progress(progress.into_iter(), max_bytes);
    }

    /// Queues the consumers' progress, as updates of about `max_bytes` at most. One consumer's progress may
    /// be split over several updates.
    fn split_and_pack_progress(&mut self, all: impl Iterator<Item = Progress>, max_bytes: usize) {
        // `split` limits only the size of the `outcomes`, such as the list of rejected events, and only
        // roughly. So leave half of the update as a margin.
        let max_outcome_bytes = max_bytes / 2;
        let parts = all.flat_map(|progress| progress.split(max_outcome_bytes));
        self.pack_progress(parts.collect(), max_bytes);
    }

    /// Queues the states that may be sent, in chunks of at most `max_bytes`.
    fn add_states(&mut self, states: Vec<SavedState>, max_bytes: usize, max_state_bytes: u64) {
        // The log rejects a record that is larger than the log's retention limit. `max_state_bytes` is well
        // below that limit, but `may_send` lets some larger states pass. So cap the chunks at that size too.
        let state_limit = usize::try_from(max_state_bytes).unwrap_or(usize::MAX);
        // `split` panics on a size of 0.
        let chunk_bytes = max_bytes.min(state_limit.max(1));
        for state in states {
            if may_send(&state, max_state_bytes) {
                self.queue().extend(StatePart::whole(state).split(chunk_bytes).map(Update::State));
            }
        }
    }

    /// Queues the consumers' progress, packed into updates of about `max_bytes` at most.
    fn pack_progress(&mut self, all: Vec<Progress>, max_bytes: usize) {
        let mut packed: Vec<ConsumerProgress> = Vec::new();
        let mut packed_bytes = 0;
        for progress in all {
            let bytes = MAX_PROGRESS_BYTES + progress.consumer.len() + progress.outcomes.len();
            if !packed.is_empty() && packed_bytes + bytes > max_bytes {
                self.queue().push_back(Update::Progress(std::mem::take(&mut packed)));
                packed_bytes = 0;
            }
            packed.push(progress.into());
            packed_bytes += bytes;
        }
        if !packed.is_empty() {
            self.queue().push_back(Update::Progress(packed));
        }
    }

    /// Whether nothing is left to send: no update is queued, and no dead letter remains to be read.
    pub(crate) fn is_empty(&self) -> bool {
        self.updates.is_empty() && !self.has_unread_letters()
    }

    /// Returns the size of the queued states and dead letters. All other updates are small.
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |update: &Update| match update {
            Update::State(part) | Update::DeadLetter(part) => part.bytes.len(),
            _ => 0,
        };
        self.updates.iter().chain(self.waiting_behind_letters.iter().flatten()).map(bytes).sum()
    }

    pub(crate) fn take_first(&mut self) -> Option<Update> {
        self.updates.pop_front()
    }

    /// Removes and returns the first update, but only if all events that it refers to have been sent to the
    /// log. `sent` is the sequence after the last event that was sent.
    pub(crate) fn take_ready(&mut self, sent: Sequence) -> Option<Update> {
        if self.updates.front()?.needed_events_end() <= sent { self.updates.pop_front() } else { None }
    }

    /// Puts an update back at the front of the backlog, after it has failed to reach the log. NATS may have
    /// lowered its limit on the size of a message, so the update is split if it exceeds about `max_bytes`.
    pub(crate) fn put_back(&mut self, update: Update, max_bytes: usize) {
        let smaller: Vec<_> = match update {
            Update::State(part) => part.split(max_bytes).map(Update::State).collect(),
            Update::DeadLetter(part) => part.split(max_bytes).map(Update::DeadLetter).collect(),
            Update::Names(part) => part.split(max_bytes).map(Update::Names).collect(),
            Update::Progress(consumers) => repack(consumers, max_bytes),
            removed @ Update::Removed(_) => vec![removed],
        };
        for update in smaller.into_iter().rev() {
            self.updates.push_front(update);
        }
    }

    /// Returns an error for the status if some consumer's state is too large to be replicated.
    pub(crate) fn problem(&self) -> Option<Error> {
        let (consumer, bytes) = self.too_large.first_key_value()?;
        Some(Error::State { consumer: consumer.clone(), bytes: *bytes })
    }
}

/// Whether a saved state may go into the replicated log. A large state normally may not, because it would
/// push events out of the log before the standbys have read them.
fn may_send(state: &SavedState, max_state_bytes: u64) -> bool {
    // Groups and most notes are sent at any size, because saving them waits for their replication.
    state.bytes.len() as u64 <= max_state_bytes || is_group_or_awaited_note(&state.consumer)
}

/// Packs the positions of one update into updates of about `max_bytes` at most.
fn repack(consumers: Vec<ConsumerProgress>, max_bytes: usize) -> Vec<Update> {
    let mut scratch = Backlog::default();
    scratch.split_and_pack_progress(consumers.into_iter().map(Progress::from), max_bytes);
    scratch.updates.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_many_consumers_fits_into_messages_and_waits_for_its_events() {
        let progress =
            |position| Progress { consumer: "risk".into(), from: 0, position, outcomes: vec![0; 400] };
        let mut backlog = Backlog::default();
        backlog.pack_progress((1..=5).map(progress).collect(), 1_000);
        let mut take = |sent| backlog.take_ready(sent).map(|update| update.needed_events_end());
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
            let has_hold =
                std::iter::from_fn(|| backlog.take_ready(7)).any(|it| matches!(it, Update::Progress(_)));
            (has_hold, backlog.problem().is_some())
        };
        assert_eq!([101, 100].map(&mut replicates_hold), [(false, true), (true, false)]);
    }
}
