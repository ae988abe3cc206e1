//! The end of a pipeline. This module detects when no stage will handle events any more, and then drops the
//! events in the ring.
//!
//! An event may own something that a thread is waiting on, such as the sending half of a reply channel. That
//! thread may also own the producer, which keeps the ring alive. The events are therefore dropped when the
//! last stage has ended, not when the ring is freed. Slots that a producer may still be writing at that
//! moment are skipped. The events in those slots are dropped when they are published.
//!
//! A slot whose event was dropped is marked as empty in [`End`]. No producer can claim the slot, because the
//! stream is closed. No stage reads it, because all stages have ended. The ring's destructor skips it.

use std::mem::needs_drop;
use std::ops::Range;
use std::ptr;

use super::{AnyMemory, Memory};
use crate::Sequence;
use crate::asymmetric::{STORE_VISIBILITY_DELAY, seen_in_time};
use crate::control::End;
use crate::panics::quietly;
use crate::publication::Publication;
use crate::sync::{Ordering, UnsafeCell, fence, lock, thread};

/// Call this when a stage, worker or poller has ended and touches no event any more.
pub(crate) fn leave<M: Memory>(memory: &M) {
    lock(&memory.cold().control.end.progress).users -= 1;
    check(memory);
}

/// Ends the pipeline if it has no stages left and accepts no more events. Call this whenever either condition
/// becomes true.
pub(crate) fn check<M: Memory>(memory: &M) {
    if memory.takes_events() {
        // The pipeline is still open. This function is called again by the thread that closes the pipeline.
        return;
    }
    let control = &memory.cold().control;
    let mut progress = lock(&control.end.progress);
    if progress.users > 0 {
        return;
    }
    progress.ended = true;
    progress.dropping += 1;
    drop(progress);
    // The SeqCst fence pairs with `seen_in_time` after a publication: either the producer sees the close, or
    // this thread sees the publication. Only models have that fence, so this thread also waits.
    if needs_drop::<M::Event>() {
        // Reject further claims now. The thread that closes the pipeline sets the state first, and may not
        // have closed the producers' side yet.
        memory.head().close();
        if !drop_events(memory) {
            // Some slots were skipped, because a producer seemed to be writing them. Its publication may
            // simply not be visible yet, so wait and try again. See `published`.
            fence(Ordering::SeqCst);
            thread::sleep(STORE_VISIBILITY_DELAY);
            drop_events(memory);
        }
    }
    lock(&control.end.progress).dropping -= 1;
    #[cfg(feature = "async")]
    control.end.reached.get().notify();
}

/// Drops these events if they were published after the end. Call this after each publication.
///
/// A claim that was granted before the close may be published after the last stage has ended. Either this
/// function sees the close and drops the event, or the thread that ends the pipeline sees the publication and
/// drops it. That thread waits briefly to let the producer's store become visible. If both threads still miss
/// each other's store, the event is dropped later, when the ring is freed. The check is skipped for event
/// types without a destructor.
#[inline(always)]
pub(crate) fn published<M: Memory>(memory: &M, claim: Sequence, count: usize) {
    if const { needs_drop::<M::Event>() } {
        seen_in_time();
        if memory.head().refuses_claims() {
            settled(memory, claim, count);
        }
    }
}

/// Drops the events of a published or aborted claim, if the pipeline has ended.
#[cold]
#[inline(never)]
pub(crate) fn settled<M: Memory>(memory: &M, claim: Sequence, count: usize) {
    let end = &memory.cold().control.end;
    if !needs_drop::<M::Event>() || !lock(&end.progress).ended {
        return;
    }
    let free = FreeSlots::new(memory);
    for sequence in claim..claim + count as i64 {
        let slot = sequence as usize & (memory.ring() - 1);
        if free.contains(memory, slot) {
            drop_slots(memory, slot / 64, 1 << (slot % 64));
        }
    }
}

