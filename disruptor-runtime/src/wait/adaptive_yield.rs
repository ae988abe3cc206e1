//! Decides when a spinning waiter yields to other threads.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::sync::{Stopwatch, of_thread, thread};

/// The range of durations that a yield takes if the core is shared with other threads that also yield. A
/// shorter yield means that no other thread was runnable. A longer yield means that another thread used a
/// whole time slice, and yielding to such a thread more often wouldn't help.
const SHARED_TURN: RangeInclusive<Duration> = Duration::from_micros(2)..=Duration::from_micros(200);

/// A waiter that shares its core yields this many times as often.
const TIMES_AS_OFTEN: u32 = 16;

// Whether this thread seems to share its core. The flag is thread-local because the spinning strategies are
// unit structs, and because it applies to every waiter on the thread.
of_thread!(SHARES_CORE: bool = false);

/// Yields at every `interval`th consecutive empty poll, and sooner if the last yield showed that other
/// threads are waiting for this core. Returns whether it yielded.
#[inline]
pub(super) fn yield_if_due(polls: u32, interval: u32) -> bool {
    let short = interval / TIMES_AS_OFTEN;
    let due = polls % short == short - 1 && (polls % interval == interval - 1 || SHARES_CORE.get());
    if due {
        yield_and_time_it();
    }
    due
}

#[cold]
fn yield_and_time_it() {
    if !Stopwatch::can_measure(*SHARED_TURN.start()) {
        return thread::yield_now();
    }
    let mut lap = Stopwatch::NONE;
    lap.turn();
    thread::yield_now();
    SHARES_CORE.set(lap.turn().is_some_and(|turn| SHARED_TURN.contains(&turn)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::PRETENDED_TURN;
    use crate::wait::next_poll;

    const INTERVAL: u32 = 1 << 10;
    /// The duration of a yield that finds no other thread.
    const ALONE: Duration = Duration::from_nanos(350);

    /// Counts the yields in `rounds` times `INTERVAL` polls from `first` on, if each yield takes `turn`.
    fn count_yields(turn: Duration, first: u32, rounds: u32) -> usize {
        PRETENDED_TURN.set(Some(turn));
        let polls = std::iter::successors(Some(first), |polls| Some(next_poll(*polls)));
        let yields =
            polls.take((rounds * INTERVAL) as usize).filter(|polls| yield_if_due(*polls, INTERVAL)).count();
        PRETENDED_TURN.set(None);
        yields
    }

    #[test]
    fn alone_on_a_core_yields_once_per_interval() {
        assert_eq!(count_yields(ALONE, 0, 3), 3);
    }

    #[test]
    fn sharing_a_core_yields_more_often_until_the_others_are_gone() {
        assert_eq!(count_yields(Duration::from_micros(6), 0, 3), 1 + 2 * TIMES_AS_OFTEN as usize);
        // The first early yield detects that the core is no longer shared.
        assert_eq!(count_yields(ALONE, 0, 3), 1 + 3);
    }

    #[test]
    fn wrapped_poll_count_yields_no_more_often() {
        assert_eq!(count_yields(ALONE, u32::MAX, 3), 1 + 2);
    }

    #[test]
    fn clock_that_is_too_coarse_for_a_turn_is_not_used() {
        assert!(Stopwatch::can_measure(Duration::from_secs(10)));
        assert!(!Stopwatch::can_measure(Duration::ZERO));
    }

    #[test]
    fn long_turn_of_another_thread_yields_no_more_often() {
        assert_eq!(count_yields(Duration::from_millis(4), 0, 3), 3);
    }
}
