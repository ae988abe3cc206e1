//! The progress of named consumers.

use disruptor_runtime::Sequence;

use crate::registry::outcome;

/// A named consumer's outcomes for a range of events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The consumer's name.
    pub consumer: String,
    /// The first event of the range.
    pub from: Sequence,
    /// The end of the range, exclusive. The consumer has handled every event below it.
    pub position: Sequence,
    /// The events in the range that the consumer rejected or dead-lettered, followed by its counts, in the
    /// stored format.
    pub outcomes: Vec<u8>,
}

impl Progress {
    /// Splits the progress into consecutive chunks, each with up to about `most` bytes of outcomes.
    #[must_use]
    pub fn split(self, most: usize) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut from = self.from;
        let mut rest = &self.outcomes[..];
        // The outcomes are records in the order of their events. Cut before the first record that begins
        // beyond `most` bytes. `position`, the sequence of that record's event, ends the chunk's range.
        while let Some((offset, position)) = outcome::first_beyond(rest, most) {
            let (outcomes, later) = rest.split_at(offset);
            parts.push(Self { consumer: self.consumer.clone(), from, position, outcomes: outcomes.to_vec() });
            from = position;
            rest = later;
        }
        // The last chunk gets the remaining records, the counts, and the original position.
        parts.push(Self { from, outcomes: rest.to_vec(), ..self });
        parts
    }
}

/// The state that a named consumer has [saved](crate::Consumer::save_snapshot).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// The consumer's name.
    pub consumer: String,
    /// The first event that isn't part of the state.
    pub next: Sequence,
    /// The state.
    pub bytes: Vec<u8>,
}
