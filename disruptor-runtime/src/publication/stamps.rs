//! Tracks which slots are published when there are several producers. Each slot has a stamp that records the
//! lap of the ring in which the slot was published.
//!
//! | bits of a stamp | |
//! |---|---|
//! | 0 to 9 | how many slots of the same batch follow, so that readers can skip them |
//! | 10 to 14 | how many slots of the same batch come before, up to 31 |
//! | 15, 16 | a hole, a stop |
//! | 17 to 31 | the lap |
//!
//! A producer stamps the first slot of a batch, every sixteenth slot after it, and the last slot. The other
//! slots keep their old stamps. A reader that starts in the middle of a batch finds one of that batch's
//! stamps within the next fifteen slots.

use std::mem::MaybeUninit;
use std::ops::Range;

use crate::Sequence;
use crate::prefetch::{LINE, prefetch};
use crate::progress::{self, HALT, HOLES};
use crate::sync::{AtomicU32, Ordering, fence};

/// A stamp records how many slots of its batch follow it, up to this maximum. For a longer batch, the reader
/// jumps ahead by this many slots and reads another stamp.
const MAX_LATER: i64 = (1 << 10) - 1;
/// Distance between two stamps of a batch.
const STAMP_DISTANCE: i64 = 1 << 4;
/// A stamp records how many slots of its batch precede it, up to this maximum. A reader at an unstamped slot
/// uses this number to tell whether it is at the start or in the middle of the batch.
const MAX_EARLIER: i64 = (1 << 5) - 1;
const EARLIER_SHIFT: u32 = 10;
/// Prefetch distance, in stamps. When a producer stores a batch's stamps, it prefetches the cache line this
/// far ahead of each stamp except the first. Single events gain nothing from prefetching.
const PREFETCH_DISTANCE: usize = 8 * LINE / size_of::<u32>();
/// The slot was claimed, but its producer aborted the claim.
const HOLE: u32 = 1 << 15;
/// Readers must stop here.
const STOP: u32 = 1 << 16;
const LAP_SHIFT: u32 = 17;
/// Once every 8,192 laps, producers stamp every slot of each batch. This overwrites old stamps before the
/// 15-bit lap number wraps around and makes them look current again.
const FULL_LAP_EVERY: u32 = 1 << 13;

/// One stamp for each slot of a ring, in one slice.
///
/// # Safety
/// [`stamps`](Self::stamps) returns the same stamps each time, and [`init`](Self::init) sets each of them to
/// 0.
pub unsafe trait Stamps: Send + Sync {
    /// The stamps; their number is a power of two.
    fn stamps(&self) -> &[AtomicU32];

    /// Initialises the stamps, before the first event.
    ///
    /// # Panics
    /// If the type is made for another number of slots.
    fn init(this: &mut MaybeUninit<Self>, slots: usize)
    where
        Self: Sized;
}

// SAFETY: `self` is the array, and `init` zeroes it.
unsafe impl<const N: usize> Stamps for [AtomicU32; N] {
    #[inline(always)]
    fn stamps(&self) -> &[AtomicU32] {
        self
    }

    fn init(this: &mut MaybeUninit<Self>, slots: usize) {
        assert!(slots == N, "the producers' words are made for another ring");
        let stamps = this.as_mut_ptr().cast::<AtomicU32>();
        for stamp in 0..N {
            // SAFETY: the index is below the length of the array. Written in place, as the array may be too
            // large for a stack.
            unsafe { stamps.add(stamp).write(AtomicU32::new(0)) };
        }
    }
}

// SAFETY: `self` owns the slice, and `init` zeroes it.
unsafe impl Stamps for Box<[AtomicU32]> {
    #[inline(always)]
    fn stamps(&self) -> &[AtomicU32] {
        self
    }

    fn init(this: &mut MaybeUninit<Self>, slots: usize) {
        this.write((0..slots).map(|_| AtomicU32::new(0)).collect());
    }
}

/// The published slots, according to their stamps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Published<'a>(pub(super) &'a [AtomicU32]);

