//! A wait strategy that parks for a limited time.

use std::time::{Duration, Instant};

use super::{Idle, Wait};
use crate::sync::hint;

/// Spins for a few polls, then parks as [`Blocking`](super::Blocking) does. Whenever no event has arrived
/// within the time limit, the stage calls its handler's [`on_timeout`](crate::Handler::on_timeout) on its own
/// thread. Use this to send a heartbeat, flush buffered output, or raise an alarm about a silent feed.
///
/// The timer starts when the spinning ends, and restarts after each call of `on_timeout`. The limit is a
/// minimum, because the kernel's timer and scheduler add delays. Limits below one microsecond are rounded up
/// to one microsecond. The stage never calls `on_timeout` while events keep arriving, however slow the
/// handler is. Only the handler's own events count, not those that are withheld from it or that belong to
/// another worker. If a producer uses this strategy, a timeout only makes it poll again and keep waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeoutBlocking {
    limit: Duration,
    spins: u32,
    /// The number of the last poll. If the next number isn't higher, a new idle period has begun.
    last_poll: u32,
    /// The deadline, or `None` if it is too far away for an [`Instant`].
    deadline: Option<Instant>,
}

const MIN_TIMEOUT: Duration = Duration::from_micros(1);

impl TimeoutBlocking {
    /// Creates a strategy that calls `on_timeout` whenever no event has arrived for `limit`.
    #[must_use]
    pub const fn with_limit(limit: Duration) -> Self {
        Self { limit, spins: 100, last_poll: u32::MAX, deadline: None }
    }

    /// Sets the number of polls before it parks. The default is 100.
    #[must_use]
    pub fn spins(self, spins: u32) -> Self {
        Self { spins, ..self }
    }
}

impl Default for TimeoutBlocking {
    /// Has a limit of 100 ms.
    fn default() -> Self {
        Self::with_limit(Duration::from_millis(100))
    }
}

impl Wait for TimeoutBlocking {
    const BLOCKS: bool = true;
    const TIMES_OUT: bool = true;

    fn timeout_limit(&self) -> Option<Duration> {
        Some(self.limit.max(MIN_TIMEOUT))
    }

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        let same_idle_time = polls > self.last_poll;
        self.last_poll = polls;
        if polls < self.spins {
            hint::spin_loop();
            self.deadline = None;
            return Idle::Look;
        }
        let (now, limit) = (Instant::now(), self.limit.max(MIN_TIMEOUT));
        match self.deadline.filter(|_| same_idle_time) {
            None => {
                self.deadline = now.checked_add(limit);
                Idle::Park(self.deadline.map(|_| limit))
            }
            Some(deadline) if now < deadline => Idle::Park(Some(deadline - now)),
            Some(_) => {
                self.deadline = now.checked_add(limit);
                Idle::Timeout
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::next_poll;

    #[test]
    fn limit_runs_from_the_end_of_spinning_and_again_from_each_timeout() {
        let limit = Duration::from_millis(200);
        let mut wait = TimeoutBlocking::with_limit(limit).spins(2);
        assert_eq!([wait.idle(0), wait.idle(1)], [Idle::Look, Idle::Look]);
        std::thread::sleep(limit);
        assert_eq!(wait.idle(2), Idle::Park(Some(limit)));
        assert!(matches!(wait.idle(3), Idle::Park(Some(left)) if left <= limit));
        std::thread::sleep(limit);
        assert_eq!(wait.idle(4), Idle::Timeout);
        assert!(matches!(wait.idle(5), Idle::Park(Some(left)) if left <= limit));
        std::thread::sleep(limit);
        assert_eq!(wait.idle(6), Idle::Timeout);
    }

    /// The limit also restarts if another strategy has handled the first polls, so that this strategy never
    /// sees poll number 0.
    #[test]
    fn limit_restarts_with_each_idle_time() {
        let limit = Duration::from_millis(20);
        let mut wait = TimeoutBlocking::with_limit(limit).spins(2);
        for first in [300, 300, 5, 5] {
            assert_eq!(wait.idle(first), Idle::Park(Some(limit)));
            std::thread::sleep(limit);
        }
        assert_eq!(wait.idle(6), Idle::Timeout);
    }

    #[test]
    fn limit_of_zero_still_parks_and_the_longest_never_ends() {
        let mut wait = TimeoutBlocking::with_limit(Duration::ZERO).spins(0);
        assert_eq!(wait.idle(0), Idle::Park(Some(MIN_TIMEOUT)));
        let mut wait = TimeoutBlocking::with_limit(Duration::MAX).spins(0);
        assert_eq!((wait.idle(0), wait.idle(1)), (Idle::Park(None), Idle::Park(None)));
    }

    #[test]
    fn timeout_still_comes_after_the_poll_count_has_wrapped() {
        let limit = Duration::from_millis(2);
        let mut wait = TimeoutBlocking::with_limit(limit);
        let mut polls = u32::MAX;
        assert_eq!(wait.idle(polls), Idle::Park(Some(limit)));
        polls = next_poll(polls);
        assert_eq!(wait.idle(polls), Idle::Park(Some(limit)), "the limit restarts when the count wraps");
        std::thread::sleep(limit);
        assert_eq!(wait.idle(next_poll(polls)), Idle::Timeout);
    }
}
