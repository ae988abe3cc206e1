//! The types that a producer works with, under one name.

use crate::barrier::Barrier;
use crate::memory::Memory;
use crate::publication::Publication;
use crate::wait::{Wait, Waiters};

/// The types that a producer works with: its pipeline's types, and its wait strategy.
pub trait ProducerTypes {
    /// The events.
    type Event;
    /// The ring, and the progress of the stages.
    type Memory: Memory<Event = Self::Event>;
    /// The barrier that holds the producer back.
    type Gates: Barrier<Self::Memory>;
    /// How the producer waits for free slots.
    type Wait: Wait;
    /// How the first stages wait for the producer.
    type FirstStages: Waiters;

    /// True if the pipeline may have several producers.
    const MULTI_PRODUCER: bool = <<Self::Memory as Memory>::Head as Publication>::MULTI_PRODUCER;
}

impl<M: Memory, G: Barrier<M>, W: Wait, F: Waiters> ProducerTypes for (M, G, W, F) {
    type Event = M::Event;
    type Memory = M;
    type Gates = G;
    type Wait = W;
    type FirstStages = F;
}

/// The same types with another wait strategy.
pub(crate) type WithWait<Types, W> = (
    <Types as ProducerTypes>::Memory,
    <Types as ProducerTypes>::Gates,
    W,
    <Types as ProducerTypes>::FirstStages,
);
