//! Shards: decides which worker gets an event.

use std::hash::{Hash, Hasher};

use super::apply::{Bound, inside};
use super::diagnostics::{EventKey, HashedKey, KeyFunction, PlainKey, SeenByAll};
use super::shard_key::ShardKey;
use super::{Apply, Events};
use crate::Sequence;
use crate::panics::drop_quietly;

/// Decides which of a shard's workers gets an event.
///
/// # Safety
/// [`worker`](Self::worker) must not write to the event, and may read only the key named in the shard's
/// declaration. If the workers write any part of the event, `worker` must return the same result in every
/// worker.
pub unsafe trait Share<E>: Clone + Send {
    /// Returns the index of this event's worker, which is below `workers`.
    ///
    /// # Safety
    /// The event is valid, and nobody writes the parts that the key is made of.
    unsafe fn worker(&self, event: *mut E, sequence: Sequence, workers: usize) -> usize;
}

/// The workers get the events round-robin.
#[derive(Clone, Copy)]
pub struct InTurn;

// SAFETY: accesses no memory, and depends on the sequence alone.
unsafe impl<E> Share<E> for InTurn {
    #[inline(always)]
    unsafe fn worker(&self, _: *mut E, sequence: Sequence, workers: usize) -> usize {
        sequence as usize % workers
    }
}

/// Assigns events to workers by the value of a field.
#[derive(Clone, Copy)]
pub struct ByValue<P>(P);

/// Assigns events to workers by the field that `project` picks.
///
/// # Safety
/// `project` returns a pointer to the field that the declaration names as the key, and accesses no memory.
pub unsafe fn by_value<E, K, P, Out, Passes>(_: Events<E>, project: P) -> Out
where
    P: Fn(*mut E) -> (*const K,) + Clone + Send,
    K: PlainKey<ByValue<P>, Out, Passes>,
{
    K::pass(ByValue(project))
}

// SAFETY: reads only the key, and the bits of a plain value are the same for all readers.
unsafe impl<E, K: ShardKey, P: Fn(*mut E) -> (*const K,) + Clone + Send> Share<E> for ByValue<P> {
    #[inline(always)]
    unsafe fn worker(&self, event: *mut E, _: Sequence, workers: usize) -> usize {
        // SAFETY: the event is valid, and nobody writes its key.
        spread(unsafe { *(self.0)(event).0 }.bits(), workers)
    }
}

/// Assigns events to workers by the hash of a field.
#[derive(Clone, Copy)]
pub struct ByHash<P>(P);

/// Assigns events to workers by the hash of the field that `project` picks.
///
/// # Safety
/// The same as for [`by_value`]. Also, the workers write no part of the event, and what they read of it is
/// `Sync`.
pub unsafe fn by_hash<Event, Key, Project, Out, Passes>(_: Events<Event>, project: Project) -> Out
where
    Project: Fn(*mut Event) -> (*const Key,) + Clone + Send,
    Key: HashedKey<ByHash<Project>, Out, Passes>,
{
    Key::pass(ByHash(project))
}

// SAFETY: this passes only the key to the key's `Hash` implementation. If the hash is inconsistent, two
// workers may get the same event. That is harmless, because the workers only read `Sync` data.
unsafe impl<E, K: Hash + Sync, P: Fn(*mut E) -> (*const K,) + Clone + Send> Share<E> for ByHash<P> {
    #[inline(always)]
    unsafe fn worker(&self, event: *mut E, _: Sequence, workers: usize) -> usize {
        // SAFETY: the event is valid, and nobody writes its key.
        spread(hash(unsafe { &*(self.0)(event).0 }), workers)
    }
}

/// Assigns events to workers by a key that a function computes from the whole event.
#[derive(Clone, Copy)]
pub struct ByEvent<F>(F);

/// Assigns events to workers by the hash of the value that `key` returns.
///
/// # Safety
/// The workers write no part of the event.
pub unsafe fn by_event<Event, Key, Function, Moving, Keyed, Sharing, MovingCheck, KeyCheck, SharingCheck>(
    _: Events<Event>,
    key: Function,
) -> Sharing
where
    Function: Fn(&Event) -> Key + KeyFunction<ByEvent<Function>, Moving, MovingCheck>,
    Key: EventKey<Moving, Keyed, KeyCheck>,
    Event: SeenByAll<Keyed, Sharing, SharingCheck>,
{
    Event::pass(Key::pass(Function::pass(ByEvent(key))))
}