/// Drops the events in all slots that producers can no longer write to. Returns true if this covered every
/// slot.
fn drop_events<M: Memory>(memory: &M) -> bool {
    let ring = memory.ring();
    let free = FreeSlots::new(memory);
    let mut all = true;
    for word in 0..ring.div_ceil(64) {
        let slots = word * 64..ring.min(word * 64 + 64);
        let mut found = 0;
        for slot in slots {
            if free.contains(memory, slot) {
                found |= 1 << (slot % 64);
            } else {
                all = false;
            }
        }
        drop_slots(memory, word, found);
    }
    all
}

/// Drops the events in the given slots, out of a group of 64, unless they were already dropped. No lock is
/// held during the drops, because the events' destructors may call into the pipeline.
fn drop_slots<M: Memory>(memory: &M, word: usize, slots: u64) {
    let mut taken = memory.cold().control.end.take(memory.ring(), word, slots);
    while taken != 0 {
        let slot = memory.slot(word * 64 + taken.trailing_zeros() as usize);
        // SAFETY: every stage has ended, and no producer may write to the slot (`FreeSlots`). Only this
        // thread has marked the slot as emptied, and the ring's destructor skips marked slots.
        quietly(|| unsafe { ptr::drop_in_place(slot) });
        taken &= taken - 1;
    }
}

/// The slots that no producer may write to, once the stream is closed.
struct FreeSlots {
    /// No claim reaches beyond this sequence.
    claimable: Sequence,
    given_up: Vec<Range<Sequence>>,
}

impl FreeSlots {
    fn new<M: Memory>(memory: &M) -> Self {
        let given_up = lock(&memory.cold().control.end.progress).given_up.clone();
        Self { claimable: memory.head().claimable(), given_up }
    }

    /// True if the last claim that may touch the slot was published or aborted, or if there was none.
    fn contains<M: Memory>(&self, memory: &M, slot: usize) -> bool {
        let ring = memory.ring() as i64;
        let last = self.claimable - 1;
        let mut sequence = last - ((last - slot as i64) & (ring - 1));
        while self.given_up.iter().any(|claim| claim.contains(&sequence)) {
            sequence -= ring;
        }
        memory.head().is_settled(sequence)
    }
}

/// Drops the events that a ring still holds when it is freed.
///
/// # Safety
/// `slots` must be the slots of the ring that `end` belongs to, and no other thread may access them any more.
pub(crate) unsafe fn drop_rest<E>(slots: *mut [UnsafeCell<E>], end: &End) {
    let emptied = &lock(&end.progress).emptied;
    if emptied.is_empty() {
        // SAFETY: each slot holds an event.
        return unsafe { ptr::drop_in_place(slots) };
    }
    for slot in 0..slots.len() {
        if emptied[slot / 64] >> (slot % 64) & 1 == 0 {
            // SAFETY: the slot is below the length, and its event hasn't been dropped.
            quietly(|| unsafe { ptr::drop_in_place(slots.cast::<UnsafeCell<E>>().add(slot)) });
        }
    }
}

/// A guard that registers a starting stage as a user of the events, so that they aren't dropped.
pub(crate) struct Entering<'a, M: Memory>(&'a M);

impl<'a, M: Memory> Entering<'a, M> {
    /// Returns `None` if the pipeline has ended.
    pub(crate) fn new(memory: &'a M) -> Option<Self> {
        let entered = memory.cold().control.end.enter();
        let entering = Self(memory);
        entered.then_some(entering)
    }
}

impl<M: Memory> Drop for Entering<'_, M> {
    fn drop(&mut self) {
        leave(self.0);
    }
}

/// Call this when the thread of the stage with this word has finished.
pub(crate) fn stage_ended(memory: &dyn AnyMemory, word: usize) {
    // Call `leave` first, so that the events are already dropped when a join returns.
    memory.leave();
    memory.control().ended(word);
}
