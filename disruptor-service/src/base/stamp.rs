//! Where and when an entry was logged.

use disruptor_engine::Event;
use disruptor_journal::Sequence;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp {
    pub(crate) sequence: Sequence,
    /// Nanoseconds since 1970.
    pub(crate) time: u64,
}

impl Stamp {
    #[inline(always)]
    pub(crate) fn new(sequence: Sequence, time: u64) -> Self {
        Self { sequence, time }
    }

    #[inline(always)]
    pub(crate) fn of(event: &Event<'_>) -> Self {
        Self::new(event.sequence, event.time_nanos())
    }
}