impl<'a> Published<'a> {
    #[inline(always)]
    fn slot(self, sequence: Sequence) -> &'a AtomicU32 {
        &self.0[sequence as usize & (self.0.len() - 1)]
    }

    /// Returns the stamp for a single published event at this sequence. It contains only the lap number, with
    /// no flags and no batch extent.
    #[inline(always)]
    fn plain_stamp(self, sequence: Sequence) -> u32 {
        let lap = sequence >> self.0.len().trailing_zeros();
        ((lap + 1) as u32) << LAP_SHIFT
    }

    /// Returns the stamp in the sequence's slot, and whether the stamp belongs to this sequence's lap.
    #[inline(always)]
    fn stamp(self, sequence: Sequence) -> (u32, bool) {
        // Relaxed: `poll` ends with an Acquire fence, and the caller of `is_hole` got the sequence from a
        // progress word.
        let stamp = self.slot(sequence).load(Ordering::Relaxed);
        (stamp, (stamp ^ self.plain_stamp(sequence)) >> LAP_SHIFT == 0)
    }

    /// Marks everything before `first` as published.
    pub(super) fn begin_at(self, first: Sequence) {
        // Relaxed: no other thread has started yet.
        for sequence in first - self.0.len() as i64..first {
            self.slot(sequence).store(self.plain_stamp(sequence), Ordering::Relaxed);
        }
    }

    /// Publishes `count` written slots from `claim` on.
    #[inline(always)]
    pub(super) fn publish(self, claim: Sequence, count: usize) {
        debug_assert!(count > 0);
        let others = count as i64 - 1;
        // Stamp backwards: a reader that sees a stamp also sees the batch's later stamps.
        if others > 0 {
            if others < STAMP_DISTANCE && !self.stamps_all(claim + others) {
                self.mark(claim, others, others);
            } else {
                self.mark_many(claim, others);
            }
        }
        self.mark(claim, others, 0);
    }

    /// True if every slot of the batch that ends with `last` must be stamped.
    #[inline(always)]
    fn stamps_all(self, last: Sequence) -> bool {
        // This is true for two consecutive laps. A batch that wraps around the ring is judged by its last
        // slot, so one lap alone might not cover every slot.
        !self.plain_stamp(last) & ((FULL_LAP_EVERY - 2) << LAP_SHIFT) == 0
    }

    /// Stamps the slot at index `before` within a batch. The batch begins at `claim`, and has `others` slots
    /// after its first.
    #[inline(always)]
    fn mark(self, claim: Sequence, others: i64, before: i64) {
        let (sequence, follow) = (claim + before, (others - before).min(MAX_LATER));
        let stamp =
            self.plain_stamp(sequence) + ((before.min(MAX_EARLIER) as u32) << EARLIER_SHIFT) + follow as u32;
        // Release: pairs with the fence in `poll`: readers that see the stamp also see the slots of the
        // batch.
        self.slot(sequence).store(stamp, Ordering::Release);
        // Don't prefetch in a small ring, where readers may still be using the cache line that would be
        // prefetched.
        if before > 0 && 4 * PREFETCH_DISTANCE <= self.0.len() {
            prefetch((&raw const *self.slot(sequence + PREFETCH_DISTANCE as i64)).cast());
        }
    }

    #[inline(never)]
    fn mark_many(self, claim: Sequence, others: i64) {
        let distance = if self.stamps_all(claim + others) { 1 } else { STAMP_DISTANCE };
        let mut before = others;
        while before > 0 {
            self.mark(claim, others, before);
            before = (before - 1) & !(distance - 1);
        }
    }

    /// Marks `count` slots as holes, which no stage handles.
    pub(super) fn mark_holes(self, claim: Sequence, count: usize) {
        for sequence in claim..claim + count as i64 {
            // Release: pairs with the fence in `poll`, so that any writes to the slot happen before the
            // slot's next owner accesses it.
            self.slot(sequence).store(self.plain_stamp(sequence) | HOLE, Ordering::Release);
        }
    }

    /// Terminates the claims of producers that have died. Returns the next sequence to claim, which follows
    /// the last published sequence. Unpublished slots before that sequence become holes. Calls `restore` for
    /// each slot that the dead producers may have been writing. Stages may be reading concurrently. `claims`
    /// spans at most one lap.
    ///
    /// Returns `None` if the pipeline was halted. Stages then wait for no claim, so there is nothing to
    /// repair.
    pub(super) fn take_over(
        self,
        claims: Range<Sequence>,
        restore: &mut dyn FnMut(Sequence),
    ) -> Option<Sequence> {
        // Find the last stamped slot, even if its batch was only partly stamped. Such slots must become
        // holes. If they were claimed again, their leftover stamps would make them look published.
        let last = claims.clone().rev().find(|sequence| self.stamp(*sequence).1);
        let settled = last.map_or(claims.start, |last| last + 1);
        let published =
            |from| Some(self.poll(from, settled)).filter(|word| word & HALT == 0).map(progress::count);
        // Use the full search, which also works from the middle of a batch. The slowest stage may have
        // stopped there.
        let mut next = published(claims.start)?;
        while next < settled {
            let begins_here = |sequence| {
                let (stamp, made_for_it) = self.stamp(sequence);
                made_for_it && i64::from(stamp >> EARLIER_SHIFT) & MAX_EARLIER == 0
            };
            let end = (next..settled).find(|sequence| begins_here(*sequence)).unwrap_or(settled);
            // Mark the holes from last to first. Readers are waiting at the first slot, and must not get past
            // it while later slots still have the stamps of the unfinished batch.
            for unfinished in (next..end).rev() {
                // Restore the slot first. If this process dies here, the next producer restores the slot
                // again.
                restore(unfinished);
                self.mark_holes(unfinished, 1);
            }
            next = published(end)?;
        }
        (next..claims.end).for_each(restore);
        Some(next)
    }

    /// Makes every reader stop where it is.
    pub(super) fn stop(self) {
        for stamp in self.0 {
            // Set only the stop bit, so that downstream stages can still tell which slots are holes. A
            // producer may overwrite the bit with its own stamp. Release: pairs with the fence in `poll`. A
            // thread that stops because of this bit, directly or through an upstream stage, also sees the
            // pipeline state, which tells it why.
            stamp.fetch_or(STOP, Ordering::Release);
        }
    }

    /// True if this published sequence is a hole.
    pub(super) fn is_hole(self, sequence: Sequence) -> bool {
        // No fence is needed. The caller got the sequence from a progress word, and the thread that stored
        // that word had already seen this stamp.
        let (stamp, made_for_it) = self.stamp(sequence);
        made_for_it && stamp & HOLE != 0
    }

    /// True if the sequence was published or aborted, even if an earlier slot has a stop flag. The caller
    /// must ensure that no later sequence has been claimed in the same slot.
    pub(super) fn is_settled(self, sequence: Sequence) -> bool {
        let settled = self.stamp(sequence).1 || self.batch_end_around(sequence).is_some();
        // Pairs with the Release of the stamp that was seen: the caller may drop the slot's event.
        fence(Ordering::Acquire);
        settled
    }

    /// Returns a progress word for the published events, starting at `next`. The search stops at `end`, but
    /// the result may extend beyond `end`.
    #[inline(always)]
    pub(super) fn poll(self, next: Sequence, end: Sequence) -> i64 {
        let seen = self.scan_plain(next, end);
        let word =
            if seen < end && (seen == next || self.slot(seen).load(Ordering::Relaxed) & (HOLE | STOP) != 0) {
                self.scan_slow(seen, end)
            } else {
                seen
            };
        // Pairs with the Release of each stamp seen above.
        fence(Ordering::Acquire);
        word
    }

    /// Returns the end of the run of consecutive batches without holes or stops. `next` must be the beginning
    /// of a batch.
    #[inline(always)]
    fn scan_plain(self, next: Sequence, end: Sequence) -> Sequence {
        let mut seen = next;
        // Relaxed: the Acquire fence at the end of `poll` pairs with the Release stores in `mark` and
        // `mark_holes`.
        while seen < end {
            // Scan only up to the end of the ring in each round, so that all stamps are expected to have the
            // same lap number.
            let (index, plain) = (seen as usize & (self.0.len() - 1), self.plain_stamp(seen));
            let piece = self.0.len().min(index + (end - seen) as usize);
            let mut place = index;
            while let Some(stamp) = self.0[..piece].get(place) {
                let stamp = stamp.load(Ordering::Relaxed);
                if stamp == plain {
                    // Single events get their own branch with a constant step. The CPU can then load the next
                    // stamp without waiting for the value of this one.
                    place += 1;
                } else if stamp ^ plain < HOLE {
                    place += 1 + (i64::from(stamp) & MAX_LATER) as usize;
                } else {
                    return seen + (place - index) as i64;
                }
            }
            seen += (place - index) as i64;
        }
        seen
    }

    /// Continues the search where `scan_plain` stopped: at a hole, at a stop flag, or at an unstamped slot in
    /// the middle of a batch.
    #[cold]
    #[inline(never)]
    fn scan_slow(self, mut next: Sequence, end: Sequence) -> i64 {
        let mut flags = 0;
        while next < end {
            let (stamp, made_for_it) = self.stamp(next);
            if stamp & STOP != 0 {
                flags |= HALT;
                break;
            }
            if made_for_it {
                flags |= if stamp & HOLE != 0 { HOLES } else { 0 };
                next += 1 + (i64::from(stamp) & MAX_LATER);
            } else if let Some(batch_end) = self.batch_end_around(next) {
                next = batch_end;
            } else {
                break;
            }
            next = self.scan_plain(next, end);
        }
        next | flags
    }

    /// Returns the end of the published batch around a slot without a stamp of its own, if there is one.
    fn batch_end_around(self, next: Sequence) -> Option<Sequence> {
        let (before, made_for_it) = self.stamp(next - 1);
        if made_for_it && i64::from(before) & MAX_LATER == 0 {
            // The previous slot ends a batch, so `next` can't be in the middle of one.
            return None;
        }
        for ahead in 1..STAMP_DISTANCE {
            let (stamp, made_for_it) = self.stamp(next + ahead);
            if made_for_it {
                let before = i64::from(stamp >> EARLIER_SHIFT) & MAX_EARLIER;
                // If `next` is the first slot of the batch, the reader must wait for that slot's own stamp,
                // which the producer stores last. Otherwise the slot could be handled and reused first, and
                // the late stamp would overwrite the stamp of the slot's next event.
                return (before > ahead).then(|| next + ahead + 1 + (i64::from(stamp) & MAX_LATER));
            }
        }
        None
    }
}

