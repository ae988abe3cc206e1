//! Several producers: one counter to claim from, and stamps that say which slots are published.

use std::mem::MaybeUninit;

use crossbeam_utils::CachePadded;
use disruptor_topology::Producers;

use super::claim_backoff::{BACK_OFF_EVERY, claim_with_back_off};
use super::stamps::{Published, Stamps};
use super::{Claimant, Cloneable, DIVERTED, Publication, Refused};
use crate::Sequence;
use crate::lap::Lap;
use crate::progress::{self, END, HALT};
use crate::sync::{AtomicI64, AtomicU32, AtomicUsize, Ordering};

/// The shared state of several producers, for a ring of `N` slots.
pub type Multi<const N: usize> = Stamped<[AtomicU32; N]>;

/// The shared state of several producers.
#[repr(C)]
pub struct Stamped<S> {
    /// Every sequence below this count is claimed. Once `END` is set, further claims are refused.
    claimed: CachePadded<AtomicI64>,
    ends: CachePadded<Ends>,
    stamps: CachePadded<S>,
}

/// Where the stream ends, as far as that is known yet.
#[repr(C)]
struct Ends {
    /// The end of the stream: the value of the claim counter when the stream was closed. It is `i64::MAX`
    /// while the stream is open.
    last: AtomicI64,
    /// The first claim that was abandoned because it got no room.
    abandoned: AtomicI64,
    producers: AtomicUsize,
}

impl<S: Stamps> Stamped<S> {
    #[inline(always)]
    fn published(&self) -> Published<'_> {
        Published(self.stamps.stamps())
    }

    /// Subtracts a refused claim from the count again. Otherwise the count would overflow into the flag bits
    /// after enough attempts.
    #[cold]
    fn refuse(&self, claim: Sequence, count: usize) -> Option<Sequence> {
        // Relaxed: after the close, no thread relies on this count.
        if claim != DIVERTED {
            self.claimed.fetch_sub(count as i64, Ordering::Relaxed);
        }
        None
    }

    fn end(&self, with: i64) {
        // AcqRel: the count that this returns includes every earlier claim, and every later claim sees the
        // flag.
        let before = self.claimed.fetch_or(END | with, Ordering::AcqRel);
        if before & END == 0 {
            // Release: pairs with `poll_slow`. This uses `fetch_min`, because a `take_over` in another
            // process may already have stored a lower value.
            self.ends.last.fetch_min(progress::count(before), Ordering::Release);
        }
    }
}

// SAFETY: each claim is the range that one read-modify-write has added to `claimed`, so no two producers get
// the same sequences. The stamps of a batch are stored with Release after all its slots are written, and the
// first slot's stamp is stored last. Readers load the stamps and then fence with Acquire.
unsafe impl<S: Stamps> Publication for Stamped<S> {
    const PRODUCERS: Producers = Producers::Multi;
    const MULTI_PRODUCER: bool = true;

    fn init(this: &mut MaybeUninit<Self>, slots: usize) {
        let this = this.as_mut_ptr();
        let ends = Ends {
            last: AtomicI64::new(i64::MAX),
            abandoned: AtomicI64::new(i64::MAX),
            producers: AtomicUsize::new(0),
        };
        // SAFETY: `this` is valid for writes, and a padded value has the layout of the value followed by
        // padding.
        unsafe {
            S::init(&mut *(&raw mut (*this).stamps).cast::<MaybeUninit<S>>(), slots);
            (&raw mut (*this).claimed).write(CachePadded::new(AtomicI64::new(0)));
            (&raw mut (*this).ends).write(CachePadded::new(ends));
        }
    }

    fn take_over(&self, left: Sequence, restore: &mut dyn FnMut(Sequence)) {
        // Relaxed: nobody claims anything now.
        let claimed = progress::count(self.claimed.load(Ordering::Relaxed));
        // Claims more than one ring ahead of the slowest stage were still waiting for room, so they have
        // written nothing.
        let end = claimed.min(left + self.stamps.stamps().len() as i64);
        let Some(next) = self.published().take_over(left..end, restore) else { return };
        if self.claimed.fetch_sub(claimed - next, Ordering::Relaxed) & END != 0 {
            // The stream is already closed. Move its end back to `next`, so that stages don't wait for the
            // discarded claims. Release: pairs with `poll_slow`.
            self.ends.last.fetch_min(next, Ordering::Release);
        }
        self.ends.producers.store(0, Ordering::Relaxed);
    }

