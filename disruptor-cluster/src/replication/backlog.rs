//! The leader's queue of consumer progress, saved states and dead letters.

use std::collections::{BTreeMap, VecDeque};

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Progress, SavedState, Source};

use super::record::{Extension, Record, StatePart};
use crate::Error;

/// The maximum size of a consumer's progress, excluding its name and outcomes.
const MAX_PROGRESS_BYTES: usize = 32;

/// The queue of consumer records that haven't been sent to the log yet.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    records: VecDeque<Record>,
    /// The consumers whose last state was too large for the log, with that state's size.
    too_large: BTreeMap<String, u64>,
    /// The number of the next dead letter.
    dead_letters: Sequence,
}

impl Backlog {
    /// Creates the backlog, given how many of the leader's dead letters are already in the log.
    pub(super) fn new(dead_letters: Sequence) -> Self {
        Self { dead_letters, ..Self::default() }
    }

    /// Queues new changes as records of at most about `size` bytes. `keep` is the log's retention in bytes.
    pub(super) fn gather(&mut self, source: &mut Source, size: usize, keep: u64) -> Result<(), Error> {
        let removed = source.removed_consumers().into_iter();
        self.records.extend(removed.map(|consumer| Record::Extension(Extension::Removed(consumer))));
        // Values that are read later cover more events, so they must be queued first. A consumer's state must
        // not be ahead of its position in the log. A position must not pass a dead letter that isn't in the
        // log yet, because a later leader won't handle that event again.
        let states = source.new_states()?;
        // The counts are valid only for the exact position. The record therefore waits until its events are
        // in the log, instead of being clamped to an earlier sequence.
        let progress = source.progress(Sequence::MAX, usize::MAX);
        for bytes in source.dead_letters(self.dead_letters, (keep / 8) as usize)? {
            let letter = SavedState { consumer: String::new(), next: self.dead_letters, bytes };
            self.records.extend(split(&whole(letter), size).map(dead_letter));
            self.dead_letters += 1;
        }
        self.add_progress(progress.into_iter().flat_map(|it| it.split(size / 2)).collect(), size);
        states.into_iter().for_each(|state| self.add_state(state, size, keep));
        Ok(())
    }

    fn add_state(&mut self, state: SavedState, size: usize, keep: u64) {
        let total = state.bytes.len();
        // A larger state would push events out of the log before standbys have read them.
        if total as u64 > keep / 4 {
            self.too_large.insert(state.consumer.clone(), total as u64);
            return;
        }
        self.too_large.remove(&state.consumer);
        self.records.extend(split(&whole(state), size).map(Record::State));
    }

    fn add_progress(&mut self, all: Vec<Progress>, size: usize) {
        let mut room = 0;
        for progress in all {
            let bytes = MAX_PROGRESS_BYTES + progress.consumer.len() + progress.outcomes.len();
            match self.records.back_mut() {
                Some(Record::Progress(consumers)) if bytes <= room => consumers.push(progress.into()),
                _ => {
                    self.records.push_back(Record::Progress(vec![progress.into()]));
                    room = size;
                }
            }
            room = room.saturating_sub(bytes);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Removes the first record, unless it refers to events at or after `sent`. Those events must reach the
    /// log first.
    pub(super) fn take(&mut self, sent: Sequence) -> Option<Record> {
        if self.records.front()?.needs() <= sent { self.records.pop_front() } else { None }
    }

    /// Returns a lost record to the front of the backlog. It is split if it exceeds about `size` bytes, which
    /// happens when NATS has lowered its limit.
    pub(super) fn put_back(&mut self, record: Record, size: usize) {
        let smaller: Vec<_> = match record {
            Record::State(part) => split(&part, size).map(Record::State).collect(),
            Record::Extension(Extension::DeadLetter(part)) => split(&part, size).map(dead_letter).collect(),
            Record::Progress(consumers) => {
                let mut again = Self::default();
                let parts = consumers.into_iter().flat_map(|it| Progress::from(it).split(size / 2));
                again.add_progress(parts.collect(), size);
                again.records.into()
            }
            other => vec![other],
        };
        smaller.into_iter().rev().for_each(|record| self.records.push_front(record));
    }

    /// Returns why a state isn't replicated.
    pub(super) fn problem(&self) -> Option<Error> {
        let (consumer, bytes) = self.too_large.first_key_value()?;
        Some(Error::State { consumer: consumer.clone(), bytes: *bytes })
    }
}

fn whole(SavedState { consumer, next, bytes }: SavedState) -> StatePart {
    StatePart { consumer, next, offset: 0, total: bytes.len(), bytes }
}

fn split(part: &StatePart, size: usize) -> impl Iterator<Item = StatePart> {
    let length = part.bytes.len();
    (0..length.max(1)).step_by(size).map(move |from| StatePart {
        consumer: part.consumer.clone(),
        offset: part.offset + from,
        bytes: part.bytes[from..length.min(from + size)].to_vec(),
        ..*part
    })
}

fn dead_letter(part: StatePart) -> Record {
    Record::Extension(Extension::DeadLetter(part))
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
        let mut take = |sent| backlog.take(sent).map(|record| record.needs());
        assert_eq!([1, 2, 3, 5, 5, 5].map(&mut take), [None, Some(2), None, Some(4), Some(5), None]);
    }
}
