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
    /// Splits the progress into consecutive chunks, each with up to about `max_bytes` of outcomes.
    #[must_use]
    pub fn split(self, max_bytes: usize) -> Vec<Self> {
        let mut chunks = Vec::new();
        let mut from = self.from;
        let mut rest = &self.outcomes[..];
        // `rest` has one record for each rejected or dead-lettered event, in order. `find_split` returns the
        // offset and the sequence of the record that begins the next chunk.
        while let Some((offset, next_from)) = outcome::find_split(rest, max_bytes) {
            let (records, later) = rest.split_at(offset);
            let consumer = self.consumer.clone();
            chunks.push(Self { consumer, from, position: next_from, outcomes: records.to_vec() });
            from = next_from;
            rest = later;
        }
        // The last chunk gets the remaining bytes, and ends at `self.position`.
        chunks.push(Self { from, outcomes: rest.to_vec(), ..self });
        chunks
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