    fn begin_at(&self, first: Sequence) {
        // Relaxed: no other thread has started yet.
        self.claimed.store(first, Ordering::Relaxed);
        self.published().begin_at(first);
    }

    fn join(&self) -> Claimant {
        // Relaxed: the producer that is cloned still exists, so the count can't reach 0 meanwhile.
        self.ends.producers.fetch_add(1, Ordering::Relaxed);
        Claimant { next: 0, limit: self.stamps.stamps().len() as i64, backs_off: false, lap: Lap::NONE }
    }

    fn leave(&self, _: &Claimant) {
        // AcqRel: the last producer sets the end after all publications of the others.
        if self.ends.producers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.end(0);
        }
    }

    #[inline]
    fn try_claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Refused> {
        // Relaxed: the counter only hands out numbers. The limit and the stamps order the data.
        let mut claimed = self.claimed.load(Ordering::Relaxed);
        loop {
            // The `END` flag puts a claim beyond every limit, so the fast path needs no test for it.
            if claimed + count as i64 > claimant.limit {
                if claimed & END != 0 {
                    return Err(Refused::Closed);
                }
                claimant.next = claimed;
                return Err(Refused::Full);
            }
            // Relaxed: the counter only hands out sequence numbers. Accesses to the slots are ordered by the
            // stages' progress words and by the stamps.
            match self.claimed.compare_exchange_weak(
                claimed,
                claimed + count as i64,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => {
                    claimant.next = claimed + count as i64;
                    return Ok(claimed);
                }
                Err(now) => claimed = now,
            }
        }
    }

    #[inline]
    fn claim(&self, claimant: &mut Claimant, count: usize) -> Result<Sequence, Option<Sequence>> {
        let expected = claimant.next;
        // Relaxed: as in `try_claim`.
        let add = || self.claimed.fetch_add(count as i64, Ordering::Relaxed);
        let claim = if claimant.backs_off {
            claimant.backs_off = false;
            claim_with_back_off(expected, add)
        } else {
            add()
        };
        let (end, limit) = (claim + count as i64, claimant.limit);
        let mut advance = || {
            claimant.next = end;
            if claim % BACK_OFF_EVERY == 0 && claim != expected {
                claimant.backs_off = true;
            }
        };
        // As in `try_claim`, the fast path needs no test for the `END` flag.
        if end <= limit {
            advance();
            return Ok(claim);
        }
        if claim & END != 0 {
            return Err(self.refuse(claim, count));
        }
        advance();
        Err(Some(claim))
    }

    fn grant(&self, claimant: &mut Claimant, limit: Sequence) -> bool {
        claimant.limit = limit;
        true
    }

    fn abandon(&self, claim: Sequence) {
        // Release: pairs with `poll_slow`.
        self.ends.abandoned.fetch_min(claim, Ordering::Release);
    }

    #[inline]
    fn commit(&self, _: &mut Claimant, claim: Sequence, count: usize) {
        self.published().publish(claim, count);
    }

    #[cold]
    fn abort(&self, claim: Sequence, count: usize) {
        self.published().mark_holes(claim, count);
    }

    #[inline]
    fn poll(&self, next: Sequence, most: usize) -> i64 {
        self.published().poll(next, next + most as i64)
    }

    fn poll_slow(&self, next: Sequence, most: usize, _: bool) -> i64 {
        // Acquire: pairs with `end` and `abandon`. Read the end position before the stamps. Every claim below
        // that position is then either found by the scan, or will still be stamped by its producer.
        let ended = self.claimed.load(Ordering::Acquire) & END != 0;
        let last = self.ends.last.load(Ordering::Acquire).min(self.ends.abandoned.load(Ordering::Acquire));
        let word = self.poll(next, most);
        if ended && progress::count(word) >= last { word | END } else { word }
    }

    fn is_hole(&self, sequence: Sequence) -> bool {
        self.published().is_hole(sequence)
    }

    fn close(&self) {
        self.end(0);
    }

    fn halt(&self) {
        self.end(HALT);
        self.published().stop();
    }

    fn claimed(&self) -> Sequence {
        // Acquire: both loads pair with the Release operations in `end`.
        let claimed = progress::count(self.claimed.load(Ordering::Acquire));
        claimed.min(self.ends.last.load(Ordering::Acquire))
    }

    fn is_closed(&self) -> bool {
        // Relaxed: `SlowPath::closed` reads the state after an Acquire fence.
        self.claimed.load(Ordering::Relaxed) & END != 0
    }

    #[inline(always)]
    fn refuses_claims(&self) -> bool {
        // Relaxed: the fences in `seen_in_time` and `end::check` order it.
        self.ends.last.load(Ordering::Relaxed) != i64::MAX
    }

    fn claimable(&self) -> Sequence {
        // During a close, this count may briefly include refused claims, which are never committed or
        // aborted. That lasts until `end` has stored the final count, and the closing thread checks the slots
        // again afterwards.
        self.claimed()
    }

    fn is_settled(&self, sequence: Sequence) -> bool {
        self.published().is_settled(sequence)
    }
}