#[cfg(all(test, not(any(disruptor_loom, disruptor_shuttle))))]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The stamps of a ring whose first event has this sequence.
    fn stamps(slots: usize, first: Sequence) -> Box<[AtomicU32]> {
        let stamps: Box<[_]> = (0..slots).map(|_| AtomicU32::new(0)).collect();
        Published(&stamps).begin_at(first);
        stamps
    }

    #[test]
    fn batch_is_visible_from_each_of_its_slots() {
        let stamps = stamps(8, 0);
        let published = Published(&stamps);
        published.publish(0, 5);
        assert_eq!([0, 1, 4, 5].map(|next| published.poll(next, next + 8)), [5; 4]);
        assert_eq!((published.poll(0, 2), published.poll(3, 4)), (5, 5));
        // This batch wraps around the end of the ring, onto slots that still have stamps from the previous
        // lap.
        published.publish(5, 6);
        assert_eq!([5, 7, 8, 10, 11].map(|next| published.poll(next, next + 8)), [11; 5]);
        published.publish(11, 1);
        assert_eq!(published.poll(5, 13), 12);
    }

    /// The producer is interrupted between its stamps.
    #[test]
    fn batch_is_invisible_until_its_first_slot_is_stamped() {
        for (slots, others) in [(4, 2), (64, 2), (64, 15), (64, 16), (64, 17), (64, 62), (4096, 2000)] {
            let stamps = stamps(slots, 0);
            let published = Published(&stamps);
            // The slot before the batch is already in the next lap.
            published.publish(0, 1);
            published.publish(slots as i64, 1);
            for before in (1..=others).rev() {
                published.mark(1, others, before);
                assert_eq!(published.poll(1, slots as i64), 1, "{before} of {others}");
            }
            published.mark(1, others, 0);
            assert_eq!(published.poll(1, slots as i64), 2 + others);
        }
    }

    #[test]
    fn holes_and_stops_are_reported_where_they_are() {
        let stamps = stamps(8, 0);
        let published = Published(&stamps);
        published.publish(0, 2);
        published.mark_holes(2, 2);
        published.publish(4, 3);
        assert_eq!((published.poll(0, 8), published.poll(5, 13)), (7 | HOLES, 7));
        assert_eq!([1, 2, 3, 4].map(|sequence| published.is_hole(sequence)), [false, true, true, false]);
        // The slots in the middle of this batch still have the stamps of the earlier hole.
        published.publish(7, 7);
        assert_eq!((published.poll(7, 14), published.poll(10, 14)), (14, 14));
        assert!(!(7..14).any(|sequence| published.is_hole(sequence)));
        published.stop();
        assert_eq!(
            [8, 13, 14].map(|next| published.poll(next, next + 8)),
            [8, 13, 14].map(|next| next | HALT)
        );
    }

    #[test]
    fn batch_longer_than_a_stamp_records_is_visible_to_its_end() {
        let stamps = stamps(4096, 0);
        let published = Published(&stamps);
        for (claim, count, end) in [(0, 3000, 3000), (3000, 1023, 4023), (4023, 73, 4096)] {
            published.publish(claim, count);
            assert_eq!(published.poll(0, 4096), end);
        }
        assert!((2200..=3000).contains(&published.poll(1500, 2200)));
        assert_eq!(published.poll(1500, 4096), 4096);
    }

    /// A process dies while one of its producers is publishing a batch. The test simulates the crash after
    /// each of the batch's stamps in turn. Other claims before and after the batch are published, aborted, or
    /// written but not published.
    #[test]
    fn claims_of_dead_producers_end_and_published_events_stay() {
        for (others, stamped) in [(0, 0), (2, 1), (40, 0), (40, 1), (40, 3)] {
            let stamps = stamps(256, 0);
            let published = Published(&stamps);
            published.publish(0, 70);
            let (dying, after) = (70, 70 + others + 1);
            let marks = (1..=others).rev().filter(|before| *before == others || before % STAMP_DISTANCE == 0);
            marks.take(stamped).for_each(|before| published.mark(dying, others, before));
            published.publish(after, 3);
            published.mark_holes(after + 3, 1);
            let end = after + 4;
            let mut restored = Vec::new();
            // A stage has stopped in the middle of the first batch. Five more slots are claimed.
            let next =
                published.take_over(7..end + 5, &mut |sequence| restored.push(sequence)).expect("no stop");
            restored.sort_unstable();
            assert_eq!(next, end);
            assert_eq!(restored, (dying..after).chain(end..end + 5).collect::<Vec<_>>());
            assert_eq!(published.poll(0, end), end | HOLES);
            let is_hole = |sequence| (dying..after).contains(&sequence) || sequence == after + 3;
            assert!((0..end).all(|sequence| published.is_hole(sequence) == is_hole(sequence)));
            published.publish(next, 2);
            assert_eq!(published.poll(next, next + 9), next + 2);
        }
    }

    /// If a slot is in the middle of a batch in every lap, it keeps its old stamp. That stamp must be
    /// replaced before the lap number wraps around and matches it again. The worst cases are batches that
    /// wrap around the end of the ring during a lap in which every slot is stamped.
    #[test]
    fn stale_stamps_never_match_a_later_lap() {
        let all = i64::from(FULL_LAP_EVERY);
        for (lap, around) in (all - 5..all).flat_map(|lap| [(lap, [3, 4, 4, 1]), (lap, [1, 4, 4, 3])]) {
            let stamps = stamps(4, 0);
            let published = Published(&stamps);
            let mut claim = 0;
            while claim < 4 << 16 {
                for count in if claim / 4 % all == lap { &around[..] } else { &[4] } {
                    assert!(
                        (claim..claim + 4).all(|next| published.poll(next, claim + 4) == next),
                        "{claim}"
                    );
                    published.publish(claim, *count);
                    claim += *count as i64;
                }
            }
        }
    }

    /// What has happened to a sequence.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum State {
        Claimed,
        Published,
        GivenUp,
    }

    proptest! {
        /// Producers claim one after another and publish in any order. Readers start at arbitrary positions,
        /// and slots are freed when the slowest reader has passed them.
        #[test]
        fn readers_see_exactly_what_is_published(
            size in 0..7_u32,
            lap in prop::sample::select(vec![0, (1 << 13) - 2, (1 << 15) - 2, (1 << 40) - 1]),
            steps in prop::collection::vec((0..4_u8, any::<prop::sample::Index>(), any::<prop::sample::Index>()), 1..200),
        ) {
            let slots = 1_usize << size;
            let first = lap << size;
            let stamps = stamps(slots, first);
            let published = Published(&stamps);
            let mut states = Vec::new();
            let (mut claims, mut slowest) = (Vec::new(), 0);
            for (step, one, other) in steps {
                let end = states.iter().position(|state| *state == State::Claimed).unwrap_or(states.len());
                match step {
                    0 if states.len() < slowest + slots => {
                        let count = 1 + one.index(slowest + slots - states.len());
                        claims.push((states.len(), count));
                        states.resize(states.len() + count, State::Claimed);
                    }
                    1 if !claims.is_empty() => {
                        let (claim, count) = claims.swap_remove(one.index(claims.len()));
                        let sequence = first + claim as i64;
                        let state = if other.index(4) == 0 {
                            published.mark_holes(sequence, count);
                            State::GivenUp
                        } else {
                            published.publish(sequence, count);
                            State::Published
                        };
                        states[claim..claim + count].fill(state);
                    }
                    2 => slowest += one.index(end - slowest + 1),
                    _ => {
                        let next = slowest + one.index(end - slowest + 1);
                        let most = 1 + other.index(slots);
                        let word = published.poll(first + next as i64, first + (next + most) as i64);
                        let seen = (progress::count(word) - first) as usize;
                        prop_assert!((end.min(next + most)..=end).contains(&seen), "{seen} of {next} to {end}");
                        let is_hole = |at: &usize| states[*at] == State::GivenUp;
                        let holes = if (next..seen).any(|at| is_hole(&at)) { HOLES } else { 0 };
                        prop_assert_eq!(word & HOLES, holes);
                        for at in next..seen {
                            prop_assert_eq!(published.is_hole(first + at as i64), is_hole(&at));
                        }
                    }
                }
            }
        }
    }
}
