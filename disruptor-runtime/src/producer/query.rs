//! A producer's methods for querying the state of the ring.

use super::{Producer, ProducerTypes};
use crate::Sequence;
use crate::barrier::Barrier;
use crate::memory::{AnyMemory, Memory};
use crate::notes;
use crate::progress;
use crate::publication::Publication;

/// These methods return snapshots: stages and other producers may have moved on by the time you read them.
impl<Types: ProducerTypes> Producer<Types> {
    /// The next sequence to publish, which equals the number of events published so far. With several
    /// producers, claimed events count as published.
    #[must_use]
    pub fn published(&self) -> Sequence {
        self.memory.head().claimed()
    }

    /// The number of events that are published (or, with several producers, claimed) and not yet handled by
    /// every stage.
    #[must_use]
    pub fn backlog(&self) -> usize {
        // Read the stages first, so that the difference is never negative.
        let handled = self.handled();
        usize::try_from(self.published() - handled).unwrap_or(0)
    }

    /// The number of free slots. A single producer can rely on this number, because it can't decrease until
    /// that producer publishes.
    #[must_use]
    pub fn free_slots(&self) -> usize {
        self.memory.ring().saturating_sub(self.backlog())
    }

    /// True if at least `count` slots are free; see [`free_slots`](Self::free_slots).
    #[must_use]
    pub fn has_room(&self, count: usize) -> bool {
        count <= self.free_slots()
    }

    /// The number of events that this pipeline's producers have offered and dropped because the ring was
    /// full.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        notes::dropped(self.memory())
    }

    /// Every stage has handled all events before this sequence.
    fn handled(&self) -> Sequence {
        // A barrier reloads the stages' progress words only if its cached value isn't beyond the requested
        // position. Poll at the last claimed sequence to force that reload.
        let all = self.memory.head().claimed();
        progress::count(self.cold.gates.clone().poll(&**self.memory, all, self.memory.ring()))
    }
}
