//! The leader's queue of consumer progress, saved states and dead letters.
//!
//! "The log" is the replicated log, in Raft or on NATS, through which the standbys get these updates and the
//! events. A `Source` reads the leader's own stream, and reports what has changed there since it was last
//! asked. A consumer's progress is its position, with its *outcomes*: the events that it has rejected or
//! dead-lettered, and its counts.

use std::collections::{BTreeMap, VecDeque};

use disruptor_engine::replica::{Progress, SavedState, Source};
use disruptor_engine::{HOLD_PREFIX, Sequence};

use super::consumers::{ConsumerProgress, Letters, StatePart, Update, is_awaited};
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

    /// Queues new changes as updates of at most about `size` bytes: first the removals and the dead letters,
    /// then the positions, and then the states. `keep` is the log's retention in bytes.
    pub(crate) fn gather(&mut self, source: &mut Source, size: usize, keep: u64) -> Result<(), Error> {
        self.add_removals(source);
        // The states are read before the positions, so that no state in the log is ahead of its position.
        let states = source.new_states()?;
        // Read all new progress, even past the events that the log has so far. A consumer's counts are valid
        // only for its exact position, so a position can't be lowered to the log's end. Instead, `take`
        // delays the position until the log has its events.
        let progress = source.progress(Sequence::MAX, usize::MAX);
        // Read the dead letters after the positions, but queue them first. Otherwise a position could reach
        // the log before the dead letter of an event that it has passed. A new leader wouldn't handle that
        // event again, so the dead letter would be lost.
        self.begin_letters(source, size)?;
        self.add_consumers(progress, states, size, keep);
        Ok(())
    }

    /// Queues an update for each consumer that has been removed.
    fn add_removals(&mut self, source: &mut Source) {
        for consumer in source.removed_consumers() {
            self.too_large.remove(&consumer);
            self.queue().push_back(Update::Removed(consumer));
        }
    }

    /// Queues the first page of new dead letters. If more remain, later updates wait in `after_letters`, and
    /// `refill` queues the other pages.
    fn begin_letters(&mut self, source: &Source, size: usize) -> Result<(), Error> {
        let has_unread_letters = self.after_letters.is_some();
        if has_unread_letters {
            // `refill` is still reading earlier pages, and will go on to the new dead letters.
            return Ok(());
        }
        let has_more_letters = self.add_letters(source, size)?;
        self.after_letters = if has_more_letters { Some(VecDeque::new()) } else { None };
        Ok(())
    }

    /// Queues the next page of dead letters, once the previous page has been sent.
    pub(crate) fn refill(&mut self, source: &Source, size: usize) -> Result<(), Error> {
        let has_unread_letters = self.after_letters.is_some();
        if !has_unread_letters || !self.updates.is_empty() {
            return Ok(());
        }
        let has_more_letters = self.add_letters(source, size)?;
        if !has_more_letters {
            // That was the last page, so the updates that have waited for the dead letters may follow.
            self.updates.extend(self.after_letters.take().into_iter().flatten());
        }
        Ok(())
    }

    /// Returns the queue to which new updates are appended. While dead letters remain to be read, that is
    /// `after_letters`, so that no position is sent before the dead letters of the events that it has passed.
    fn queue(&mut self) -> &mut VecDeque<Update> {
        self.after_letters.as_mut().unwrap_or(&mut self.updates)
    }

    /// Queues the next page of dead letters, and returns whether more dead letters remain. The page goes
    /// straight into `updates`, ahead of everything that waits in `after_letters`.
    fn add_letters(&mut self, source: &Source, size: usize) -> Result<bool, Error> {
        let page = Letters::read(source, self.dead_letters)?;
        for bytes in page.stored {
            // A dead letter is wrapped in a `SavedState` only to be split into chunks in the same way. It has
            // no consumer, and `next` holds the dead letter's number.
            let letter = SavedState { consumer: String::new(), next: self.dead_letters, bytes };
            self.updates.extend(StatePart::whole(letter).split(size).map(Update::DeadLetter));
            self.dead_letters += 1;
        }
        Ok(page.has_more)
    }

    /// Queues the positions, and then the states. A state may take a quarter of the `keep` bytes that the log
    /// retains. A larger state isn't sent, and is noted in `too_large`. The exception is a state whose save
    /// is acknowledged only once it is replicated, such as a group's: it is sent whatever its size.
    fn add_consumers(&mut self, progress: Vec<Progress>, states: Vec<SavedState>, size: usize, keep: u64) {
        let max_state_bytes = keep / 4;
        self.note_too_large(&states, max_state_bytes);
        self.add_positions(progress, size);
        self.add_states(states, size, max_state_bytes);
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

    /// Queues the positions, but leaves the holds out while a state is too large. A hold is a position that
    /// only keeps retention from removing events.
    fn add_positions(&mut self, mut progress: Vec<Progress>, size: usize) {
        // A service advances its hold after each snapshot. If the snapshot is too large to send, standbys
        // still need the events before it, so their hold must not advance.
        if !self.too_large.is_empty() {
            progress.retain(|it| !it.consumer.starts_with(HOLD_PREFIX));
        }
        // Split a consumer's progress if it has many outcomes. `split` limits only the bytes of the outcomes,
        // and only roughly, so half of `size` is left for the rest of the update.
        let parts = progress.into_iter().flat_map(|it| it.split(size / 2));
        self.add_progress(parts.collect(), size);
    }

    /// Queues the states that may be sent, in chunks of at most `size` bytes.
    fn add_states(&mut self, states: Vec<SavedState>, size: usize, max_state_bytes: u64) {
        // The log rejects a record that is larger than its retention. So limit each chunk to
        // `max_state_bytes`, which is a quarter of the retention. This matters for the states that `may_send`
        // accepts whatever their size, such as a group's.
        let max_chunk_bytes = usize::try_from(max_state_bytes).unwrap_or(size).max(1);
        let chunk_bytes = size.min(max_chunk_bytes);
        for state in states.into_iter().filter(|state| may_send(state, max_state_bytes)) {
            self.queue().extend(StatePart::whole(state).split(chunk_bytes).map(Update::State));
        }
    }

    /// Queues the positions, packed into updates of at most about `size` bytes.
    fn add_progress(&mut self, all: Vec<Progress>, size: usize) {
        let mut packed: Vec<ConsumerProgress> = Vec::new();
        let mut packed_bytes = 0;
        for progress in all {
            let bytes = MAX_PROGRESS_BYTES + progress.consumer.len() + progress.outcomes.len();
            if !packed.is_empty() && packed_bytes + bytes > size {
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

    /// Removes and returns the first update. `sent` is the sequence after the last event that was sent to the
    /// log. Returns `None` if the update refers to an event at or after `sent`, which must reach the log
    /// first.
    pub(crate) fn take(&mut self, sent: Sequence) -> Option<Update> {
        if self.updates.front()?.needs() <= sent { self.updates.pop_front() } else { None }
    }

    /// Returns an update that hasn't reached the log to the front of the backlog. It is split if it exceeds
    /// about `size` bytes, which happens when NATS has lowered its limit on the size of a message.
    pub(crate) fn put_back(&mut self, update: Update, size: usize) {
        let smaller: Vec<_> = match update {
            Update::State(part) => part.split(size).map(Update::State).collect(),
            Update::DeadLetter(part) => part.split(size).map(Update::DeadLetter).collect(),
            Update::Progress(consumers) => repack(consumers, size),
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

/// Whether a state may go into the log. A large one would push events out of the log before standbys have
/// read them, and the standbys would have to catch up from the leader. So a large state is sent only if it is
/// awaited: its save is acknowledged only once it is replicated, as for groups and most notes.
fn may_send(state: &SavedState, max_state_bytes: u64) -> bool {
    state.bytes.len() as u64 <= max_state_bytes || is_awaited(&state.consumer)
}

/// Packs the positions of one update into updates of at most about `size` bytes.
fn repack(consumers: Vec<ConsumerProgress>, size: usize) -> Vec<Update> {
    let parts = consumers.into_iter().flat_map(|it| Progress::from(it).split(size / 2));
    let mut scratch = Backlog::default();
    scratch.add_progress(parts.collect(), size);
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
