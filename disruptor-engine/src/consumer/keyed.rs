//! Consumers that receive only the events of one key.
//!
//! The index finds events by the hash of their key, so each hit's key is checked again.

use std::collections::VecDeque;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::Consumer;
use crate::ConsumeError;
use crate::envelope::Event;
use crate::index::{Hit, HitReader};

/// The key of a consumer, and the events that the index has found for it.
#[derive(Debug, Default)]
pub(super) struct KeyFilter {
    key: String,
    /// All hits from the consumer's next event up to `searched_until`.
    hits: VecDeque<Hit>,
    /// The last lookup has searched the events below this sequence.
    searched_until: Sequence,
    /// The index couldn't be written, so the consumer reads every event below this sequence.
    unindexed_until: Sequence,
    reader: HitReader,
}

impl KeyFilter {
    pub(super) fn matches(&self, stored: &[u8]) -> bool {
        Event::key_of(stored) == Some(self.key.as_bytes())
    }

    /// Forgets the results of the last index lookup, and frees their memory. This is necessary whenever the
    /// consumer moves back, because those results lack the earlier events.
    pub(super) fn clear(&mut self) {
        self.hits = VecDeque::new();
        self.searched_until = 0;
        self.reader = HitReader::default();
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.hits.capacity() * size_of::<Hit>() + self.reader.held_bytes()
    }
}

impl Consumer {
    /// Makes the consumer skip all events that don't have this [key](crate::Message::key). The consumer finds
    /// stored events through the stream's index, so it doesn't read the other events.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<String>) -> Self {
        self.key_filter = Some(Box::new(KeyFilter { key: key.into(), ..KeyFilter::default() }));
        // The fast path doesn't check the keys of events.
        self.may_use_fast_path = false;
        self
    }

    /// Whether the consumer receives only the events of [one key](Self::with_key).
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.key_filter.is_some()
    }

    /// Moves to the next event that may have the consumer's key. Returns false if no such event has been
    /// found yet.
    pub(super) fn skip_to_key_candidate(&mut self) -> Result<bool, ConsumeError> {
        let limit = self.limit();
        if !self.search_index_if_useful(limit)? {
            // Without the index, any event may have the key, so stay at the next one.
            return Ok(true);
        }

        let Some(filter) = &mut self.key_filter else { return Ok(true) };
        let Some(hit) = filter.hits.front().copied() else {
            // No hit is left, so no event below `searched_until` has the key.
            self.next = filter.searched_until;
            filter.clear();
            return Ok(false);
        };
        if hit.sequence >= limit {
            // An upstream consumer was moved back since the search, so `limit` has dropped. Keep the hit for
            // later. The events before the hit lack the key, so skip to `limit`.
            self.next = self.next.max(limit);
            return Ok(false);
        }
        let stored = filter.reader.read(&self.core.tail(), &hit)?;
        // Reuse the batch's memory, unless it is shared.
        let mut reused = Arc::try_unwrap(std::mem::take(&mut self.batch)).unwrap_or_default();
        reused.begin(hit.sequence);
        reused.push(stored);
        self.batch = Arc::new(reused);
        filter.hits.pop_front();
        self.next = hit.sequence;
        Ok(true)
    }

    /// Returns whether an index search covers the event `self.next`. If none does yet, this searches the
    /// index up to `limit`, where that is useful. After `false`, the caller must check the event's key
    /// itself.
    fn search_index_if_useful(&mut self, limit: Sequence) -> Result<bool, ConsumeError> {
        let Some(filter) = &mut self.key_filter else { return Ok(false) };
        if self.next < filter.searched_until {
            return Ok(true);
        }
        // Checking the keys of events in memory is faster than searching the index.
        // And an earlier search has shown that the index lacks the events below `unindexed_until`.
        if self.batch.get(self.next).is_some()
            || (self.is_live && self.core.batch_cache.find(self.next).is_some())
            || self.next < filter.unindexed_until
        {
            return Ok(false);
        }
        let lookup = self.core.find_hits(&filter.key, self.next..limit)?;
        let oldest_in_journal = lookup.indexed.start;
        // A replica's journal may still have events that the leader has let expire.
        let oldest_readable = oldest_in_journal.max(self.core.first_visible());
        if self.next < oldest_readable {
            return Err(ConsumeError::Gone { wanted: self.next, first: oldest_readable });
        }
        if self.next >= lookup.indexed.end {
            // The index ends too early, because it couldn't be written. Read every event up to `limit` before
            // asking the index again.
            filter.unindexed_until = limit;
            return Ok(false);
        }
        filter.hits = lookup.found.into();
        filter.searched_until = lookup.indexed.end;
        // `filter.reader` reads the hits, so the sequential `file_reader` is no longer needed.
        self.file_reader = None;
        Ok(true)
    }
}
