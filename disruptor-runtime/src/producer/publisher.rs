//! A trait for code that publishes to any pipeline.

use std::ops::Range;

use super::{Batch, Producer, ProducerTypes};
use crate::Sequence;
use crate::error::{BatchError, Closed};
use crate::memory::Memory;
use crate::replay;
use crate::self_publish::Writing;

/// A producer of any pipeline: declared or built, with one producer or several.
///
/// The type of a declared pipeline's producer may be unnameable. To accept the producer of any pipeline, a
/// function can take `&mut impl Publisher`:
///
/// ```
/// use disruptor_runtime::{Closed, Publisher};
///
/// fn feed(producer: &mut impl Publisher<Event = u64>) -> Result<(), Closed> {
///     for value in 0..10 {
///         producer.publish(|event| *event = value)?;
///     }
///     Ok(())
/// }
/// ```
///
/// Only [`Producer`] implements it, with methods of the same names.
pub trait Publisher: sealed::Sealed {
    /// The type of the events.
    type Event;

    /// The same as [`Producer::publish`].
    ///
    /// # Errors
    /// The same as `Producer::publish`.
    fn publish(&mut self, write: impl FnOnce(&mut Self::Event)) -> Result<Sequence, Closed>;

    /// The same as [`Producer::publish_each`].
    ///
    /// # Errors
    /// The same as `Producer::publish_each`.
    fn publish_each(
        &mut self,
        count: usize,
        write: impl FnMut(&mut Self::Event, usize),
    ) -> Result<(), Closed>;

    /// Like [`publish`](Self::publish), with a `write` that may fail, in which case nothing is published.
    ///
    /// # Errors
    /// The outer error is [`Closed`], as for `publish`. The inner error is the one that `write` returned.
    fn publish_if<X>(
        &mut self,
        write: impl FnOnce(&mut Self::Event) -> Result<(), X>,
    ) -> Result<Result<Sequence, X>, Closed>;

    /// The same as [`Producer::publish_batch`].
    ///
    /// # Errors
    /// The same as `Producer::publish_batch`.
    fn publish_batch(
        &mut self,
        count: usize,
        write: impl FnOnce(Batch<'_, Self::Event>),
    ) -> Result<Range<Sequence>, BatchError>;

    /// The same as [`Producer::publish_batches`].
    ///
    /// # Errors
    /// The same as `Producer::publish_batches`.
    fn publish_batches(
        &mut self,
        count: usize,
        size: usize,
        write: impl FnMut(Batch<'_, Self::Event>, usize),
    ) -> Result<(), BatchError>;

    /// The same as [`Producer::ring_size`].
    fn ring_size(&self) -> usize;

    /// Like [`publish_if`](Self::publish_if), for a replayed event. `write` also receives its sequence.
    /// `unmarkable` makes the error for a shared ring that already has live events.
    #[doc(hidden)]
    fn publish_replayed<X>(
        &mut self,
        write: impl FnOnce(&mut Self::Event, Sequence) -> Result<(), X>,
        unmarkable: impl FnOnce() -> X,
    ) -> Result<Result<Sequence, X>, Closed>;

    /// Whether other processes can share the ring.
    #[doc(hidden)]
    fn is_shared(&self) -> bool;
}

mod sealed {
    pub trait Sealed {}
}

impl<Types: ProducerTypes> sealed::Sealed for Producer<Types> {}

impl<Types: ProducerTypes> Publisher for Producer<Types> {
    type Event = Types::Event;

    #[inline]
    fn publish(&mut self, write: impl FnOnce(&mut Types::Event)) -> Result<Sequence, Closed> {
        Producer::publish(self, write)
    }

    #[inline]
    fn publish_each(
        &mut self,
        count: usize,
        write: impl FnMut(&mut Types::Event, usize),
    ) -> Result<(), Closed> {
        Producer::publish_each(self, count, write)
    }

    #[inline]
    fn publish_if<X>(
        &mut self,
        write: impl FnOnce(&mut Types::Event) -> Result<(), X>,
    ) -> Result<Result<Sequence, X>, Closed> {
        self.publish_numbered(|event, _, _| write(event))
    }

    fn is_shared(&self) -> bool {
        self.memory().cold().segment.is_some()
    }

    #[inline]
    fn publish_replayed<X>(
        &mut self,
        write: impl FnOnce(&mut Types::Event, Sequence) -> Result<(), X>,
        unmarkable: impl FnOnce() -> X,
    ) -> Result<Result<Sequence, X>, Closed> {
        self.publish_numbered(|event, sequence, memory| {
            // Mark only what was written. After an error, a live event may get the sequence.
            write(event, sequence)?;
            if replay::mark(memory, sequence) { Ok(()) } else { Err(unmarkable()) }
        })
    }

    #[inline]
    fn publish_batch(
        &mut self,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, BatchError> {
        Producer::publish_batch(self, count, write)
    }

    #[inline]
    fn publish_batches(
        &mut self,
        count: usize,
        size: usize,
        write: impl FnMut(Batch<'_, Types::Event>, usize),
    ) -> Result<(), BatchError> {
        Producer::publish_batches(self, count, size, write)
    }

    fn ring_size(&self) -> usize {
        Producer::ring_size(self)
    }
}

impl<Types: ProducerTypes> Producer<Types> {
    /// Publishes an event unless `write` fails.
    #[inline]
    fn publish_numbered<X>(
        &mut self,
        write: impl FnOnce(&mut Types::Event, Sequence, &Types::Memory) -> Result<(), X>,
    ) -> Result<Result<Sequence, X>, Closed> {
        let memory: *const Types::Memory = self.memory();
        let mut claim = match self.claim(1) {
            Ok(claim) => claim,
            Err(BatchError::Closed(closed)) => return Err(closed),
            Err(BatchError::TooLarge(_)) => unreachable!("every ring has a slot"),
        };
        let sequence = claim.sequences().start;
        // SAFETY: the claim borrows the producer, which keeps the memory alive.
        let memory = unsafe { &*memory };
        let writing = Writing::begin(memory);
        let written = write(&mut claim[0], sequence, memory);
        drop(writing);
        match written {
            Ok(()) => claim.try_publish().map(|_| Ok(sequence)),
            Err(error) => Ok(Err(error)),
        }
    }
}
