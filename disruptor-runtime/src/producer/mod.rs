//! Publishing: claims a slot, writes the event in place, and makes it visible.
//!
//! This file has [`Producer`] and its basic methods. Each of the other files imports only from those before
//! it in this table.
//!
//! | files | contents |
//! |---|---|
//! | `types`, `shared`, `overflow`, `batch` | the types that a producer holds or hands out |
//! | `prefetch`, `write` | writing claimed slots, and making them visible |
//! | `cold`, `wait_for_space`, `give_way` | the slow path, which gets room for a claim |
//! | `timed`, `offer`, `claim`, `translate`, `each`, `batches` | the other ways to publish |
//! | `future`, `without_async` | publishing from async tasks |
//! | `query`, `publisher` | the state of the ring, and one trait for all producers |

mod batch;
mod batches;
mod claim;
mod cold;
mod each;
#[cfg(feature = "async")]
mod future;
mod give_way;
mod offer;
mod overflow;
mod prefetch;
mod publisher;
mod query;
mod shared;
mod timed;
mod translate;
mod types;
mod wait_for_space;
#[cfg(not(feature = "async"))]
mod without_async;
mod write;

use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::Range;

use crossbeam_utils::CachePadded;

pub use batch::Batch;
pub use claim::{Claim, Claims};
#[cfg(feature = "async")]
pub use future::{Publishing, PublishingBatch};
pub use offer::Offered;
pub use overflow::Overflow;
pub use publisher::Publisher;
pub use translate::{Translate, TranslateEach};
pub use types::ProducerTypes;
use types::WithWait;

use cold::{ColdState, SlowPath};
use shared::Shared;
use wait_for_space::granted;

use crate::Sequence;
use crate::error::{BatchError, Closed, TryBatchError, TryPublishError};
use crate::lap::Lap;
use crate::memory::end;
use crate::memory::{AnyMemory, Memory};
use crate::monitor::Monitor;
use crate::publication::{Claimant, Cloneable, Publication, Single};
use crate::sync::Arc;
use crate::wait::Wait;

/// Publishes events to a pipeline. Dropping the producer ends the pipeline after every published event has
/// been handled.
///
/// In a pipeline with `producers: multi` the producer is `Clone`, and the stream ends when the last clone is
/// dropped.
///
/// [`ProducerTypes`] names the types of its pipeline.
pub struct Producer<Types: ProducerTypes> {
    /// The destructor moves this field and `cold` out by value, so that no pointer to the producer escapes:
    /// see [`SlowPath`].
    memory: ManuallyDrop<Shared<Types::Memory>>,
    claimant: Claimant,
    cold: ManuallyDrop<Box<CachePadded<ColdState<Types>>>>,
}

impl<Types: ProducerTypes> Producer<Types> {
    /// Creates a producer for this memory.
    ///
    /// # Safety
    /// Once `gates` has passed a sequence, no stage may access that sequence's slot any more. Unless the head
    /// supports several producers, no other producer may exist.
    pub(crate) unsafe fn new(memory: Arc<Types::Memory>, gates: Types::Gates, wait: Types::Wait) -> Self {
        let mut claimant = join(&*memory);
        claimant.lap = Lap::new(memory.slot(claimant.next as usize), claimant.next);
        // SAFETY: the caller guarantees the requirements of `over`, and the claimant is new, so no other
        // producer uses it.
        unsafe { Self::over(Shared::new(memory), claimant, gates, wait) }
    }

    /// Creates a producer from a claimant that is already registered with the ring.
    ///
    /// # Safety
    /// As for [`new`](Self::new); and no other producer uses this claimant.
    unsafe fn over(
        memory: Shared<Types::Memory>,
        claimant: Claimant,
        gates: Types::Gates,
        wait: Types::Wait,
    ) -> Self {
        Self {
            memory: ManuallyDrop::new(memory),
            claimant,
            cold: ManuallyDrop::new(ColdState::new(gates, wait)),
        }
    }

    /// Sets the rule for events that are offered to a full ring.
    pub(crate) fn with_overflow(mut self, overflow: Overflow) -> Self {
        self.cold.overflow = overflow;
        self
    }

    pub(crate) fn memory(&self) -> &Types::Memory {
        &self.memory
    }

