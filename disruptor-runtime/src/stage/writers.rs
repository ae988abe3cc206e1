//! Shards whose workers write. Two of them must never have one event at the same time, whatever the key is.
//!
//! | key | what keeps them apart |
//! |---|---|
//! | a [`PlainKey`] | all compute the same worker |
//! | a [`Worker`] | the same, and for [`Worker::All`] they take turns |
//! | any other that is `Hash` | each claims the event, because the user's `Hash` may be inconsistent |
//!
//! A key is in several rows, so method resolution picks the first one, as in `choose`.

use std::hash::Hash;
use std::marker::PhantomData;
use std::ops::Deref;

use super::diagnostics::FieldKey;
use super::shard_key::{Hashed, PlainKey, Worker, spread};
use super::{Apply, Events, Failed, Share, Verdict};
use crate::Sequence;
use crate::sync::{Arc, AtomicU64, Condvar, Mutex, Ordering, PoisonError, lock};

/// The first step: the key is plain.
pub struct IfPlain<E, K, P>(IfChosen<E, K, P>);
/// The second step: the key is a [`Worker`].
pub struct IfChosen<E, K, P>(IfHashed<E, K, P>);
/// The last step: the key is `Hash`, or else the compiler reports the error here.
pub struct IfHashed<E, K, P>(P, PhantomData<fn(*mut E) -> K>);

/// Wraps the function that borrows the key. A call of `disruptor_share` must follow.
///
/// # Safety
/// `project` borrows only the fields that the declaration names as the key, and nobody writes those.
pub unsafe fn for_writers<E, K, P: Fn(*mut E) -> K>((_, project): (Events<E>, P)) -> IfPlain<E, K, P> {
    IfPlain(IfChosen(IfHashed(project, PhantomData)))
}

