//! Writing claimed slots, and making them visible.

use std::ops::Range;
use std::ptr;

use super::prefetch::{events_per_line, prefetch_batch, prefetch_in_lap, prefetch_slot};
use super::{Batch, Producer, ProducerTypes};
use crate::Sequence;
use crate::control::State;
use crate::error::Closed;
use crate::lap::Lap;
use crate::memory::end;
use crate::memory::{AnyMemory, Memory, shared_failure};
use crate::progress;
use crate::publication::{Claimant, Publication};
use crate::self_publish::Writing;
use crate::sync::{Ordering, assert_unchecked, fence};
use crate::wait::{self};

impl<Types: ProducerTypes> Producer<Types> {
    /// Writes and publishes a slot. Returns its sequence.
    ///
    /// # Safety
    /// `claim` is granted, and neither committed nor aborted.
    #[inline(always)]
    pub(super) unsafe fn write_one(
        &mut self,
        claim: Sequence,
        write: impl FnOnce(&mut Types::Event),
    ) -> Result<Sequence, Closed> {
        // SAFETY: the caller upholds the same contract, and a granted claim is in the claimant's lap.
        unsafe { self.write_in_lap(claim, self.claimant.lap, write) }
    }

    /// Like `write_one`.
    ///
    /// # Safety
    /// The same, and `lap` is the claimant's.
    #[inline(always)]
    pub(super) unsafe fn write_in_lap(
        &mut self,
        claim: Sequence,
        lap: Lap,
        write: impl FnOnce(&mut Types::Event),
    ) -> Result<Sequence, Closed> {
        let begins_line = (claim as usize).is_multiple_of(events_per_line::<Types::Event>());
        let slot = if Types::MULTI_PRODUCER {
            if begins_line {
                prefetch_slot(&**self.memory, claim as usize);
            }
            self.memory.slot(claim as usize)
        } else {
            if begins_line {
                prefetch_in_lap::<Types::Event>(lap, claim, self.memory.ring());
            }
            lap.slot(claim)
        };
        debug_assert_eq!(slot, self.memory.slot(claim as usize), "sequence {claim} is not of this lap");
        let abort = Abort::<Types::Memory> { memory: &**self.memory, claim, count: 1 };
        let writing = Writing::begin(&**self.memory);
        // SAFETY: the slot is claimed, so only this thread accesses it until the commit. A single producer's
        // claim lies within its current lap, so the address is valid.
        write(unsafe { &mut *slot });
        drop(writing);
        std::mem::forget(abort);
        self.commit(claim, 1)?;
        Ok(claim)
    }

