//! Decides whether the stages may clone their states for a snapshot, or would pause calls for too long.
//!
//! The last clone tells how long the next one takes, unless the states have grown since. Their size is unknown, but
//! growing takes both the time of a stage, and memory of the process.

use std::fs;
use std::time::Duration;

/// A clone may pause its stage for this long.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// Cloning a map whose snapshot has this size takes about [`MAX_PAUSE`].
const MAX_LOADED_BYTES: usize = 4 << 20;

/// So does cloning this much memory in large blocks. In small ones, it takes up to five times as long.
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

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

#[derive(Debug, Default)]
pub(crate) struct CloneCost {
    was_slow: bool,
    /// The usage when `was_slow` held.
    usage: Usage,
    has_replay_failed: bool,
}

impl CloneCost {
    /// For a run that is about to load states of this size.
    pub(crate) fn of_loaded(bytes: usize, usage: Usage) -> Self {
        Self { was_slow: bytes > MAX_LOADED_BYTES, usage, has_replay_failed: false }
    }

    /// For states whose clone has just taken this long.
    pub(crate) fn of_clone(time: Duration, usage: Usage) -> Self {
        Self { was_slow: time > MAX_PAUSE, usage, has_replay_failed: false }
    }

    pub(crate) fn note_initial_clone(&mut self, time: Duration) {
        self.was_slow |= time > MAX_PAUSE;
    }

    /// Makes the next snapshot a clone, because a pause is better than no snapshot.
    pub(crate) fn note_failed_replay(&mut self) {
        self.has_replay_failed = true;
    }

    pub(crate) fn needs_replay(&self, now: Usage) -> bool {
        let had_time_to_grow = now.busy > self.usage.busy + MAX_PAUSE;
        let has_more_memory = now.resident_bytes > self.usage.resident_bytes + MAX_GROWTH_BYTES;
        !self.has_replay_failed && (self.was_slow || had_time_to_grow && has_more_memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(busy_millis: u64, mebibytes: u64) -> Usage {
        Usage { busy: Duration::from_millis(busy_millis), resident_bytes: mebibytes << 20 }
    }

    #[test]
    fn a_small_state_is_cloned_until_it_has_had_both_time_and_memory_to_grow() {
        let cost = CloneCost::of_clone(Duration::from_millis(1), usage(50, 100));
        let later = [usage(9_000, 110), usage(55, 900), usage(9_000, 0), usage(70, 120)];
        assert_eq!(later.map(|now| cost.needs_replay(now)), [false, false, false, true]);
    }

    #[test]
    fn a_large_state_is_replayed_unless_that_has_failed() {
        let now = Usage::default();
        for mut cost in
            [CloneCost::of_clone(Duration::from_millis(11), now), CloneCost::of_loaded(5 << 20, now)]
        {
            assert!(cost.needs_replay(now));
            cost.note_failed_replay();
            assert!(!cost.needs_replay(now));
        }
    }
}