impl<E, K, P> Deref for IfPlain<E, K, P> {
    type Target = IfChosen<E, K, P>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<E, K, P> Deref for IfChosen<E, K, P> {
    type Target = IfHashed<E, K, P>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<E, K: PlainKey, P: Copy> IfPlain<E, K, P> {
    /// Assigns events to workers by a plain key.
    pub fn disruptor_share(&self) -> ByValue<P> {
        ByValue(self.0.0.0)
    }
}

impl<E, P: Copy> IfChosen<E, &Worker, P> {
    /// Assigns events to the workers that they name.
    pub fn disruptor_share(&self) -> ByChoice<P> {
        ByChoice { project: self.0.0, turns: Arc::default() }
    }
}

impl<E, K, P: Copy> IfHashed<E, K, P> {
    /// Assigns events to workers by the hash of their keys.
    pub fn disruptor_share<Out, Passes>(&self) -> Out
    where
        K: FieldKey<Hashed, ByClaim<P>, Out, Passes>,
    {
        K::pass(ByClaim { project: self.0, claims: Arc::default() })
    }
}

/// Assigns events to workers by a plain key.
#[derive(Clone)]
pub struct ByValue<P>(P);

// SAFETY: reads only the key, whose bits are the same for all workers.
unsafe impl<E, K: PlainKey, P: Fn(*mut E) -> K + Clone + Send> Share<E> for ByValue<P> {
    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, _: Sequence, index: usize, workers: usize) -> bool {
        spread((self.0)(event).bits(), workers) == index
    }
}

/// Assigns events to workers by a hash that the user's code computes.
#[derive(Clone)]
pub struct ByClaim<P> {
    project: P,
    /// For each slot: the lap in the upper half, and the worker that has claimed its event in the lower.
    claims: Arc<[AtomicU64]>,
}

// SAFETY: reads only the key. A worker that finds another's claim for the same lap panics before it handles
// the event, and never runs again. A slot's next lap begins only when all workers have passed its event.
unsafe impl<E, K: Hash + Sync, P: Fn(*mut E) -> K + Clone + Send> Share<E> for ByClaim<P> {
    fn prepare(&mut self, slots: usize, _: usize) {
        self.claims = (0..slots).map(|_| AtomicU64::new(UNCLAIMED)).collect();
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool {
        Worker::of(&(self.project)(event)).includes(sequence, index, workers)
    }

    #[inline(always)]
    unsafe fn apply<A: Apply<E>>(
        &self,
        (apply, index): (&mut A, usize),
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        *at = first;
        let (slots, start) = (self.claims.len(), first as usize);
        // The events are adjacent in the ring, so they have one lap.
        let claim = (start as u64 >> slots.trailing_zeros()) << 32 | index as u64;
        for slot in &self.claims[start & (slots - 1)..][..events.len()] {
            // Relaxed: of two swaps, one sees the other. The ring's barriers order the laps.
            let old = slot.swap(claim, Ordering::Relaxed);
            assert!(
                old == claim || old == UNCLAIMED || old >> 32 != claim >> 32,
                "the shard's key has given two workers different hashes: its `Hash` must depend on its \
                 value alone"
            );
        }
        // SAFETY: no other worker handles these events; the caller guarantees the rest.
        unsafe { apply.apply(events, first, closes, at) }
    }
}

const UNCLAIMED: u64 = u64::MAX;

/// Assigns events to the workers that they name.
#[derive(Clone)]
pub struct ByChoice<P> {
    project: P,
    turns: Arc<Turns>,
}

/// Passes the events that are for all workers from each worker to the next.
#[derive(Default)]
struct Turns {
    /// For each worker: it has had all such events below this sequence. A worker holds the lock while it
    /// handles one, because a retry may bring it back to an event that it has passed on.
    passed: Mutex<Vec<Sequence>>,
    changed: Condvar,
}

impl Turns {
    fn take<T>(&self, index: usize, sequence: Sequence, handle: impl FnOnce() -> T) -> T {
        let mut passed = lock(&self.passed);
        while index > 0 && passed[index - 1] <= sequence {
            passed = self.changed.wait(passed).unwrap_or_else(PoisonError::into_inner);
        }
        let handled = handle();
        passed[index] = passed[index].max(sequence + 1);
        self.changed.notify_all();
        handled
    }
}

// SAFETY: reads only the key, which is the same for all workers. They handle an event that is for all of them
// only while they hold the lock.
unsafe impl<'a, E, P: Fn(*mut E) -> &'a Worker + Clone + Send> Share<E> for ByChoice<P> {
    fn prepare(&mut self, _: usize, workers: usize) {
        *lock(&self.turns.passed) = vec![0; workers];
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence, index: usize, workers: usize) -> bool {
        (self.project)(event).includes(sequence, index, workers)
    }

    #[inline(always)]
    unsafe fn apply<A: Apply<E>>(
        &self,
        (apply, index): (&mut A, usize),
        events: *mut [E],
        first: Sequence,
        closes: bool,
        at: &mut Sequence,
    ) -> Result<Verdict, Failed> {
        // Workers that write have no slices, so a call for each event changes nothing for the handler.
        for offset in 0..events.len() {
            let (event, sequence) = (events.cast::<E>().wrapping_add(offset), first + offset as i64);
            let (one, closes) =
                (std::ptr::slice_from_raw_parts_mut(event, 1), closes && offset + 1 == events.len());
            // SAFETY: the event is for this worker alone, or it holds the lock; the caller guarantees the
            // rest.
            let mut handle = || unsafe { apply.apply(one, sequence, closes, at) };
            let verdict = match (self.project)(event) {
                Worker::All => self.turns.take(index, sequence, handle)?,
                _ => handle()?,
            };
            if verdict != Verdict::default() {
                return Ok(verdict);
            }
        }
        Ok(Verdict::default())
    }

    fn leave(&self, index: usize) {
        lock(&self.turns.passed)[index] = Sequence::MAX;
        self.turns.changed.notify_all();
    }
}
