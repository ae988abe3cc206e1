//! The leader's queue of consumer progress, saved states and dead letters.
//!
//! A `Source` reads the leader's own stream, and reports what has changed there since it was last
//! asked. A consumer's progress is its position, with its *outcomes*: the events that it has rejected or
//! dead-lettered, and its counts.

use std::collections::VecDeque;

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Progress, SavedState, Source};

use super::consumers::{ConsumerProgress, Letters, StatePart, Update};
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
    /// The number of the next dead letter to add to the queue.
    next_dead_letter: Sequence,
}

impl Backlog {
    /// Creates the backlog, given how many of the leader's dead letters are already in the log.
    pub(crate) fn new(dead_letters: Sequence) -> Self {
        Self { next_dead_letter: dead_letters, ..Self::default() }
    }

    /// Queues what has changed in `source`, as updates of about `max_bytes` at most. The order is: removed
    /// consumers, dead letters, the consumers' progress, and their saved states.
    pub(crate) fn gather(&mut self, source: &mut Source, max_bytes: usize) -> Result<(), Error> {
        self.add_removals(source);
        // Read the states before `progress`, which has the positions. Then no state is ahead of its position.
        let states = source.new_states()?;
        // Consumers see only committed events, so no position is ahead of the log.
        let (no_position_limit, no_byte_limit) = (Sequence::MAX, usize::MAX);
        let progress = source.progress(no_position_limit, no_byte_limit);
        // Read the dead letters after the positions, but queue them first. Otherwise a position could reach
        // the log before the dead letter of an event that it has passed. A new leader wouldn't handle that
        // event again, so the dead letter would be lost.
        self.add_first_page_of_letters(source, max_bytes)?;
        self.add_progress(progress, max_bytes);
        for state in states {
            self.queue().extend(StatePart::whole(state).split(max_bytes).map(Update::State));
        }
        Ok(())
    }

    /// Queues an update for each consumer that has been removed.
    fn add_removals(&mut self, source: &mut Source) {
        for consumer in source.removed_consumers() {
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

    /// Queues the consumers' progress, as updates of about `max_bytes` at most. One consumer's progress may
    /// be split over several updates.
    fn add_progress(&mut self, all: Vec<Progress>, max_bytes: usize) {
        // `split` limits only the size of the `outcomes`, such as the list of rejected events, and only
        // roughly. So leave half of the update as a margin.
        let max_outcome_bytes = max_bytes / 2;
        let parts = all.into_iter().flat_map(|progress| progress.split(max_outcome_bytes));
        self.pack_progress(parts.collect(), max_bytes);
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

    pub(crate) fn take_first(&mut self) -> Option<Update> {
        self.updates.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_many_consumers_fits_into_messages() {
        let progress =
            |position| Progress { consumer: "risk".into(), from: 0, position, outcomes: vec![0; 400] };
        let mut backlog = Backlog::default();
        backlog.pack_progress((1..=5).map(progress).collect(), 1_000);
        let count = |update| if let Update::Progress(consumers) = update { consumers.len() } else { 0 };
        assert_eq!(Vec::from_iter(std::iter::from_fn(|| backlog.take_first()).map(count)), [2, 2, 1]);
    }
}
