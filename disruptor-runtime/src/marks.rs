//! Which events a stage withholds from downstream stages: one bit per slot.
//!
//! Only the stage's own thread writes its marks, and it does so before it stores its progress word with the
//! flag [`HOLES`](crate::progress::HOLES). Another thread sees the marks once it has loaded that word, or the
//! word of a stage further downstream. A bit is reused for the next event in the same slot. This is safe
//! because that event isn't published until every downstream stage has handled the previous one.

use std::ops::Range;

use crate::Sequence;
use crate::sync::{AtomicU64, OnceLock, Ordering};

const BITS: usize = u64::BITS as usize;

/// The minimum number of marks per stage: one 64-bit word, even if the ring has fewer slots.
pub(crate) const MIN_MARKS: usize = BITS;

/// The marks of a stage: a set bit for each event that it withholds. Empty until [`make`](Self::make) is
/// called.
#[derive(Debug, Default)]
pub(crate) struct Marks(OnceLock<Words>);

#[derive(Debug)]
enum Words {
    /// Only this process uses the marks.
    Own(Box<[AtomicU64]>),
    /// The marks are stored in a segment that several processes share.
    Shared(&'static [AtomicU64]),
}

impl Marks {
    /// Creates the marks of a stage that shares its marks with other processes.
    ///
    /// # Safety
    /// `words` lives as long as the marks.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code))]
    pub(crate) unsafe fn shared(words: *const [AtomicU64]) -> Self {
        // SAFETY: the caller guarantees that no reference outlives the words.
        Self(OnceLock::from(Words::Shared(unsafe { &*words })))
    }

    /// Creates marks for a ring of `slots` slots, unless they already exist.
    pub(crate) fn make(&self, slots: usize) {
        self.0.get_or_init(|| Words::Own((0..slots.div_ceil(BITS)).map(|_| AtomicU64::new(0)).collect()));
    }

    pub(crate) fn are_made(&self) -> bool {
        self.0.get().is_some()
    }

    /// The number of consecutive events that can be marked before a bit is reused. This is the ring size, but
    /// at least 64.
    pub(crate) fn span(&self) -> i64 {
        (self.words().len() * BITS) as i64
    }

    /// Whether this event is withheld.
    #[inline]
    pub(crate) fn has(&self, sequence: Sequence) -> bool {
        let words = self.words();
        let bit = sequence as usize & (words.len() * BITS).wrapping_sub(1);
        // Relaxed: the caller read the sequence from a progress word that was stored after the mark.
        words.get(bit / BITS).is_some_and(|word| word.load(Ordering::Relaxed) >> (bit % BITS) & 1 != 0)
    }

    /// Marks these events as withheld, or clears their marks. Only the stage's own thread may call this.
    pub(crate) fn set(&self, events: Range<Sequence>, withheld: bool) {
        let words = self.words();
        let Range { start: mut next, end } = events;
        while next < end {
            let bit = next as usize & (words.len() * BITS).wrapping_sub(1);
            let Some(word) = words.get(bit / BITS) else { return };
            let count = (BITS - bit % BITS).min((end - next) as usize);
            let mask = u64::MAX >> (BITS - count) << (bit % BITS);
            // Relaxed: no other thread writes, and the store of the stage's word publishes the marks.
            let before = word.load(Ordering::Relaxed);
            word.store(if withheld { before | mask } else { before & !mask }, Ordering::Relaxed);
            next += count as i64;
        }
    }

    /// Clears all marks. No stage may be using them during the call.
    pub(crate) fn clear(&self) {
        // Relaxed: no stage uses the words now, and the next one gets them under a lock.
        self.words().iter().for_each(|word| word.store(0, Ordering::Relaxed));
    }

    #[inline]
    fn words(&self) -> &[AtomicU64] {
        match self.0.get() {
            None => &[],
            Some(Words::Own(words)) => words,
            Some(Words::Shared(words)) => words,
        }
    }
}

#[cfg(all(test, not(any(disruptor_loom, disruptor_shuttle))))]
mod tests {
    use super::*;

    fn marked(marks: &Marks, events: Range<Sequence>) -> Vec<Sequence> {
        events.filter(|sequence| marks.has(*sequence)).collect()
    }

    #[test]
    fn marks_are_set_and_cleared_across_words_and_laps() {
        let marks = Marks::default();
        marks.make(256);
        assert_eq!(marks.span(), 256);
        marks.set(250..330, true);
        assert_eq!(marked(&marks, 200..400), (250..330).collect::<Vec<_>>());
        marks.set(251..329, false);
        assert_eq!(marked(&marks, 200..400), [250, 329]);
        marks.clear();
        assert_eq!(marked(&marks, 0..256), []);
    }

    #[test]
    fn marks_of_a_small_ring_fill_a_whole_word() {
        let marks = Marks::default();
        marks.make(2);
        marks.set(62..65, true);
        assert_eq!((marks.span(), marked(&marks, 10..70)), (64, vec![62, 63, 64]));
    }

    #[test]
    fn marks_never_made_withhold_nothing() {
        let marks = Marks::default();
        marks.set(0..9, true);
        assert!(!marks.are_made() && marked(&marks, 0..9).is_empty());
    }
}
