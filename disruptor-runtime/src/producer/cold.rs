//! The parts of a producer that only its slow path needs.

use crossbeam_utils::CachePadded;

use super::write::abort;
use super::{Overflow, ProducerTypes};
use crate::Sequence;
use crate::publication::Claimant;

/// The fields that publishing doesn't touch while there is room.
pub(super) struct ColdState<Types: ProducerTypes> {
    pub(super) gates: Types::Gates,
    pub(super) wait: Types::Wait,
    pub(super) overflow: Overflow,
    /// With several producers: the slots of a `Claim` that hasn't been published or aborted yet.
    pub(super) open: Option<Open>,
}

/// In a pipeline with several producers, a claim that hasn't been published or aborted yet. Also stores the
/// producer's limit from before the claim.
pub(super) struct Open {
    pub(super) first: Sequence,
    pub(super) count: usize,
    pub(super) limit: Sequence,
}

impl<Types: ProducerTypes> ColdState<Types> {
    /// Allocates the state on its own cache lines, to avoid false sharing. A producer writes these fields
    /// whenever it holds a `Claim`, and the states of producers that are cloned in a row would otherwise be
    /// adjacent in memory.
    pub(super) fn new(gates: Types::Gates, wait: Types::Wait) -> Box<CachePadded<Self>> {
        Box::new(CachePadded::new(Self { gates, wait, overflow: Overflow::default(), open: None }))
    }
}

/// The producer's state, as the slow path sees it. The slow path works on a copy of the `Claimant`, and never
/// gets a pointer to the producer itself. The compiler can therefore keep the producer's fields in registers
/// in a publishing loop. Otherwise it would have to store and reload them for every event.
pub(super) struct SlowPath<'a, Types: ProducerTypes> {
    pub(super) memory: &'a Types::Memory,
    pub(super) claimant: &'a mut Claimant,
    pub(super) cold: &'a mut ColdState<Types>,
}

impl<Types: ProducerTypes> SlowPath<'_, Types> {
    /// Aborts the open claim, whose guard was dropped or leaked.
    pub(super) fn settle(&mut self) {
        if Types::MULTI_PRODUCER
            && let Some(Open { first, count, limit }) = self.cold.open.take()
        {
            self.claimant.limit = limit;
            abort(self.memory, first, count);
        }
    }
}
