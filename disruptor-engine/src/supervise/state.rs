//! What a supervisor remembers between its steps.

use std::collections::VecDeque;
use std::ops::Range;

use disruptor_runtime::Sequence;

use super::Report;
use crate::registry::Counts;

/// A task takes a snapshot once its position has advanced by this many snapshot intervals, even if it has
/// skipped most of those events. Otherwise its old snapshot would keep retention from removing events.
const MAX_SKIPPED_INTERVALS: u64 = 100;

/// A position with its counts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    pub(super) position: Sequence,
    pub(super) counts: Counts,
}

/// When the next snapshot is due.
#[derive(Debug)]
pub(super) struct Snapshots {
    pub(super) interval_events: u64,
    /// The first event that the last snapshot doesn't include.
    pub(super) last_end: Sequence,
    /// The number of events that the task has taken since the last snapshot.
    pub(super) taken: u64,
}

impl Default for Snapshots {
    fn default() -> Self {
        Self { interval_events: 10_000, last_end: 0, taken: 0 }
    }
}

impl Snapshots {
    /// Begins to count from a snapshot of the events below `next`.
    pub(super) fn restart_at(&mut self, next: Sequence) {
        self.last_end = next;
        self.taken = 0;
    }

    /// Whether a snapshot is due, now that the consumer has read the events below `consumer_next`.
    pub(super) fn is_due(&self, consumer_next: Sequence) -> bool {
        // `taken` counts the events that the task has handled since the last snapshot, and not those it
        // skipped.
        let has_taken_enough = self.taken >= self.interval_events;
        // A task may skip most events, so that `taken` barely grows. But retention must keep all events since
        // the last snapshot. So apply a second, larger limit, which counts skipped events too.
        let events_since_snapshot = consumer_next.abs_diff(self.last_end);
        // Divide, because `interval_events * MAX_SKIPPED_INTERVALS` could overflow.
        let has_moved_far = events_since_snapshot / MAX_SKIPPED_INTERVALS >= self.interval_events;
        has_taken_enough || has_moved_far
    }
}

/// The information needed to recover if the batch fails or panics.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) begin: Sequence,
    /// The number of events that the task has taken.
    pub(super) taken: usize,
    pub(super) suspect: Suspect,
}

/// Which event is blamed if the task fails now.
#[derive(Debug, Default)]
pub(super) enum Suspect {
    #[default]
    None,
    /// This event, which is the only one in its batch.
    Event(Sequence),
    /// One of these events, which are all in the same batch.
    Among(Range<Sequence>),
}

impl Batch {
    pub(super) fn at(begin: Sequence) -> Self {
        Self { begin, ..Self::default() }
    }
}

/// What has happened to an event in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    Unfinished,
    Passed,
    /// The event wasn't meant for the task.
    Skipped,
    Filtered,
    Rejected,
    Dead,
}

/// The events between the position and the consumer's next sequence.
#[derive(Debug, Default)]
pub(super) struct Window {
    pub(super) slots: VecDeque<Slot>,
    /// Reports that aren't applied yet, because a dead letter couldn't be written.
    pub(super) reports: VecDeque<Report>,
    /// Whether an event must finish before the next event can be taken.
    pub(super) is_full: bool,
}

impl Window {
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }
}
