//! Consumers that receive only the events of one key.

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
    /// All candidates from the consumer's next event up to `end`.
    hits: VecDeque<Hit>,
    end: Sequence,
    /// The index couldn't be written, so the consumer reads every event below this sequence.
    scans_until: Sequence,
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
        self.end = 0;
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
        self.key = Some(Box::new(KeyFilter { key: key.into(), ..KeyFilter::default() }));
        self.takes_batches = false;
        self
    }

    /// Whether the consumer receives only the events of [one key](Self::with_key).
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Moves to the next event that may have the key, and returns true. That is simply the next event if the
    /// index isn't used. Returns false if no such event was found, after moving past the events that were
    /// searched.
    pub(super) fn skip_to_key(&mut self) -> Result<bool, ConsumeError> {
        let limit = self.limit();
        let uses_index = self.update_hits(limit)?;
        if !uses_index {
            return Ok(true);
        }
        let Some(filter) = &mut self.key else { return Ok(true) };
        let Some(hit) = filter.hits.front().copied() else {
            self.next = filter.end;
            filter.clear();
            return Ok(false);
        };
        if hit.sequence >= limit {
            // An upstream consumer was moved back after the lookup.
            self.next = self.next.max(limit);
            return Ok(false);
        }
        let stored = filter.reader.read(&self.core.tail(), &hit)?;
        let mut batch = Arc::try_unwrap(std::mem::take(&mut self.batch)).unwrap_or_default();
        batch.begin(hit.sequence);
        batch.push(stored);
        filter.hits.pop_front();
        self.batch = Arc::new(batch);
        self.next = hit.sequence;
        Ok(true)
    }

    /// Looks up the key's events below `limit`, unless the last lookup still covers the next event. Returns
    /// false if the next event is to be read without the index.
    fn update_hits(&mut self, limit: Sequence) -> Result<bool, ConsumeError> {
        let Some(filter) = &mut self.key else { return Ok(false) };
        if self.next < filter.end {
            return Ok(true);
        }
        // A live consumer has the new events in memory, and filtering them is faster than a lookup.
        let is_in_memory = self.batch.get(self.next).is_some()
            || (self.is_live && self.core.window.find(self.next).is_some());
        if is_in_memory || self.next < filter.scans_until {
            return Ok(false);
        }
        let lookup = self.core.find_hits(&filter.key, self.next..limit)?;
        let first = lookup.indexed.start.max(self.core.first_visible());
        if self.next < first {
            return Err(ConsumeError::Gone { wanted: self.next, first });
        }
        if self.next >= lookup.indexed.end {
            filter.scans_until = limit;
            return Ok(false);
        }
        filter.hits = lookup.found.into();
        filter.end = lookup.indexed.end;
        self.follow = None;
        Ok(true)
    }
}
