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

/// After this many yields in a row that found no other thread, the core counts as free.
const MAX_LONE_YIELDS: u32 = 8;

// What the last yields have shown. The values are thread-local because the spinning strategies are unit
// structs, and because they apply to every waiter on the thread.
of_thread!(SHARES_CORE: bool = false);
of_thread!(LONE_YIELDS: u32 = 0);

/// Yields at every `interval`th consecutive empty poll, and sooner if the last yield showed that other
/// threads are waiting for this core. Returns whether it yielded.
///
/// An event that arrives during a yield waits for about a microsecond. So the interval, which is a power of
/// two, doubles with each yield that finds no other thread.
#[inline]
pub(super) fn yield_if_due(polls: u32, interval: u32) -> bool {
    let short = interval / TIMES_AS_OFTEN;
    if polls % short != short - 1 {
        return false;
    }
    let last_of_interval = (interval << LONE_YIELDS.get()) - 1;
    let due = SHARES_CORE.get() || polls & last_of_interval == last_of_interval;
    if due {
        yield_and_time_it();
    }
    due
}

/// Whether the last yields of this thread have all found no other thread.
#[inline]
pub(super) fn is_core_free() -> bool {
    LONE_YIELDS.get() == MAX_LONE_YIELDS
}

#[cold]
pub(super) fn yield_and_time_it() {
    if !Stopwatch::can_measure(*SHARED_TURN.start()) {
        return thread::yield_now();
    }
    let mut lap = Stopwatch::NONE;
    lap.turn();
    thread::yield_now();
    let turn = lap.turn();
    SHARES_CORE.set(turn.is_some_and(|turn| SHARED_TURN.contains(&turn)));
    let was_alone = turn.is_some_and(|turn| turn < *SHARED_TURN.start());
    LONE_YIELDS.set(if was_alone { MAX_LONE_YIELDS.min(LONE_YIELDS.get() + 1) } else { 0 });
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
    fn each_lone_yield_doubles_the_interval_until_another_thread_appears() {
        assert_eq!(count_yields(ALONE, 0, 8), 4, "after 1, 2, 4 and 8 intervals");
        assert_eq!(count_yields(ALONE, 0, 15), 0);
        assert_eq!(count_yields(Duration::from_millis(4), 0, 18), 3);
    }

    #[test]
    fn default_wait_spins_longer_only_while_its_core_is_free() {
        use crate::wait::{Idle, PhasedBackoff, Wait};
        let parks_at = |turn, mut wait: PhasedBackoff<crate::wait::Blocking>| {
            PRETENDED_TURN.set(Some(turn));
            (0..).find(|polls| wait.idle(*polls) != Idle::Look).expect("it parks")
        };
        let wait = PhasedBackoff::before(crate::wait::Blocking::after(0));
        let shared = Duration::from_micros(6);
        assert_eq!([ALONE, ALONE, shared, shared].map(|turn| parks_at(turn, wait)), [300, 2_200, 2_200, 300]);
        assert_eq!([ALONE; 2].map(|turn| parks_at(turn, wait.phases(100, 200))), [300; 2]);
    }

    #[test]
    fn sharing_a_core_yields_more_often_until_the_others_are_gone() {
        assert_eq!(count_yields(Duration::from_micros(6), 0, 3), 1 + 2 * TIMES_AS_OFTEN as usize);
        // The first early yield detects that the core is no longer shared.
        assert_eq!(count_yields(ALONE, 0, 3), 1 + 1);
    }

    #[test]
    fn wrapped_poll_count_yields_no_more_often() {
        assert_eq!(count_yields(Duration::from_millis(4), u32::MAX, 3), 1 + 2);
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
