//! The parts of a producer that only its slow path needs.

use crossbeam_utils::CachePadded;

use super::claim::Open;
use super::write::abort;
use super::{Overflow, ProducerTypes};
use crate::publication::Claimant;

/// The fields that publishing doesn't touch while there is room.
pub(super) struct ColdState<Types: ProducerTypes> {
    pub(super) gates: Types::Gates,
    pub(super) wait: Types::Wait,
    pub(super) overflow: Overflow,
    /// With several producers: the claim that its guard has neither published nor aborted yet.
    pub(super) open: Option<Open>,
}

impl<Types: ProducerTypes> ColdState<Types> {
    /// Gives the fields their own cache lines. Otherwise producers that are cloned one after the other would
    /// share cache lines. That would cause false sharing, because a producer writes these fields when it
    /// holds a claim.
    pub(super) fn new(gates: Types::Gates, wait: Types::Wait) -> Box<CachePadded<Self>> {
        Box::new(CachePadded::new(Self { gates, wait, overflow: Overflow::default(), open: None }))
    }
}

/// The producer's state on the slow path. It contains a copy of the claimant, so the address of the producer
/// itself never escapes. A publishing loop can therefore keep the producer's fields in registers. Otherwise
/// the loop would have to store and reload those fields around each store of the cursor.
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
