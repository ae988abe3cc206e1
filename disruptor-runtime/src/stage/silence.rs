//! Decides when a handler's timeout is due.
//!
//! A wait strategy can't decide that alone. Events that a filter withholds, or that belong to another worker,
//! end its wait although the handler gets none of them.

use std::time::{Duration, Instant};

use crate::memory::StageWords;

/// Measures for how long a handler has had no event.
#[derive(Default)]
pub(super) struct Silence {
    /// The handler's count of events at the last call.
    events: u64,
    due: Option<Instant>,
}

impl Silence {
    /// Returns true if the handler has had no event and no timeout for `limit`. Call this after each batch
    /// and before each wait. It reads the clock only if the handler has had no event since the last call.
    ///
    /// Without a `limit`, the wait strategy has reported a timeout by rules of its own, which is always due.
    #[inline]
    pub(super) fn is_due(&mut self, words: &StageWords, limit: Option<Duration>) -> bool {
        let Some(limit) = limit else { return true };
        let events = words.counters.events();
        if std::mem::replace(&mut self.events, events) != events {
            self.due = None;
            return false;
        }
        let now = Instant::now();
        let is_due = self.due.is_some_and(|due| due <= now);
        if is_due || self.due.is_none() {
            self.due = now.checked_add(limit);
        }
        is_due
    }

    /// Returns the earlier of this handler's next timeout and `other`.
    #[inline]
    pub(super) fn earliest(&self, other: Option<Instant>) -> Option<Instant> {
        match (self.due, other) {
            (Some(due), Some(other)) => Some(due.min(other)),
            (due, other) => due.or(other),
        }
    }
}
