//! When the groups of a node wake up. With thousands of groups, timers of their own would cost a core.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Idle groups look at their hosts this often in total, within the bounds for each group.
const IDLE_TURN_INTERVAL: Duration = Duration::from_millis(8);
const MIN_IDLE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(8);

pub(crate) struct Turns {
    /// When the node has started.
    pub(crate) started: Instant,
    /// The number of groups that haven't stopped.
    pub(crate) groups: watch::Sender<usize>,
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self { started: Instant::now(), groups: watch::Sender::default() }
    }

    /// Returns the next multiple of the interval, so that the timers of all groups share a wake-up.
    pub(crate) fn next(&self, interval: Duration) -> Instant {
        let now_millis = self.started.elapsed().as_millis() as u64;
        let interval_millis = interval.as_millis().max(1) as u64;
        self.started + Duration::from_millis((now_millis / interval_millis + 1) * interval_millis)
    }

    /// Returns how often an idle group polls its `Host`, which has no way to announce a change. The interval
    /// grows with the number of groups, to limit the node's wake-ups.
    pub(crate) fn idle_interval(&self) -> Duration {
        (IDLE_TURN_INTERVAL * *self.groups.borrow() as u32).clamp(MIN_IDLE_INTERVAL, MAX_IDLE_INTERVAL)
    }
}
