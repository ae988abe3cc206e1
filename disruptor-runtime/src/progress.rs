//! Progress words: a count of events, and flags for its readers in the high bits.
//!
//! A stage's word is the next sequence that it will handle, so everything below it is done. A single load
//! tells a reader that there are events, that there will be no more, or that it must stop: the hot path reads
//! no other flag. The count has 60 bits, which last 36 years at one event per nanosecond.

use crate::Sequence;

/// A sequence at or below this one was claimed and never published, so readers must check for holes.
pub(crate) const HOLES: i64 = 1 << 60;
/// Stop without handling the rest.
pub(crate) const HALT: i64 = 1 << 61;
/// The count is final.
pub(crate) const END: i64 = 1 << 62;
/// The lowest flag: a word without flags is below it, and a word with flags isn't.
pub(crate) const FLAGS: i64 = HOLES;

const COUNT: i64 = FLAGS - 1;

/// No claim reaches beyond this. Refused claims also count until they are rolled back: below the flags there
/// is room for a thousand claims the size of the largest ring.
pub(crate) const LAST: i64 = FLAGS - (1 << 50);

/// The count in a word.
#[inline(always)]
pub(crate) const fn count(word: i64) -> Sequence {
    word & COUNT
}

/// True if a reader that has handled everything below `next` may continue immediately: there are more events,
/// and no flag is set.
#[inline(always)]
pub(crate) const fn plainly_beyond(word: i64, next: Sequence) -> bool {
    // One subtraction and one comparison: a flag makes the difference large, and a lack of events makes it
    // wrap.
    (word.wrapping_sub(next).wrapping_sub(1) as u64) < (FLAGS / 2) as u64
}

/// Combines two words for a reader of both: the lower count, the flags of both, and an end only if the lower
/// word has ended.
#[inline(always)]
pub(crate) fn join(a: i64, b: i64) -> i64 {
    if (a | b) < FLAGS { if a < b { a } else { b } } else { join_flagged(a, b) }
}

#[cold]
fn join_flagged(a: i64, b: i64) -> i64 {
    let (low, high) = if count(a) <= count(b) { (a, b) } else { (b, a) };
    let end = if count(a) == count(b) { (a | b) & END } else { low & END };
    count(low) | end | ((low | high) & (HALT | HOLES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plainly_beyond_needs_more_events_and_no_flag() {
        assert!(plainly_beyond(1, 0));
        assert!(!plainly_beyond(0, 0));
        assert!(!plainly_beyond(5, 9));
        for flag in [HOLES, HALT, END] {
            assert!(!plainly_beyond(1 | flag, 0));
            assert!(!plainly_beyond((FLAGS / 4) | flag, 3));
        }
        assert!(plainly_beyond(FLAGS / 2 - 1, FLAGS / 2 - 2));
    }

    #[test]
    fn join_ends_only_if_the_lower_word_ends() {
        assert_eq!(join(3, 7), 3);
        assert_eq!(join(3 | END, 7), 3 | END);
        assert_eq!(join(3, 7 | END), 3);
        assert_eq!(join(7, 7 | END), 7 | END);
        assert_eq!(join(3, 7 | HALT), 3 | HALT);
        assert_eq!(join(3 | HOLES, 7 | END), 3 | HOLES);
        assert_eq!(join(3 | END | HALT, 2), 2 | HALT);
    }
}
