//! A clock that excludes the time during which the process was suspended.

use std::time::{Duration, Instant};

/// The maximum step between two readings. The thread reads the clock more often than this.
const MAX_STEP: Duration = Duration::from_millis(500);

/// A clock that counts only the time during which the node could receive packets. With a normal clock, a node
/// that resumes from a suspension would find all its probes timed out, and declare healthy nodes dead.
pub(super) struct Clock {
    last_reading: Instant,
    now: Duration,
}

impl Clock {
    pub(super) fn new(at: Instant) -> Self {
        Self { last_reading: at, now: Duration::ZERO }
    }

    /// Advances this clock by the real time between the last reading and `at`, and returns its new time. A
    /// step counts as at most `MAX_STEP`, because a longer one means that the process was suspended.
    pub(super) fn advance(&mut self, at: Instant) -> Duration {
        self.now += at.saturating_duration_since(self.last_reading).min(MAX_STEP);
        self.last_reading = at;
        self.now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_of_the_process_counts_half_a_second() {
        let start = Instant::now();
        let mut clock = Clock::new(start);
        assert_eq!(clock.advance(start + Duration::from_millis(200)), Duration::from_millis(200));
        assert_eq!(clock.advance(start + Duration::from_secs(3_600)), Duration::from_millis(700));
        let later = start + Duration::from_millis(3_600_100);
        assert_eq!(clock.advance(later), Duration::from_millis(800));
    }
}