    /// Runs `act` on the slow path, with a copy of the claimant.
    #[inline(always)]
    fn on_slow_path<R>(&mut self, act: impl FnOnce(&mut SlowPath<'_, Types>) -> R) -> R {
        let mut claimant = self.claimant;
        // If `act` panics, for example in a custom wait strategy, its changes to the copy are lost. That is
        // harmless: the producer just keeps its older, lower limit. The limit and the lap can't get out of
        // step, because nothing can panic after `grant` has set them (`wait_for_space.rs`).
        let result =
            act(&mut SlowPath { memory: &self.memory, claimant: &mut claimant, cold: &mut self.cold });
        self.claimant = claimant;
        result
    }

    /// Replaces the wait strategy with one that is derived from it.
    pub(crate) fn with_wait<X: Wait>(
        self,
        wait: impl FnOnce(Types::Wait) -> X,
    ) -> Producer<WithWait<Types, X>> {
        let mut this = ManuallyDrop::new(self);
        this.on_slow_path(|slow| slow.settle());
        // SAFETY: each field is moved out once. `this` isn't dropped, so the claimant stays registered with
        // the ring.
        let (memory, cold) =
            unsafe { (ManuallyDrop::take(&mut this.memory), ManuallyDrop::take(&mut this.cold)) };
        let ColdState { gates, wait: old, overflow, open: _ } = CachePadded::into_inner(*cold);
        // SAFETY: the caller of `new` guaranteed the same requirements for the old producer, which this one
        // replaces.
        let mut producer = unsafe { Producer::over(memory, this.claimant, gates, wait(old)) };
        producer.cold.overflow = overflow;
        producer
    }

    /// Claims the next slot, lets `write` fill it in place, and publishes it. While the ring is full, this
    /// method waits, using the pipeline's `producer_wait`.
    ///
    /// The slot that `write` gets still holds the contents of its previous event, or the initial value.
    ///
    /// A handler may publish to its own pipeline. But if the ring is full because of the handler's own stage,
    /// waiting would deadlock. The pipeline then fails with [`OwnRing`](crate::OwnRing) as the cause, and
    /// this method returns [`Closed`]. The pipeline also fails if the publishing thread drives the
    /// [`Poller`](crate::Poller) that keeps the ring full, and no other thread polls it for five seconds. In
    /// both cases, [`try_publish`](Self::try_publish) returns [`Full`](TryPublishError::Full) instead, and
    /// the pipeline doesn't fail.
    ///
    /// Don't publish through a clone of the producer from within `write`. If that call finds the ring full
    /// behind the event that is being written, it returns [`Closed`], and the pipeline fails with
    /// [`NestedPublish`](crate::NestedPublish).
    ///
    /// # Errors
    /// [`Closed`] once the pipeline accepts no more events, because a stage failed or the pipeline was shut
    /// down; `write` isn't called. A single producer also gets `Closed` if a drain ends a stage during the
    /// call. `write` has then run, and only a stage that runs beside the ended one may get the event.
    ///
    /// After `Ok`, only a failure or a halt can keep the event from a stage. A drain handles it.
    ///
    /// # Panics
    /// Only if `write` panics: the event isn't published, no stage ever sees it, and the producer stays
    /// usable.
    #[inline]
    pub fn publish(&mut self, write: impl FnOnce(&mut Types::Event)) -> Result<Sequence, Closed> {
        let (claim, lap) = granted!(with lap self.claim(1), |slow, pending| slow.wait_for_room(pending, 1));
        // SAFETY: the claim was just granted, in this lap.
        unsafe { self.write_in_lap(claim, lap, write) }
    }

    /// Like [`publish`](Self::publish), but returns [`Full`](TryPublishError::Full) instead of waiting.
    ///
    /// # Errors
    /// [`TryPublishError::Full`] or [`TryPublishError::Closed`].
    /// `write` isn't called, unless the close comes during the call.
    ///
    /// # Panics
    /// The same as `publish`.
    #[inline]
    pub fn try_publish(
        &mut self,
        write: impl FnOnce(&mut Types::Event),
    ) -> Result<Sequence, TryPublishError> {
        let (claim, lap) = granted!(with lap self.try_claim(1), |slow, refused| slow.retry_claim(refused, 1));
        // SAFETY: the claim was just granted, in this lap.
        Ok(unsafe { self.write_in_lap(claim, lap, write) }?)
    }

    /// Claims `count` slots together, lets `write` fill them, and publishes them at once. Returns their
    /// sequences.
    ///
    /// Events that `write` leaves untouched are published unchanged. A `count` of 0 publishes nothing and
    /// returns an empty range.
    ///
    /// # Errors
    /// [`BatchError::TooLarge`] if `count` exceeds the size of the ring, [`BatchError::Closed`] once the
    /// pipeline accepts no more events.
    /// `write` isn't called, unless the close comes during the call.
    ///
    /// # Panics
    /// Only if `write` panics, in which case none of the batch is published.
    #[inline]
    pub fn publish_batch(
        &mut self,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, BatchError> {
        self.check_size(count)?;
        if count == 0 {
            return Ok(self.write_empty(write)?);
        }
        let claim = granted!(self.claim(count), |slow, pending| slow.wait_for_room(pending, count));
        // SAFETY: the claim was just granted.
        Ok(unsafe { self.write_batch(claim, count, write) }?)
    }

    /// Like [`publish_batch`](Self::publish_batch), but returns [`Full`](TryBatchError::Full) instead of
    /// waiting.
    ///
    /// # Errors
    /// [`TryBatchError`].
    /// `write` isn't called, unless the close comes during the call.
    ///
    /// # Panics
    /// The same as `publish_batch`.
    #[inline]
    pub fn try_publish_batch(
        &mut self,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, TryBatchError> {
        self.check_size(count)?;
        if count == 0 {
            return Ok(self.write_empty(write)?);
        }
        let claim = granted!(self.try_claim(count), |slow, refused| slow.retry_claim(refused, count));
        // SAFETY: the claim was just granted.
        Ok(unsafe { self.write_batch(claim, count, write) }?)
    }

    /// Returns a handle that monitors the pipeline and can stop it from another thread. This also works for a
    /// pipeline that was started with [`run`](crate::Pipeline::run).
    #[must_use]
    pub fn monitor(&self) -> Monitor
    where
        Types::Memory: 'static,
    {
        Monitor::new(self.memory.arc())
    }

    /// The number of slots in the ring.
    #[must_use]
    pub fn ring_size(&self) -> usize {
        self.memory.ring()
    }
}

/// Producers of pipelines that are declared with `producers: multi;`.
pub trait ProducersMulti {}

impl<Types: ProducerTypes<Memory: Memory<Head: Cloneable>>> ProducersMulti for Producer<Types> {}

impl<Types: ProducerTypes<Memory: Memory<Head = Single>>> Producer<Types> {
    /// A call to this method never compiles. The method exists so that the compiler prints [`Cloneable`]'s
    /// error message, which is more helpful than the error for a missing `Clone`.
    // It takes `&mut self`, so that `.clone()` on a `&Producer` doesn't resolve to this method, and still
    // copies the reference.
    #[doc(hidden)]
    #[allow(clippy::should_implement_trait, reason = "the trait is implemented, too")]
    pub fn clone(&mut self) -> Self
    where
        Self: ProducersMulti,
        Types::Wait: Clone,
    {
        Clone::clone(self)
    }
}

impl<Types: ProducerTypes> Clone for Producer<Types>
where
    Self: ProducersMulti,
    Types::Wait: Clone,
{
    fn clone(&self) -> Self {
        // Clone the gates and the wait strategy before `join` registers the new producer. If a clone panicked
        // afterwards, the producer would stay registered forever.
        let mut cold = ColdState::new(self.cold.gates.clone(), self.cold.wait.clone());
        cold.overflow = self.cold.overflow;
        let mut claimant = join(&**self.memory);
        if self.memory.cold().control.turns.slots() > 0 {
            claimant.divert();
        }
        Self {
            memory: ManuallyDrop::new(Shared::new(self.memory.arc())),
            claimant,
            cold: ManuallyDrop::new(cold),
        }
    }
}

impl<Types: ProducerTypes> Drop for Producer<Types> {
    // Always inlined, so that the address of the producer doesn't escape; see `SlowPath`.
    #[inline(always)]
    fn drop(&mut self) {
        // SAFETY: each field is moved out once, and not used again.
        let (memory, cold) =
            unsafe { (ManuallyDrop::take(&mut self.memory), ManuallyDrop::take(&mut self.cold)) };
        leave::<Types>(memory, self.claimant, cold);
    }
}

/// Registers a producer.
fn join<M: Memory>(memory: &M) -> Claimant {
    let mut claimant = memory.head().join();
    if memory.cold().control.samples.get().is_some() {
        // Only the slow path takes samples.
        claimant.limit = 0;
        memory.head().refuse_next_claim();
    }
    claimant
}

/// Unregisters the claimant of a dropped producer.
#[cold]
#[inline(never)]
fn leave<Types: ProducerTypes>(
    memory: Shared<Types::Memory>,
    mut claimant: Claimant,
    mut cold: Box<CachePadded<ColdState<Types>>>,
) {
    SlowPath::<Types> { memory: &*memory, claimant: &mut claimant, cold: &mut cold }.settle();
    memory.head().leave(&claimant);
    memory.published().notify();
    end::check(&*memory);
}

impl<Types: ProducerTypes> fmt::Debug for Producer<Types> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Producer").field("ring", &self.memory.ring()).finish_non_exhaustive()
    }
}