    /// Writes and publishes a batch. Returns its sequences.
    ///
    /// # Safety
    /// The claim of these `count` slots is granted, and neither committed nor aborted.
    #[inline(always)]
    pub(super) unsafe fn write_batch(
        &mut self,
        claim: Sequence,
        count: usize,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, Closed> {
        prefetch_batch(&**self.memory, claim as usize, count);
        let abort = Abort::<Types::Memory> { memory: &**self.memory, claim, count };
        let writing = Writing::begin(&**self.memory);
        let index = claim as usize & (self.memory.ring() - 1);
        // Use a single slice if the batch doesn't wrap around the ring. Zero-sized events never need two
        // slices.
        if size_of::<Types::Event>() == 0 || index + count <= self.memory.ring() {
            // Build the slice from the caller's `count`. If `count` is a constant, the compiler then knows
            // the length of the slice.
            let whole = ptr::slice_from_raw_parts_mut(self.memory.slot(index), count);
            // SAFETY: the slots are claimed: until the commit only this thread touches them.
            write(unsafe { Batch::new(&mut *whole, &mut []) });
        } else {
            unlikely();
            let (before_wrap, after_wrap) = self.slots(claim, count);
            // SAFETY: as above. The two slices don't overlap.
            write(unsafe { Batch::new(&mut *before_wrap, &mut *after_wrap) });
        }
        drop(writing);
        std::mem::forget(abort);
        self.commit(claim, count)?;
        Ok(claim..claim + count as i64)
    }

    /// Writes an empty batch, which takes no slot and waits for nothing.
    #[inline(always)]
    pub(super) fn write_empty(
        &mut self,
        write: impl FnOnce(Batch<'_, Types::Event>),
    ) -> Result<Range<Sequence>, Closed> {
        let range = self.empty_range()?;
        write(Batch::new(&mut [], &mut []));
        Ok(range)
    }

    /// Returns the empty range at the next sequence.
    #[inline(always)]
    pub(super) fn empty_range(&mut self) -> Result<Range<Sequence>, Closed> {
        self.on_slow_path(|slow| {
            slow.settle();
            let head = slow.memory.head();
            if head.is_closed() {
                return Err(slow.closed());
            }
            let next = head.claimed();
            Ok(next..next)
        })
    }

    /// Makes written slots visible. Fails if the stages may have ended without them.
    #[inline(always)]
    pub(super) fn commit(&mut self, claim: Sequence, count: usize) -> Result<(), Closed> {
        let memory = &**self.memory;
        if Types::MULTI_PRODUCER {
            Self::make_visible(memory, &mut self.claimant, claim, count);
            end::published(memory, claim, count);
            return Ok(());
        }
        // The position is stored last, so that the next claim of a loop needn't load it.
        let mut claimant = self.claimant;
        Self::make_visible(memory, &mut claimant, claim, count);
        self.claimant.next = claimant.next;
        self.confirm(count)
    }

    /// Checks that the stages will handle all that a single producer has committed, last of all `count`
    /// slots. If the stream still seems open, the thread that closes it will see the commits.
    #[inline(always)]
    pub(super) fn confirm(&self, count: usize) -> Result<(), Closed> {
        if self.memory.head().refuses_claims() {
            confirm_late(&**self.memory, count)?;
        }
        Ok(())
    }

    /// The first half of `commit`. It takes the claimant as an argument, so that a publishing loop can pass
    /// its local copy.
    #[inline(always)]
    pub(super) fn make_visible(
        memory: &Types::Memory,
        claimant: &mut Claimant,
        claim: Sequence,
        count: usize,
    ) {
        memory.head().commit(claimant, claim, count);
        // A single producer doesn't check for dozing stages here. A dozing stage forces the producer's next
        // claim onto the slow path, which wakes it.
        if Types::MULTI_PRODUCER || (wait::some_block::<Types::FirstStages>() && memory.wakes()) {
            wait::wake::<Types::FirstStages>(memory.waiting(), memory.wakes(), || memory.published().wake());
        }
    }
}

#[cold]
#[inline(never)]
fn confirm_late<M: Memory>(memory: &M, count: usize) -> Result<(), Closed> {
    // An argument would cost the publishing loop a register.
    let claim = memory.head().claimed() - count as i64;
    // A halt promises nothing for any event, and its stages may still get this one.
    let is_in_time = memory.head().is_in_time()
        || has_passed_first_stages(memory, claim + count as i64)
        || memory.control().state() == State::Halted;
    end::settled(memory, claim, count);
    if is_in_time { Ok(()) } else { Err(closed(memory)) }
}

impl<Types: ProducerTypes> Producer<Types> {
    /// Returns the slots of a range of sequences that is no longer than the ring. The first slice has the
    /// slots before the ring wraps around, and the second has the slots after. The two slices don't overlap.
    #[inline(always)]
    pub(super) fn slots(&self, first: Sequence, count: usize) -> (*mut [Types::Event], *mut [Types::Event]) {
        let ring = self.memory.ring();
        let index = first as usize & (ring - 1);
        let before_wrap = count.min(ring - index);
        let start =
            if Types::MULTI_PRODUCER { self.memory.slot(index) } else { self.claimant.lap.slot(first) };
        // SAFETY: this is a slot, or for an empty claim at most one lap beyond the last.
        unsafe { assert_unchecked(!start.is_null()) };
        (
            ptr::slice_from_raw_parts_mut(start, before_wrap),
            ptr::slice_from_raw_parts_mut(self.memory.slot(0), count - before_wrap),
        )
    }
}

/// Calling this marks a branch as cold, without moving the branch into a separate function. Such a function
/// would need the address of the `write` closure, which would force the publishing loop to store the
/// closure's captures in memory for each batch.
#[cold]
#[inline(always)]
fn unlikely() {}

/// Guard that aborts a claim if `write` panics.
struct Abort<'a, M: Memory> {
    memory: &'a M,
    claim: Sequence,
    count: usize,
}

impl<M: Memory> Drop for Abort<'_, M> {
    fn drop(&mut self) {
        if M::Head::MULTI_PRODUCER {
            abort(self.memory, self.claim, self.count);
        }
    }
}

/// Aborts a claim of one of several producers: all stages skip its slots.
#[cold]
pub(super) fn abort<M: Memory>(memory: &M, claim: Sequence, count: usize) {
    memory.head().abort(claim, count);
    memory.published().notify();
    end::settled(memory, claim, count);
}

/// True if all stages that wait for the producer have handled the events below `end`. A stage that has sealed
/// the stream may have done so after the last commit.
fn has_passed_first_stages(memory: &dyn AnyMemory, end: Sequence) -> bool {
    // Pairs with the seal, before which the stage has stored its progress.
    fence(Ordering::Acquire);
    let stages = &memory.control().stage_list;
    let words = stages.rows().into_iter().flat_map(|row| row.words);
    let mut first = words.filter(|word| stages.before(*word).is_empty());
    first.all(|word| progress::count(memory.words(word).word.load(Ordering::Relaxed)) >= end)
}

/// Returns why the stream is closed.
pub(super) fn closed<M: Memory>(memory: &M) -> Closed {
    // Pairs with the Release store that closed the stream, which the caller has seen. The pipeline state
    // that was set before the close is therefore visible, too.
    fence(Ordering::Acquire);
    let control = &memory.cold().control;
    if control.failure().is_none()
        && let Some(failure) = shared_failure(memory)
    {
        control.record(failure);
    }
    control.closed()
}