// SAFETY: this creates a shared reference to the whole event, which the stage is declared to read. If the key
// function is inconsistent, two workers may get the same event. That is harmless, because the workers only
// read.
unsafe impl<E: Sync, K: Hash, F: Fn(&E) -> K + Clone + Send> Share<E> for ByEvent<F> {
    #[inline(always)]
    unsafe fn worker(&self, event: *mut E, _: Sequence, workers: usize) -> usize {
        // SAFETY: the event is valid, and nobody writes to it.
        spread(hash(&(self.0)(unsafe { &*event })), workers)
    }
}

/// Spreads keys evenly over the workers, even if the keys are consecutive. This is Fibonacci hashing (Knuth,
/// The Art of Computer Programming, 6.4): it multiplies the key by 2⁶⁴ divided by the golden ratio, and
/// scales the upper bits of the product to the number of workers.
#[inline(always)]
pub(crate) fn spread(key: u64, workers: usize) -> usize {
    let mixed = key.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (((mixed >> 32) * workers as u64) >> 32) as usize
}

pub(crate) fn hash(key: &impl Hash) -> u64 {
    let mut fold = Fold(0);
    key.hash(&mut fold);
    fold.finish()
}

/// Folds a key's words into one value, and leaves the mixing to `spread`. The result is the same in every
/// run, so that a replay assigns events to the same workers.
struct Fold(u64);

impl Hasher for Fold {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    #[inline(always)]
    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0xD6E8_FEB8_6659_FD93);
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// One worker of a shard.
pub(super) struct Worker<A, S, const WORKERS: usize> {
    apply: A,
    share: S,
    index: usize,
}

impl<A, S, const WORKERS: usize> Worker<A, S, WORKERS> {
    pub(super) fn new(apply: A, share: S, index: usize) -> Self {
        Self { apply, share, index }
    }
}

impl<A: Bound, S, const WORKERS: usize> Bound for Worker<A, S, WORKERS> {
    type HandlerSlot = A::HandlerSlot;

    #[inline(always)]
    fn handler_slot(&mut self) -> &mut A::HandlerSlot {
        self.apply.handler_slot()
    }

    fn into_handler_slot(self) -> A::HandlerSlot {
        drop_quietly(self.share);
        self.apply.into_handler_slot()
    }
}

// SAFETY: `apply` and `share` uphold their own contracts. If the workers write, each event is assigned to
// exactly one worker.
unsafe impl<E, A: Apply<E>, S: Share<E>, const WORKERS: usize> Apply<E> for Worker<A, S, WORKERS> {
    const ATOMIC_BATCHES: bool = A::ATOMIC_BATCHES;
    const FILTERS: bool = true;

    fn start(&mut self) {
        self.apply.start();
    }

    #[inline(always)]
    unsafe fn picks(&self, event: *mut E, sequence: Sequence) -> bool {
        // SAFETY: the caller upholds the same contract.
        unsafe { self.share.worker(event, sequence, WORKERS) == self.index }
    }

    inside!(E);

    fn stop(&mut self) {
        self.apply.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(keys: impl Iterator<Item = u64>, workers: usize) -> Vec<usize> {
        let mut shares = vec![0; workers];
        keys.for_each(|key| shares[spread(key, workers)] += 1);
        shares
    }

    #[test]
    #[cfg_attr(miri, ignore = "arithmetic, and much of it")]
    fn spread_is_even_for_keys_that_count_up_and_keys_far_apart() {
        for step in [1, 2, 8, 1000, 1 << 32, 1 << 48] {
            for workers in 1..=9 {
                let each = 9000 / workers;
                let shares = shares((0..9000).map(|key| key * step), workers);
                assert!(
                    shares.iter().all(|share| *share > each / 2 && *share < each * 2),
                    "step {step}: {shares:?}"
                );
            }
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "arithmetic, and much of it")]
    fn hashes_of_different_strings_differ() {
        let hashes: std::collections::HashSet<u64> =
            (0..9000).map(|key| hash(&format!("key {key}"))).collect();
        assert_eq!(hashes.len(), 9000);
        let shares = shares((0..9000).map(|key| hash(&format!("key {key}"))), 4);
        assert!(shares.iter().all(|share| *share > 1500), "{shares:?}");
    }
}
