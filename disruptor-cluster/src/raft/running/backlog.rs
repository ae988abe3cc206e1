//! The leader's queue of what its consumers have done and saved, and of their dead letters.

use std::collections::VecDeque;

use bytes::Bytes;
use disruptor_engine::Sequence;
use disruptor_engine::replica::{Progress, SavedState, Source};

use crate::Error;
use crate::raft::formats::types::{Change, Part};

/// A large state travels in chunks, a few at a time, so that events wait for little of it.
pub(super) const PART_BYTES: usize = 256 << 10;

/// How many bytes of dead letters are read into memory at once. Clients can cause any number of dead letters.
const LETTERS_PAGE_BYTES: usize = 1 << 20;

/// The maximum size of a consumer's progress, excluding its name and outcomes.
const MAX_PROGRESS_BYTES: usize = 32;

pub(super) struct Backlog {
    pub(super) ready: VecDeque<Change>,
    /// The positions and states, which wait until all dead letters are read. Otherwise a position could reach
    /// the log before the dead letter of an event that it has passed, and a new leader would lose that letter.
    held: Option<Vec<Change>>,
    next_dead_letter: Sequence,
}

impl Backlog {
    /// `dead_letters` is how many of the leader's dead letters are already in the log.
    pub(super) fn new(dead_letters: Sequence) -> Self {
        Self { ready: VecDeque::new(), held: None, next_dead_letter: dead_letters }
    }

    /// Queues what has changed in `source`, with at most one page of dead letters. Call this until `is_empty`.
    pub(super) fn fill(&mut self, source: &mut Source) -> Result<(), Error> {
        assert!(self.ready.is_empty(), "the last page has been taken");
        if self.held.is_none() {
            self.ready.extend(source.removed_consumers().into_iter().map(Change::Removed));
            // Read the states before the positions, so that no state is ahead of its position.
            let states = source.new_states()?;
            // Consumers see only committed events, so no position is ahead of the log.
            let mut held = pack(source.progress(Sequence::MAX, usize::MAX), PART_BYTES);
            held.extend(states.into_iter().flat_map(split).map(Change::State));
            self.held = Some(held);
        }
        let page = source.dead_letters(self.next_dead_letter, LETTERS_PAGE_BYTES)?;
        let is_page_empty = page.is_empty();
        for bytes in page {
            let letter = SavedState { consumer: String::new(), next: self.next_dead_letter, bytes };
            self.ready.extend(split(letter).map(Change::DeadLetter));
            self.next_dead_letter += 1;
        }
        // With a limit of one byte, the read returns at most one letter.
        if is_page_empty || source.dead_letters(self.next_dead_letter, 1)?.is_empty() {
            self.ready.extend(self.held.take().into_iter().flatten());
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ready.is_empty() && self.held.is_none()
    }
}

/// An empty state has one part, too.
fn split(SavedState { consumer, next, bytes }: SavedState) -> impl Iterator<Item = Part> {
    let total = bytes.len();
    let bytes = Bytes::from(bytes);
    (0..total.max(1)).step_by(PART_BYTES).map(move |offset| {
        let bytes = bytes.slice(offset..total.min(offset + PART_BYTES));
        Part { consumer: consumer.clone(), next, offset, total, bytes }
    })
}

/// Returns the consumers' progress as changes of about `max_bytes` at most.
fn pack(all: Vec<Progress>, max_bytes: usize) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut packed_bytes = 0;
    // `Progress::split` limits only the outcomes, and only roughly. So leave half as a margin.
    for progress in all.into_iter().flat_map(|it| it.split(max_bytes / 2)) {
        let bytes = MAX_PROGRESS_BYTES + progress.consumer.len() + progress.outcomes.len();
        packed_bytes += bytes;
        if let Some(Change::Progress(packed)) = changes.last_mut()
            && packed_bytes <= max_bytes
        {
            packed.push(progress.into());
        } else {
            changes.push(Change::Progress(vec![progress.into()]));
            packed_bytes = bytes;
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_of_many_consumers_fits_into_messages() {
        let progress =
            |position| Progress { consumer: "risk".into(), from: 0, position, outcomes: vec![0; 400] };
        let count = |change| if let Change::Progress(consumers) = change { consumers.len() } else { 0 };
        let changes = pack((1..=5).map(progress).collect(), 1_000);
        assert_eq!(Vec::from_iter(changes.into_iter().map(count)), [2, 2, 1]);
    }
}
