//! When the Raft groups of a node wake up. With thousands of groups, timers of their own would cost a core.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// How often an active group looks at its host, as long as at most `ACTIVE_GROUPS_PER_INTERVAL` are active.
pub(crate) const TURN_INTERVAL: Duration = Duration::from_millis(20);
const ACTIVE_GROUPS_PER_INTERVAL: u32 = 8;

/// The status of an active group is at most this old, however many are active.
const MAX_ACTIVE_INTERVAL: Duration = TURN_INTERVAL.saturating_mul(8);

/// Idle groups look at their hosts this often in total, within the bounds for each group.
const IDLE_TURN_INTERVAL: Duration = Duration::from_millis(8);
const MIN_IDLE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(8);

/// Times the turns in which groups wake up and poll their hosts. Active groups get more turns than idle ones.
pub(crate) struct Turns {
    /// When the node has started.
    pub(crate) started: Instant,
    /// The number of groups that haven't stopped.
    pub(crate) running_groups: watch::Sender<usize>,
    /// The number of active groups that wait for their turn. Relaxed: it guards no other data.
    active_groups: AtomicU32,
}

/// Counts a group as active, until it is dropped.
pub(crate) struct Active<'a>(&'a Turns);

impl Drop for Active<'_> {
    fn drop(&mut self) {
        // Relaxed: the count guards no other data.
        self.0.active_groups.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            running_groups: watch::Sender::default(),
            active_groups: AtomicU32::new(0),
        }
    }

    /// Returns the time of a group's next turn: the next multiple of `interval` since the node's start. The
    /// timers of all groups with this interval then share one wake-up.
    pub(crate) fn next_turn_at(&self, interval: Duration) -> Instant {
        let now_millis = self.started.elapsed().as_millis() as u64;
        let interval_millis = interval.as_millis().max(1) as u64;
        self.started + Duration::from_millis((now_millis / interval_millis + 1) * interval_millis)
    }

    pub(crate) fn count_as_active(&self) -> Active<'_> {
        // Relaxed: the count guards no other data.
        self.active_groups.fetch_add(1, Ordering::Relaxed);
        Active(self)
    }

    /// Returns how often an active Raft group polls its `Host`.
    ///
    /// The interval grows with the number of active groups. Otherwise, polling would hold up the elections
    /// after a restart, when all groups are active.
    pub(crate) fn active_interval(&self) -> Duration {
        // Relaxed: the count guards no other data.
        let active_groups = self.active_groups.load(Ordering::Relaxed);
        // Two groups may read different counts, and so get different intervals. Round up to a power of two:
        // the longer interval is then a multiple of the shorter one, so the groups still share wake-ups.
        let factor = active_groups.div_ceil(ACTIVE_GROUPS_PER_INTERVAL).next_power_of_two();
        (TURN_INTERVAL * factor).min(MAX_ACTIVE_INTERVAL)
    }

    /// Returns how often an idle group polls its `Host`, which has no way to announce a change. The interval
    /// grows with the number of groups, to limit the node's wake-ups.
    pub(crate) fn idle_interval(&self) -> Duration {
        (IDLE_TURN_INTERVAL * *self.running_groups.borrow() as u32)
            .clamp(MIN_IDLE_INTERVAL, MAX_IDLE_INTERVAL)
    }
}
