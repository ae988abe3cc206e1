//! Consumers that receive only the events of one key.
//!
//! The stream's index finds events by the hash of their key. A *hit* is an event that it has found, and may
//! still have another key with the same hash. A consumer's field `next` is the sequence of its next event,
//! and a `limit` is the sequence below which the consumer may read now.

use std::collections::VecDeque;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::Consumer;
use crate::ConsumeError;
use crate::envelope::Event;
use crate::index::{Hit, HitReader};
use crate::stream::batch::Batch;

/// The key of a consumer, and the events that the index has found for it.
#[derive(Debug, Default)]
pub(super) struct KeyFilter {
    key: String,
    /// All hits from the consumer's next event up to `end`.
    hits: VecDeque<Hit>,
    /// The last lookup has searched the events below this sequence.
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
        // Each event's key must be checked, so turn off the fast path that delivers a batch's events
        // unchecked.
        self.takes_batches = false;
        self
    }

    /// Whether the consumer receives only the events of [one key](Self::with_key).
    #[must_use]
    pub fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Moves to the next event that may have the key. Returns false if it has found none yet.
    pub(super) fn skip_to_key(&mut self) -> Result<bool, ConsumeError> {
        let limit = self.limit();
        let uses_index = self.update_hits(limit)?;
        if !uses_index {
            // Without the index, any event may have the key, so stay at the next one.
            return Ok(true);
        }
        self.skip_to_hit(limit)
    }

    /// Moves to the next event that the index has found, and loads it. If there is none below `limit`, this
    /// moves past the events that were searched, and returns false.
    fn skip_to_hit(&mut self, limit: Sequence) -> Result<bool, ConsumeError> {
        let Some(filter) = &mut self.key else { return Ok(true) };
        let Some(hit) = filter.hits.front().copied() else {
            // No hit is left, so no event below `end` has the key.
            self.next = filter.end;
            filter.clear();
            return Ok(false);
        };
        if hit.sequence >= limit {
            // An upstream consumer was moved back after the lookup, which has lowered `limit`. Keep the hit
            // for later. No event before the hit has the key, so skip to `limit`, but never move back.
            self.next = self.next.max(limit);
            return Ok(false);
        }
        let stored = filter.reader.read(&self.core.tail(), &hit)?;
        replace_with_one_event(&mut self.batch, hit.sequence, stored);
        filter.hits.pop_front();
        self.next = hit.sequence;
        Ok(true)
    }

    /// Returns true if the hits tell which events from `next` on may have the key. If the last lookup doesn't
    /// cover `next`, this may make a new one, up to `limit`. Returns false if the consumer must read the next
    /// event without the index.
    fn update_hits(&mut self, limit: Sequence) -> Result<bool, ConsumeError> {
        let Some(filter) = &self.key else { return Ok(false) };
        // The last lookup still covers the event.
        if self.next < filter.end {
            return Ok(true);
        }
        // Filtering events in memory is faster than a lookup.
        if self.has_next_in_memory() {
            return Ok(false);
        }
        // An earlier lookup has shown that the index lacks the event.
        if self.next < filter.scans_until {
            return Ok(false);
        }
        self.look_up_hits(limit)
    }

    /// Whether the next event is in the consumer's batch or, for a live consumer, in the stream's memory.
    #[inline]
    fn has_next_in_memory(&self) -> bool {
        self.batch.get(self.next).is_some() || (self.is_live && self.core.window.find(self.next).is_some())
    }

    /// Asks the index for the key's events from the next event up to `limit`, and stores them as the hits.
    /// Returns false if the index doesn't reach the next event. Fails if that event was removed.
    fn look_up_hits(&mut self, limit: Sequence) -> Result<bool, ConsumeError> {
        let Some(filter) = &mut self.key else { return Ok(false) };
        let lookup = self.core.find_hits(&filter.key, self.next..limit)?;
        // Find the oldest event that may still be read. The indexed range begins with the oldest event in the
        // journal. On a replica, `first_visible` may be later, if the leader has let more events expire.
        let first = lookup.indexed.start.max(self.core.first_visible());
        if self.next < first {
            return Err(ConsumeError::Gone { wanted: self.next, first });
        }
        if self.next >= lookup.indexed.end {
            // The index couldn't be written, so read every event up to `limit` before trying again.
            filter.scans_until = limit;
            return Ok(false);
        }
        filter.hits = lookup.found.into();
        filter.end = lookup.indexed.end;
        // The hits are read through `filter.reader`. So close `follow`, which reads the journal in order.
        self.follow = None;
        Ok(true)
    }
}

/// Replaces a batch by one with only this event. Reuses the batch's memory, unless it is shared.
#[inline]
fn replace_with_one_event(batch: &mut Arc<Batch>, sequence: Sequence, stored: &[u8]) {
    let mut reused = Arc::try_unwrap(std::mem::take(batch)).unwrap_or_default();
    reused.begin(sequence);
    reused.push(stored);
    *batch = Arc::new(reused);
}
