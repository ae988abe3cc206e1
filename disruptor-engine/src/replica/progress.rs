//! How far named consumers are.

use disruptor_runtime::Sequence;

/// What a named consumer has done with the events of a part of the stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The consumer's name.
    pub consumer: String,
    /// The first event of the part.
    pub from: Sequence,
    /// The sequence after the last one. The consumer has handled every event below it.
    pub position: Sequence,
    /// The events of the part that it rejected or gave up on, as the stream stores them.
    pub outcomes: Vec<u8>,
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