// SAFETY: every claim is a read-modify-write on `claimed`.
unsafe impl<S: Stamps> Cloneable for Stamped<S> {}

#[cfg(test)]
mod tests {
    use super::*;

    /// The producers' state for a ring of eight slots.
    fn words() -> Multi<8> {
        let mut words = MaybeUninit::uninit();
        Multi::init(&mut words, 8);
        // SAFETY: `init` has initialised it.
        unsafe { words.assume_init() }
    }

    /// Adds a producer to a ring whose stages free each slot at once.
    fn join(words: &Multi<8>) -> Claimant {
        let mut claimant = words.join();
        assert!(words.grant(&mut claimant, 10 * BACK_OFF_EVERY));
        claimant
    }

    fn backs_off(claimant: &Claimant) -> bool {
        claimant.backs_off
    }

    #[test]
    fn claim_without_contention_never_backs_off() {
        let words = words();
        let mut claimant = join(&words);
        let mut claimed = 0;
        while claimed < 4 * BACK_OFF_EVERY {
            assert_eq!(words.claim(&mut claimant, 1), Ok(claimed));
            assert!(!backs_off(&claimant), "at {claimed}");
            assert_eq!(words.try_claim(&mut claimant, 3), Ok(claimed + 1));
            claimed += 4;
        }
    }

    #[test]
    fn contended_claim_backs_off_next_time_unless_that_is_a_try() {
        let words = words();
        let (mut claimant, mut other) = (join(&words), join(&words));
        words.claim(&mut claimant, 1).expect("room");
        words.claim(&mut other, BACK_OFF_EVERY as usize - 1).expect("room");
        assert_eq!(words.claim(&mut claimant, 1), Ok(BACK_OFF_EVERY));
        assert!(backs_off(&claimant) && !backs_off(&other));
        assert_eq!(words.try_claim(&mut claimant, 1), Ok(BACK_OFF_EVERY + 1));
        assert!(backs_off(&claimant));
        assert_eq!(words.claim(&mut claimant, 1), Ok(BACK_OFF_EVERY + 2));
        assert!(!backs_off(&claimant));
    }

    /// The crate disruptor-rs executes two locked instructions per event if there are several producers.
    ///
    /// This test checks that our claim uses only one read-modify-write, and that our publication uses none.
    #[test]
    fn a_claim_takes_one_read_modify_write_and_a_publication_none() {
        // The source of a method's body.
        let body = |text: &'static str, method| {
            let start = text.find(&format!("fn {method}(")).expect("it is there");
            let body = &text[start..];
            &body[..body.find("\n    }\n").expect("it ends")]
        };
        let locked = |text, method| {
            let words = ["fetch_", "compare_exchange", "swap("];
            words.iter().map(|word| body(text, method).matches(word).count()).sum::<usize>()
        };
        let (claims, stamps) = (include_str!("multi.rs"), include_str!("stamps.rs"));
        // `try_claim` has one read-modify-write per iteration of its loop.
        assert_eq!(["claim", "try_claim", "commit"].map(|method| locked(claims, method)), [1, 1, 0]);
        assert_eq!(["publish", "mark", "mark_many"].map(|method| locked(stamps, method)), [0; 3]);
    }

    /// If refused claims weren't rolled back, the counter would eventually overflow into the `END` flag and
    /// clear it, which would reopen the stream. That would take 2⁶² single-slot claims, but far fewer large
    /// claims in a large ring.
    #[test]
    fn refused_claims_leave_the_count_unchanged() {
        let words = words();
        let mut claimant = words.join();
        assert_eq!(words.claim(&mut claimant, 3), Ok(0));
        words.close();
        let before = words.claimed.load(Ordering::Relaxed);
        assert!((0..1000).all(|_| words.claim(&mut claimant, 8) == Err(None)));
        assert_eq!(words.claimed.load(Ordering::Relaxed), before);
        assert_eq!(words.claimed(), 3);
    }
}
