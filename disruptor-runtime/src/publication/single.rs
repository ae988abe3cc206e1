//! A single producer: a cursor.

use std::mem::MaybeUninit;

use crossbeam_utils::CachePadded;
use disruptor_topology::Producers;

use super::{Claimant, Publication, Refused};
use crate::Sequence;
use crate::asymmetric::see_all_stores;
use crate::lap::Lap;
use crate::progress::{self, END, HALT};
use crate::sync::{AtomicI64, Ordering};

/// The sign bit of `limit`. Setting it makes the limit negative, so the producer's next claim takes the slow
/// path. The lower bits keep the old limit, which is an upper bound for the claims that were already granted.
const REFUSE: i64 = i64::MIN;
/// The flags of `limit` once the stream is closed. If only `REFUSE` is set, a stage has parked. The slow path
/// of the next claim then clears the flag and wakes that stage.
const CLOSED: i64 = REFUSE | 1 << 62;
/// The flags of `limit` once a reader may have ended at the cursor. Later commits are too late.
const SEALED: i64 = CLOSED | 1 << 61;
/// A flag of a closed `limit`: the producer has made its last commit before any seal.
const IN_TIME: i64 = 1 << 60;

/// Whether the stream is closed, according to its limit.
const fn is_closed(limit: i64) -> bool {
    limit & CLOSED == CLOSED
}

/// The shared state of a single producer.
#[repr(C)]
pub struct Single {
    /// Everything below this is published. Written by the producer, and by a halt.
    cursor: CachePadded<AtomicI64>,
    /// Every sequence below this limit may be claimed, and is within one lap of the ring. The limit is shared
    /// so that another thread can close the stream by changing it, and the very next claim sees the close.
    /// Reading it is as cheap as reading a private copy, because normally only the producer accesses this
    /// cache line.
    limit: CachePadded<AtomicI64>,
    /// The end of the range that the producer has claimed in advance, to publish it in parts.
    ahead: CachePadded<AtomicI64>,
}

/// Compares the limit in one instruction, and is false if that jumps; `$portable` means the same. LLVM folds
/// no atomic load into a comparison, and a producer makes two per event. The compiler moves no store past the
/// instruction, so it also serves as `seen_in_time`.
macro_rules! compare_limit {
    ($single:ident, $operand:literal, $jump:literal, $($name:ident = in(reg) $value:expr)?; $portable:expr) => {{
        #[cfg(all(target_arch = "x86_64", not(any(miri, disruptor_loom, disruptor_shuttle))))]
        let holds = 'compared: {
            // SAFETY: the word is valid and aligned, so the load is atomic. Nothing is written.
            unsafe {
                std::arch::asm!(
                    concat!("cmp qword ptr [{single} + {limit}], ", $operand),
                    concat!($jump, " {no}"),
                    single = in(reg) $single,
                    limit = const std::mem::offset_of!(Single, limit),
                    $($name = in(reg) $value,)?
                    no = label { break 'compared false },
                    options(nostack, readonly),
                );
            }
            true
        };
        #[cfg(not(all(target_arch = "x86_64", not(any(miri, disruptor_loom, disruptor_shuttle)))))]
        let holds = $portable;
        holds
    }};
}

impl Single {
    /// Whether the next slots may be claimed, as far as the producer knows.
    #[inline(always)]
    fn has_room(&self, claimant: &Claimant, count: usize) -> bool {
        // Compares the claim's last sequence with the limit, so that a single-event claim needs no addition.
        let last = claimant.next + (count as i64 - 1);
        // Relaxed: this thread set the limit itself, after it had acquired the stages' progress. Other
        // threads only set flags in this word.
        compare_limit!(self, "{last}", "jle", last = in(reg) last; last < self.limit.load(Ordering::Relaxed))
    }

    /// Returns why a claim was refused. This loads the limit again instead of taking it as an argument, which
    /// saves a register in the publishing loop.
    #[cold]
    #[inline(never)]
    fn refused(&self) -> Refused {
        if self.is_closed() { Refused::Closed } else { Refused::Full }
    }
}

// SAFETY: the cursor is stored with Release after the slots are written, and loaded with Acquire. There is
// only one claimant, as the producer can't be cloned and takes `&mut self`.
unsafe impl Publication for Single {
    const PRODUCERS: Producers = Producers::Single;
    const MULTI_PRODUCER: bool = false;

    fn init(this: &mut MaybeUninit<Self>, slots: usize) {
        this.write(Self {
            cursor: CachePadded::new(AtomicI64::new(0)),
            limit: CachePadded::new(AtomicI64::new(slots as i64)),
            ahead: CachePadded::new(AtomicI64::new(0)),
        });
    }

    fn take_over(&self, _: Sequence, restore: &mut dyn FnMut(Sequence)) {
        let next = self.claimed();
        // Relaxed: nobody claims anything now.
        self.ahead.store(next, Ordering::Relaxed);
        (next..progress::count(self.limit.load(Ordering::Relaxed))).for_each(restore);
    }

    fn begin_at(&self, first: Sequence) {
        // Relaxed: no other thread has started yet.
        self.cursor.store(first, Ordering::Relaxed);
    }

    fn join(&self) -> Claimant {
        // Relaxed: there is no other thread yet.
        Claimant { next: self.cursor.load(Ordering::Relaxed), limit: 0, backs_off: false, lap: Lap::NONE }
    }

    fn leave(&self, claimant: &Claimant) {
        // The producer is gone, so no slot is being written. Release: pairs with `claimable`. A thread that
        // sees this value may drop the event in a slot that was written but never published. `IN_TIME` may
        // have been set, and must stay.
        self.limit.swap(claimant.next | CLOSED | IN_TIME, Ordering::Release);
        // Release: pairs with `poll`: readers that see the end see everything published before it.
        self.cursor.fetch_or(END, Ordering::Release);
    }

