//! How far named consumers are.

use disruptor_runtime::Sequence;

use crate::registry::outcome;

/// What a named consumer has done with the events of a part of the stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The consumer's name.
    pub consumer: String,
    /// The first event of the part.
    pub from: Sequence,
    /// The sequence after the last one. The consumer has handled every event below it.
    pub position: Sequence,
    /// The events of the part that it rejected or gave up on, as the stream stores them, and its counts.
    pub outcomes: Vec<u8>,
}

impl Progress {
    /// Returns the same progress in consecutive parts, each with about `most` bytes of outcomes at most.
    #[must_use]
    pub fn split(self, most: usize) -> Vec<Self> {
        let (mut parts, mut from, mut rest) = (Vec::new(), self.from, &self.outcomes[..]);
        while let Some((bytes, position)) = outcome::first_beyond(rest, most) {
            let (outcomes, later) = rest.split_at(bytes);
            parts.push(Self { consumer: self.consumer.clone(), from, position, outcomes: outcomes.to_vec() });
            (from, rest) = (position, later);
        }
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
