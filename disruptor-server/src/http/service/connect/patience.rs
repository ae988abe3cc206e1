//! Measures how long a connection has been stuck, without reading the clock for each call.

use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The longest time between two checks.
const MAX_TICK: Duration = Duration::from_secs(1);
const MIN_TICK: Duration = Duration::from_millis(10);

/// Says when to check a connection. Ticks that a busy server misses aren't counted, so that clients aren't
/// blamed for a slow server.
pub(super) struct Ticks(Interval);

impl Ticks {
    /// Creates a timer for checking timeouts, of which `limit` is the shortest.
    pub(super) fn new(limit: Duration) -> Self {
        let period = (limit / 4).clamp(MIN_TICK, MAX_TICK);
        let mut interval = interval_at(Instant::now() + period, period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self(interval)
    }

    /// If a tick is due, returns the time to count as passed since the last tick. That is always one period,
    /// even if the tick is late, so that clients aren't blamed for a slow server.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Option<Duration> {
        self.0.poll_tick(context).is_ready().then(|| self.0.period())
    }
}

/// Measures how long some awaited work has made no progress.
#[derive(Default)]
pub(super) struct Stall {
    /// The work's counter at the last tick.
    progress: Option<u64>,
    stuck: Duration,
}

impl Stall {
    /// Returns for how long `progress` has stayed the same. Call this at every tick, with the tick's length.
    /// `progress` is a counter that changes whenever the awaited work advances, or `None` if nothing is
    /// awaited, which resets the time.
    pub(super) fn stuck_for(&mut self, progress: Option<u64>, tick: Duration) -> Duration {
        let is_stuck = progress.is_some() && progress == self.progress;
        self.stuck = if is_stuck { self.stuck + tick } else { Duration::ZERO };
        self.progress = progress;
        self.stuck
    }
}
