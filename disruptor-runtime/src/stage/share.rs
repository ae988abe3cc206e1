//! Shards: decides which worker gets an event.

use std::marker::PhantomData;

use super::diagnostics::{EventKey, FieldKey, KeyFunction, SeenByAll};
use super::shard_key::Key;
use super::{Apply, Events, Failed, Verdict};
use crate::Sequence;

/// Decides which of a shard's workers get an event. Each worker has a clone.
///
/// # Safety
/// Only the key named in the shard's declaration may be read, and nothing may be written. If the workers
/// write any part of the event, [`apply`](Self::apply) must never run two handlers on one event at the same
/// time.
pub unsafe trait Share<E>: Clone + Send {
    /// Called once, before the value is cloned for the workers.
    fn prepare(&mut self, _slots: usize, _workers: usize) {}

    /// Returns true if the event is for the worker with `index`.
    ///
    /// # Safety
    /// The event is valid, and nobody writes the parts that the key is made of.
    unsafe fn picks(&self, event: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool;

    /// Lets the worker with `index` handle the events that it has picked.
    ///
    /// # Safety
    /// The same as for [`Apply::apply`], except that other workers may have picked these events too.
    #[inline(always)]
    unsafe fn apply<A: Apply<E>>(
        &self,
        (apply, _index): (&mut A, usize),
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        // SAFETY: an implementation that keeps this method gives an event to several workers only if they
        // read.
        unsafe { apply.apply(events, first, closes, at) }
    }

    /// Called when the worker with `index` has handled its last event.
    fn leave(&self, _index: usize) {}
}

/// The workers get the events round-robin.
#[derive(Clone, Copy)]
pub struct InTurn;

// SAFETY: accesses no memory, and depends on the sequence alone.
unsafe impl<E> Share<E> for InTurn {
    #[inline(always)]
    unsafe fn picks(&self, _: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool {
        sequence as usize % workers == index
    }
}

/// Assigns events to workers that only read, by some of their fields.
pub struct ByFields<P, Kind>(P, PhantomData<fn() -> Kind>);

impl<P: Clone, Kind> Clone for ByFields<P, Kind> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

/// Assigns events to workers by the key that `project` borrows.
///
/// # Safety
/// `project` borrows only the fields that the declaration names as the key. The workers write no part of the
/// event, and what they read of it is `Sync`.
pub unsafe fn by_fields<E, K, Kind, P, Out, Passes>((_, project): (Events<E>, P)) -> Out
where
    P: Fn(*mut E) -> K,
    K: FieldKey<Kind, ByFields<P, Kind>, Out, Passes>,
{
    K::pass(ByFields(project, PhantomData))
}

// SAFETY: reads only the key. Several workers may get one event, but they only read `Sync` data.
unsafe impl<E, Kind, K, P> Share<E> for ByFields<P, Kind>
where
    K: Key<Kind> + Sync,
    P: Fn(*mut E) -> K + Clone + Send,
{
    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool {
        (self.0)(event).worker().includes(sequence, index, workers)
    }
}

/// Assigns events to workers that only read, by a key that a function computes from the whole event.
pub struct ByEvent<F, Kind>(F, PhantomData<fn() -> Kind>);

impl<F: Clone, Kind> Clone for ByEvent<F, Kind> {
    fn clone(&self) -> Self {
        Self(self.0.clone(), PhantomData)
    }
}

/// Assigns events to workers by the value that `key` returns.
///
/// # Safety
/// The workers write no part of the event.
pub unsafe fn by_event<E, K, Kind, F, Moving, Hashing, Sharing, MovingCheck, KeyCheck, SharingCheck>(
    _: Events<E>,
    key: F,
) -> Sharing
where
    F: Fn(&E) -> K + KeyFunction<ByEvent<F, Kind>, Moving, MovingCheck>,
    K: EventKey<Kind, Moving, Hashing, KeyCheck>,
    E: SeenByAll<Hashing, Sharing, SharingCheck>,
{
    E::pass(K::pass(F::pass(ByEvent(key, PhantomData))))
}

// SAFETY: this creates a shared reference to the whole event, which the stage is declared to read. Several
// workers may get one event, but they only read.
unsafe impl<E: Sync, Kind, K: Key<Kind>, F: Fn(&E) -> K + Clone + Send> Share<E> for ByEvent<F, Kind> {
    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool {
        // SAFETY: the event is valid, and nobody writes to it.
        (self.0)(unsafe { &*event }).worker().includes(sequence, index, workers)
    }
}
