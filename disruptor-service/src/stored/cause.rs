//! Names one of the outputs, or one of the follow-up calls, that an entry has caused.

use disruptor_journal::Sequence;
use serde::{Deserialize, Serialize};

/// Every replay of the log produces the same causes in the same order. So an output or a follow-up call is a
/// repeat unless its cause comes after the last stored one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(Sequence, u32)", into = "(Sequence, u32)")]
pub(crate) struct Cause {
    /// The entry.
    pub(crate) sequence: Sequence,
    /// The index among what that entry has caused.
    pub(crate) index: u32,
}

impl Cause {
    #[inline]
    pub(crate) fn first_of(sequence: Sequence) -> Self {
        Self { sequence, index: 0 }
    }

    /// Reads `SEQUENCE/INDEX`, with which an event's `causation` ends.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (sequence, index) = text.split_once('/')?;
        Some(Self { sequence: sequence.parse().ok()?, index: index.parse().ok()? })
    }
}

impl From<(Sequence, u32)> for Cause {
    fn from((sequence, index): (Sequence, u32)) -> Self {
        Self { sequence, index }
    }
}

impl From<Cause> for (Sequence, u32) {
    fn from(cause: Cause) -> Self {
        (cause.sequence, cause.index)
    }
}