    #[inline]
    fn try_claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Refused> {
        if self.has_room(claimant, count) { Ok(claimant.next) } else { Err(self.refused()) }
    }

    #[inline(always)]
    fn claim_ahead(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Refused> {
        let claim = self.try_claim(claimant, count)?;
        // Relaxed: a stage reads this word each time it parks, so it eventually sees the store.
        self.ahead.store(claim + count as i64, Ordering::Relaxed);
        Ok(claim)
    }

    #[inline]
    fn claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Option<Sequence>> {
        // This doesn't distinguish a full ring from a closed stream. The caller checks for a close while it
        // waits for room.
        if self.has_room(claimant, count) { Ok(claimant.next) } else { Err(Some(claimant.next)) }
    }

    fn grant(&self, _: &mut Claimant, limit: Sequence) -> bool {
        let open = |known| (!is_closed(known)).then_some(limit);
        // A compare-and-exchange is needed, because a plain store could overwrite a concurrent close.
        // Acquire: pairs with `refuse_next_claim`. If this clears the flag of a parked stage, the caller also
        // sees that the stage is waiting, and wakes it.
        self.limit.try_update(Ordering::Acquire, Ordering::Relaxed, open).is_ok()
    }

    fn refuse_next_claim(&self) {
        // Release: pairs with `grant`. A closed stream stays closed.
        self.limit.fetch_or(REFUSE, Ordering::Release);
    }

    fn is_claimed_ahead(&self) -> bool {
        self.claimed() < self.ahead.load(Ordering::Relaxed)
    }

    fn abandon(&self, _: Sequence) {}

    #[inline]
    fn commit(&self, claimant: &mut Claimant, claim: Sequence, count: usize) {
        let next = claim + count as i64;
        claimant.next = next;
        // Release: pairs with the Acquire in `poll`: readers that see the count see the slots.
        self.cursor.store(next, Ordering::Release);
    }

    fn abort(&self, _: Sequence, _: usize) {}

    #[inline]
    fn poll(&self, _: Sequence, _: usize) -> i64 {
        // Acquire: pairs with the Release in `commit` and `leave`.
        self.cursor.load(Ordering::Acquire)
    }

    #[inline]
    fn poll_slow(&self, next: Sequence, most: usize, closing: bool) -> i64 {
        let word = Self::poll(self, next, most);
        if !closing || word & END != 0 || progress::count(word) != next {
            return word;
        }
        // End the stream, because another thread has closed it and every published event is handled. Don't
        // wait for the producer to set the end flag, because it may stay idle forever.
        // Acquire: pairs with `is_in_time` and `leave`. Release: pairs with the fence in
        // `has_passed_first_stages`.
        let before = self.limit.fetch_or(SEALED, Ordering::AcqRel);
        // Without the flag, a newer commit is too late, and its producer will say so.
        let word = if before & IN_TIME != 0 { Self::poll(self, next, most) } else { word };
        if progress::count(word) == next { word | END } else { word }
    }

    fn is_hole(&self, _: Sequence) -> bool {
        false
    }

    fn close(&self) {
        // Release: pairs with the fence that a refused producer executes before it reads the reason. This is
        // a read-modify-write, so that it and a concurrent `grant` can't overwrite each other.
        self.limit.fetch_or(CLOSED, Ordering::Release);
    }

    fn see_publications(&self) {
        // Acquire: pairs with `leave`. A producer that has left publishes nothing.
        if self.cursor.load(Ordering::Acquire) & END == 0 {
            see_all_stores();
        }
    }

    fn is_in_time(&self) -> bool {
        // Release: pairs with `poll_slow`. Both modify the word, so either this sees the seal, or every
        // reader that seals sees the flag and the commit.
        let mark = |limit: i64| (limit & SEALED != SEALED).then_some(limit | IN_TIME);
        !self.is_closed() || self.limit.try_update(Ordering::Release, Ordering::Relaxed, mark).is_ok()
    }

    fn halt(&self) {
        Self::close(self);
        // Release: pairs with the Acquire load in `poll`.
        // A producer that is publishing right now overwrites this flag when it stores the cursor. It may do
        // so several times if it has claimed slots in advance (`producer/each.rs`). Each overwrite delays the
        // halt by only one batch, because stages also check the pipeline's state before they wait and between
        // batches.
        self.cursor.fetch_or(HALT, Ordering::Release);
    }

    fn claimed(&self) -> Sequence {
        // Acquire: pairs with the Release store in `commit`.
        progress::count(self.cursor.load(Ordering::Acquire))
    }

    #[inline(always)]
    fn is_closed(&self) -> bool {
        // Relaxed: `SlowPath::closed` reads the state after an Acquire fence.
        is_closed(self.limit.load(Ordering::Relaxed))
    }

    #[inline(always)]
    fn refuses_claims(&self) -> bool {
        !compare_limit!(self, "0", "jl", ; {
            crate::asymmetric::seen_in_time();
            // Relaxed: `seen_in_time` orders it.
            self.limit.load(Ordering::Relaxed) >= 0
        })
    }

    fn claimable(&self) -> Sequence {
        // Acquire: pairs with `leave`.
        progress::count(self.limit.load(Ordering::Acquire))
    }

    fn is_settled(&self, sequence: Sequence) -> bool {
        // Acquire: pairs with the Release in `commit`: a caller that sees the count may drop the event.
        sequence < progress::count(self.cursor.load(Ordering::Acquire))
    }
}
