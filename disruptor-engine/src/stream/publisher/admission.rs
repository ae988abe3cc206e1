//! Whether a stream accepts events, and up to which size.

use std::sync::atomic::Ordering;

use crate::PublishError;
use crate::lock::lock;
use crate::stream::StreamCore;
use crate::stream::journal::journal_options;

/// How much an event can grow when its timer fires. It loses its due time, and gets the id `timer/SEQUENCE`
/// with its length.
const MAX_FIRING_GROWTH_BYTES: usize =
    size_of::<u16>() + "timer/9223372036854775807".len() - size_of::<u64>();

impl StreamCore {
    /// Fails while replication makes the stream refuse events.
    #[inline]
    pub(super) fn check_accepts_events(&self) -> Result<(), PublishError> {
        self.refusal().map_or(Ok(()), |reason| Err(PublishError::Unavailable { reason }))
    }

    #[inline]
    pub(crate) fn refusal(&self) -> Option<String> {
        // Relaxed: the flag only says whether to take the lock.
        if self.has_refusal.load(Ordering::Relaxed) { lock(&self.refusal).clone() } else { None }
    }

    /// Returns the size of the largest event that fits into a segment.
    pub(super) fn max_storable_bytes(&self) -> usize {
        journal_options(&self.options).max_event_bytes()
    }

    /// Returns the size of the largest timer whose event still fits into a segment when it fires.
    pub(super) fn max_timer_bytes(&self) -> usize {
        self.max_storable_bytes().saturating_sub(MAX_FIRING_GROWTH_BYTES)
    }

    /// Makes publishers reject all events with this reason. `None` lets them accept events again.
    pub(crate) fn refuse_events(&self, reason: Option<String>) {
        let mut refusal = lock(&self.refusal);
        // Relaxed: the flag only says whether to take the lock.
        self.has_refusal.store(reason.is_some(), Ordering::Relaxed);
        *refusal = reason;
    }
}
