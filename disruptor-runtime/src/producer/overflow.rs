//! The rule for events that are offered to a full ring.

/// What happens to an event that is offered while the ring is full.
///
/// Set this rule with the `overflow` setting, or with [`Pipeline::overflow`](crate::Pipeline::overflow).
/// [`Producer::offer`](super::Producer::offer) and [`Producer::offer_batch`](super::Producer::offer_batch)
/// apply the rule, and read it only when the ring is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overflow {
    /// The producer waits, as in [`publish`](super::Producer::publish).
    #[default]
    Block,
    /// The producer gets [`Full`](crate::TryPublishError::Full), as from
    /// [`try_publish`](super::Producer::try_publish).
    Error,
    /// The new event is dropped and counted; the events in the ring stay. Use this for feeds that can't wait.
    DropNewest,
}
