//! Tracks the keys of events that are published but not yet committed, for conditional appends.
//!
//! Tracking begins with a stream's first conditional append. Publishers record their keys while they hold the
//! queue's lock, and a conditional append checks the records under the same lock, so no event can get in
//! between unnoticed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

use disruptor_runtime::Sequence;

use super::Signal;
use super::batch::Encoded;
use crate::envelope::Event;
use crate::index::hash;
use crate::lock::lock;

#[derive(Debug, Default)]
pub(super) struct InFlight {
    is_tracking: AtomicBool,
    records: Mutex<Records>,
}

#[derive(Debug, Default)]
pub(super) struct Records {
    /// The keys of all events from this sequence on are tracked.
    tracked_from: Option<Sequence>,
    published: VecDeque<Published>,
    /// For each running check, the sequence from which that check needs the records.
    checks: Vec<Sequence>,
}

/// An event with a key.
#[derive(Debug)]
struct Published {
    hash: u64,
    epoch: usize,
    /// The sequence after the last event of the call that published the event.
    end: Sequence,
}

impl InFlight {
    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        lock(&self.records)
    }

    /// Records the keys of newly published events, so that conditional appends can see them before they are
    /// committed. The queue must be locked.
    #[inline]
    pub(super) fn record_keys(&self, events: Encoded<'_>, epoch: usize, first: Sequence, signal: &Signal) {
        // Relaxed: the queue's lock orders this load and the store in `start_tracking`.
        if self.is_tracking.load(Ordering::Relaxed) {
            let mut records = self.records();
            records.forget_below(signal.committed());
            let end = first + events.ends.len() as Sequence;
            let mut last_key = None;
            for key in events.iter().filter_map(Event::key_of) {
                // Consecutive events with one key need only one record.
                if last_key != Some(key) {
                    records.published.push_back(Published { hash: hash(key), epoch, end });
                    last_key = Some(key);
                }
            }
        }
    }

    /// Makes publishers record the keys of their events. Returns the sequence from which all keys are
    /// recorded.
    ///
    /// `next_sequence` must lock the queue, and return its next sequence. The lock ensures that every later
    /// publisher sees `is_tracking`.
    pub(super) fn start_tracking(&self, next_sequence: impl FnOnce() -> Sequence) -> Sequence {
        if let Some(tracked_from) = self.records().tracked_from {
            return tracked_from;
        }
        // Relaxed: the queue's lock in `next_sequence` orders this store and the load in `record_keys`.
        self.is_tracking.store(true, Ordering::Relaxed);
        let next = next_sequence();
        // Another thread may have begun the tracking meanwhile. Its sequence then stays.
        *self.records().tracked_from.get_or_insert(next)
    }

    /// Frees the records of a stream that goes idle. All its events are committed.
    pub(super) fn release_memory(&self) {
        let mut records = self.records();
        records.forget_below(Sequence::MAX);
        records.published.shrink_to_fit();
    }
}

impl Records {
    /// Drops the records of the events below `committed`, except those that a running check still needs.
    fn forget_below(&mut self, committed: Sequence) {
        let needed = self.checks.iter().copied().fold(committed, Sequence::min);
        while self.published.pop_front_if(|event| event.end <= needed).is_some() {}
    }

    /// Keeps the keys of all events from the sequence `committed` on until [`end_check`](Self::end_check),
    /// even if those events are committed meanwhile. A conditional append needs them to check its condition.
    pub(super) fn begin_check(&mut self, committed: Sequence) {
        self.forget_below(committed);
        self.checks.push(committed);
    }

    /// Ends the check that `begin_check` has registered with this sequence, so that its records may be
    /// dropped.
    pub(super) fn end_check(&mut self, committed: Sequence) {
        if let Some(index) = self.checks.iter().position(|from| *from == committed) {
            self.checks.swap_remove(index);
        }
    }

    /// Whether an event with this key may be at the sequence `from` or later.
    ///
    /// Events of earlier epochs are ignored: they are either lost, or below the first sequence of the current
    /// queue.
    pub(super) fn may_have_key(&self, key: &str, epoch: usize, from: Sequence) -> bool {
        let hash = hash(key.as_bytes());
        // False positives are possible. Two keys can have the same hash, and `record.end` is the end of the
        // whole publish call, so the event itself can be below `from`.
        let is_recent = |record: &Published| record.epoch >= epoch && record.end > from;
        self.published.iter().any(|record| record.hash == hash && is_recent(record))
    }
}
