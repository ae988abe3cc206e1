//! Exponential backoff with jitter.

use std::time::Duration;

/// The delays between the attempts of an operation that keeps failing.
///
/// The delay doubles up to a maximum. Each delay is shortened by a random amount of up to a quarter, so that
/// callers that failed together don't retry together.
///
/// ```
/// use std::time::Duration;
///
/// use disruptor_engine::supervise::Backoff;
///
/// let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// assert!(backoff.next_delay() <= Duration::from_millis(100));
/// assert!(backoff.next_delay() >= Duration::from_millis(150));
/// backoff.reset();                                            // after a success
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Creates a backoff that starts at `first` and never exceeds `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, next: first }
    }

    /// Returns how long to wait before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next.min(self.max);
        self.next = delay.saturating_mul(2);
        let jitter = (delay / 4).mul_f64(fastrand::f64());
        delay - jitter
    }

    /// Starts again at the first delay.
    #[inline]
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_and_start_again_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(20));
        for _ in 0..2 {
            for seconds in [4, 8, 16, 20, 20] {
                let (delay, full) = (backoff.next_delay(), Duration::from_secs(seconds));
                assert!(full * 3 / 4 <= delay && delay <= full, "{delay:?} for {full:?}");
            }
            backoff.reset();
        }
    }

    #[test]
    fn delays_differ_and_extreme_limits_hold() {
        let mut backoff = Backoff::new(Duration::MAX, Duration::MAX);
        assert_ne!(backoff.next_delay(), backoff.next_delay());
        assert_eq!(Backoff::new(Duration::MAX, Duration::ZERO).next_delay(), Duration::ZERO);
    }
}
