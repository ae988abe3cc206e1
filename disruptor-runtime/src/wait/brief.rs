//! Polls for a moment before a sleep, while calls follow each other closely.
//!
//! Waking a thread whose core has gone idle takes tens of microseconds, which is as long as a fast disk's
//! sync. Polling saves that, but only helps while the core has nothing better to do.

use std::time::{Duration, Instant};

use crate::sync::thread;

/// A thread polls for at most this long, and only if its last wait was shorter. A longer yield has given a
/// busy thread its whole time slice, and a sleeper would have preempted that thread.
const SHORT_TIME: Duration = Duration::from_millis(1);

/// The kernel looks for a better core mostly when it wakes a thread. Without a sleep now and then, two
/// polling threads stay on one core while the other is idle.
const WAITS_PER_SLEEP: u64 = 64;

/// After a slow yield, a thread doesn't poll for a pause, which doubles if the next one follows soon.
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// What a thread has learned from its last waits.
#[derive(Debug, Default)]
pub struct BriefPolling {
    /// How many waits in a row were short.
    short_waits: u64,
    pause: Duration,
    paused_until: Option<Instant>,
}

/// A wait that [`BriefPolling::poll`] has begun. Drop it once the wait is over.
#[derive(Debug)]
#[must_use = "it measures the wait"]
pub struct TimedWait<'a> {
    polling: &'a mut BriefPolling,
    began: Instant,
}

impl BriefPolling {
    /// Polls `is_ready` for as long as that is worthwhile. The caller must then wait as it would without it.
    pub fn poll(&mut self, mut is_ready: impl FnMut() -> bool) -> TimedWait<'_> {
        let began = Instant::now();
        let mut now = began;
        while self.may_poll(began, now) && !is_ready() {
            thread::yield_now();
            let before = std::mem::replace(&mut now, Instant::now());
            self.note_yield(before, now);
        }
        TimedWait { polling: self, began }
    }

    fn may_poll(&self, began: Instant, now: Instant) -> bool {
        !self.short_waits.is_multiple_of(WAITS_PER_SLEEP)
            && now - began < SHORT_TIME
            && self.paused_until.is_none_or(|end| now >= end)
    }

    fn note_yield(&mut self, began: Instant, ended: Instant) {
        if ended - began >= SHORT_TIME {
            let has_recurred = self.paused_until.is_some_and(|end| began < end + MIN_PAUSE);
            self.pause = if has_recurred { (2 * self.pause).min(MAX_PAUSE) } else { MIN_PAUSE };
            self.paused_until = Some(ended + self.pause);
        }
    }
}

impl Drop for TimedWait<'_> {
    fn drop(&mut self) {
        let was_short = self.began.elapsed() < SHORT_TIME;
        self.polling.short_waits = if was_short { self.polling.short_waits + 1 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_needs_a_short_wait_before_it_and_ends_by_itself() {
        let mut polling = BriefPolling::default();
        let mut wait = polling.poll(|| unreachable!("the first wait sleeps"));
        wait.began -= SHORT_TIME;
        drop(wait);
        assert_eq!(polling.short_waits, 0);
        polling.short_waits = 1;
        let mut polls = 0;
        drop(polling.poll(|| {
            polls += 1;
            false
        }));
        assert!(polls > 0);
        assert_eq!(polling.short_waits, 0);
    }

    #[test]
    fn slow_yields_in_a_row_pause_polling_for_ever_longer() {
        let mut polling = BriefPolling { short_waits: 1, ..BriefPolling::default() };
        let mut now = Instant::now();
        polling.note_yield(now, now + SHORT_TIME / 2);
        for pause in (0..10).map(|doublings| (MIN_PAUSE * (1 << doublings)).min(MAX_PAUSE)) {
            assert!(polling.may_poll(now, now));
            polling.note_yield(now, now + SHORT_TIME);
            now += pause;
            assert!(!polling.may_poll(now, now));
            now += SHORT_TIME;
        }
        now += MIN_PAUSE;
        polling.note_yield(now, now + SHORT_TIME);
        assert_eq!(polling.pause, MIN_PAUSE);
    }
}
