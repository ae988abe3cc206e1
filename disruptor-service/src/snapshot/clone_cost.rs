//! Decides whether the stages may clone their states for a snapshot, or would pause calls for too long.
//!
//! The alternative to a clone is to compute the states by a replay of the log, while the stages go on.
//!
//! The last clone tells how long the next one takes, unless the states have grown since. Their current size
//! is unknown. But states can only grow much if their stages spend time, and the process's memory grows.

use std::fs;
use std::time::Duration;

/// A clone may pause its stage for this long.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// Cloning a map whose snapshot has this size takes about [`MAX_PAUSE`].
const MAX_QUICK_CLONE_BYTES: usize = 4 << 20;

/// Below this size, the measured time of a clone is ignored. If such a clone was slow, its thread was only
/// preempted.
const MIN_MEASURABLE_BYTES: usize = 64 << 10;

/// Cloning this much memory takes about [`MAX_PAUSE`] if it is in large blocks.
/// In small ones, it takes up to five times as long.
const MAX_GROWTH_BYTES: u64 = 16 << 20;

/// What the run and its process have used so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    /// The time that the stateful workers have spent in their batches.
    pub(crate) busy: Duration,
    /// It is 0 if the system doesn't tell.
    pub(crate) resident_bytes: u64,
}

impl Usage {
    pub(crate) fn now(busy: Duration) -> Self {
        Self { busy, resident_bytes: resident_bytes().unwrap_or(0) }
    }
}

/// Returns the process's resident anonymous memory, which includes the heap but no mapped files. Returns
/// `None` on a system without Linux's `/proc`.
fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// How long it took to clone states whose snapshot has this size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Measurement {
    pub(crate) bytes: usize,
    pub(crate) pause: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct CloneCost {
    last_clone: Option<Measurement>,
    /// The size of the states in the last snapshot.
    last_snapshot_bytes: usize,
    last_snapshot_usage: Usage,
    is_initial_clone_slow: bool,
    has_replay_failed: bool,
    is_replay_forbidden: bool,
}

impl CloneCost {
    /// For a run that is about to load states of this size.
    pub(crate) fn of_loaded(bytes: usize, usage: Usage) -> Self {
        Self { last_snapshot_bytes: bytes, last_snapshot_usage: usage, ..Self::default() }
    }

    /// Records whether a worker's initial state was slow to clone. `time` is how long the clone took.
    pub(crate) fn note_initial_clone(&mut self, time: Duration) {
        self.is_initial_clone_slow |= time > MAX_PAUSE;
    }

    /// Records a snapshot whose states were cloned.
    pub(crate) fn note_clone(&mut self, clone: Measurement, usage: Usage) {
        self.last_clone = Some(clone);
        self.last_snapshot_bytes = clone.bytes;
        self.last_snapshot_usage = usage;
        // If a failed replay of the log has forced this clone, the next snapshot may try a replay again.
        self.has_replay_failed = false;
    }

    /// Records a snapshot whose states were computed by a replay. That measures no clone, so `last_clone`
    /// stays.
    pub(crate) fn note_replay(&mut self, bytes: usize, usage: Usage) {
        self.last_snapshot_bytes = bytes;
        self.last_snapshot_usage = usage;
    }

    /// Makes the next snapshot a clone, because a pause is better than no snapshot.
    pub(crate) fn note_failed_replay(&mut self) {
        self.has_replay_failed = true;
    }

    /// Makes all snapshots of this run clones.
    pub(crate) fn forbid_replays(&mut self) {
        self.is_replay_forbidden = true;
    }

    /// Returns true if the next snapshot's states should be computed by replaying the log, because cloning
    /// the live states might pause the calls for too long.
    pub(crate) fn needs_replay(&self, now: Usage) -> bool {
        if self.has_replay_failed || self.is_replay_forbidden {
            return false;
        }
        // The states' current size is unknown. They can only have grown much since the last snapshot if two
        // things hold: the stages were busy for longer than a clone may take, and the process has gained
        // about as much memory as can be cloned in that time.
        let had_time_to_grow = now.busy > self.last_snapshot_usage.busy + MAX_PAUSE;
        let has_more_memory = now.resident_bytes > self.last_snapshot_usage.resident_bytes + MAX_GROWTH_BYTES;
        let may_have_grown = had_time_to_grow && has_more_memory;
        let is_too_slow = match self.estimated_clone_seconds() {
            Some(seconds) => seconds > MAX_PAUSE.as_secs_f64(),
            None => self.is_initial_clone_slow || self.last_snapshot_bytes > MAX_QUICK_CLONE_BYTES,
        };
        is_too_slow || may_have_grown
    }

    /// Scales the time of the last measured clone to the last snapshot's size. Returns `None` if no clone was
    /// measured, or the states are too small to trust the measurement.
    fn estimated_clone_seconds(&self) -> Option<f64> {
        let measured = self.last_clone?;
        if self.last_snapshot_bytes < MIN_MEASURABLE_BYTES {
            return None;
        }
        let growth = self.last_snapshot_bytes.max(1) as f64 / measured.bytes.max(1) as f64;
        Some(measured.pause.as_secs_f64() * growth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(busy_millis: u64, mebibytes: u64) -> Usage {
        Usage { busy: Duration::from_millis(busy_millis), resident_bytes: mebibytes << 20 }
    }

    fn cloned_in(millis: u64, usage: Usage) -> CloneCost {
        let mut cost = CloneCost::default();
        cost.note_clone(Measurement { bytes: 1 << 20, pause: Duration::from_millis(millis) }, usage);
        cost
    }

    #[test]
    fn a_small_state_is_cloned_until_it_has_had_both_time_and_memory_to_grow() {
        let cost = cloned_in(1, usage(50, 100));
        let later = [usage(9_000, 110), usage(55, 900), usage(9_000, 0), usage(70, 120)];
        assert_eq!(later.map(|now| cost.needs_replay(now)), [false, false, false, true]);
    }

    #[test]
    fn a_large_state_is_replayed_unless_that_has_failed() {
        let now = Usage::default();
        for mut cost in [cloned_in(11, now), CloneCost::of_loaded(5 << 20, now)] {
            assert!(cost.needs_replay(now));
            cost.note_failed_replay();
            assert!(!cost.needs_replay(now));
        }
    }

    #[test]
    fn one_slow_clone_of_a_tiny_state_causes_no_replay() {
        let mut cost = CloneCost::default();
        cost.note_clone(Measurement { bytes: 8, pause: Duration::from_secs(1) }, Usage::default());
        assert!(!cost.needs_replay(Usage::default()));
    }

    #[test]
    fn the_size_of_a_replayed_state_scales_the_time_of_the_last_clone() {
        let now = Usage::default();
        let mut cost = cloned_in(4, now);
        let is_replayed = [3 << 20, 2 << 20].map(|bytes| {
            cost.note_replay(bytes, now);
            cost.needs_replay(now)
        });
        assert_eq!(is_replayed, [true, false]);
    }
}
