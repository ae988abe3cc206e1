//! Progress words: a count of events, and flags for its readers in the high bits.
//!
//! A stage's word holds the next sequence that the stage will handle, so all lower sequences are done. A
//! single load tells a reader whether there are events, whether the stream has ended, and whether the reader
//! must stop. The hot path reads no other flag. The count has 60 bits, enough for 36 years at one event per
//! nanosecond.

use crate::Sequence;

/// Flag: some of the sequences below the count may be holes, so readers must check each one. A hole is a
/// sequence that was claimed but never published, or that a stage has withheld.
pub(crate) const HOLES: i64 = 1 << 60;
/// Flag: the pipeline is halted, and readers must stop without handling the remaining events.
pub(crate) const HALT: i64 = 1 << 61;
/// Flag: the stream has ended, and the count won't increase any more.
pub(crate) const END: i64 = 1 << 62;
/// The lowest flag bit. A word is below this value if and only if it has no flags.
pub(crate) const FLAGS: i64 = HOLES;

const COUNT: i64 = FLAGS - 1;

/// No claim may extend beyond this sequence. It lies well below the flag bits, because a refused claim
/// temporarily increases the claim counter before it is rolled back. The margin is enough for a thousand such
/// claims, each as large as the largest ring.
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
    plainly_within(word, next, FLAGS / 2)
}

/// Like [`plainly_beyond`], but false if there are more than `most` events.
#[inline(always)]
pub(crate) const fn plainly_within(word: i64, next: Sequence, most: i64) -> bool {
    // This needs only one subtraction and one comparison. If a flag is set, the difference is large. If there
    // are no events, the difference wraps around and is also large.
    (word.wrapping_sub(next).wrapping_sub(1) as u64) < most as u64
}

/// Combines two words for a reader that waits for both. The result has the lower count and the flags of both
/// words. It has the end flag only if the word with the lower count has ended.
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
