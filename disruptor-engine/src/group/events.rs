//! Reads a group's events, and caches the batches that contain its open events.

use std::collections::BTreeMap;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::ConsumeError;
use crate::consumer::{Consumer, Start};
use crate::memory::{Reservation, Use};
use crate::stream::StreamCore;
use crate::stream::window::Batch;

/// Beyond this size, an event that is redelivered or was queued behind its key is read from the journal again.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// The cache's reservation is a multiple of this size, so that most batches don't change it.
const RESERVATION_STEP_BYTES: usize = 256 << 10;

/// To reach an event at most this far ahead, reading on is cheaper than searching the journal.
const MAX_GAP_EVENTS: Sequence = 256;

#[derive(Debug)]
pub(super) struct Events {
    /// Reads new events.
    ahead: Consumer,
    /// Reads open events again, so that `ahead` keeps its place in the journal.
    behind: Consumer,
    /// Batches by their end.
    cache: BTreeMap<Sequence, Arc<Batch>>,
    cached_bytes: usize,
    memory: Reservation,
}

impl Events {
    pub(super) fn new(core: &Arc<StreamCore>) -> Self {
        let consumer = || Consumer::new(Arc::clone(core), Start::First);
        let memory = core.options.memory.empty(Use::Readers);
        Self { ahead: consumer(), behind: consumer(), cache: BTreeMap::new(), cached_bytes: 0, memory }
    }

    /// Returns a batch that contains this committed event. `is_new` says whether the group reads the event for
    /// the first time.
    #[inline]
    pub(super) fn batch(&mut self, sequence: Sequence, is_new: bool) -> Result<&Arc<Batch>, ConsumeError> {
        if self.ahead.batch.get(sequence).is_some() {
            return Ok(&self.ahead.batch);
        }
        let cached = self.cache.range(sequence + 1..).next().filter(|(_, batch)| batch.first() <= sequence);
        if let Some(end) = cached.map(|(end, _)| *end) {
            return Ok(&self.cache[&end]);
        }
        let consumer = if is_new { &mut self.ahead } else { &mut self.behind };
        while consumer.batch.get(sequence).is_none() {
            let end = consumer.batch.end();
            let is_near = !is_new && end > 0 && (end..end + MAX_GAP_EVENTS).contains(&sequence);
            consumer.next = if is_near { end } else { sequence };
            // After an error, the next call must not continue from the old batch.
            consumer.load().inspect_err(|_| consumer.batch = Arc::default())?;
        }
        let batch = Arc::clone(&consumer.batch);
        self.keep(batch);
        Ok(if is_new { &self.ahead.batch } else { &self.behind.batch })
    }

    pub(super) fn is_cached(&self, batch: &Batch) -> bool {
        self.cache.contains_key(&batch.end())
    }

    /// Caches a batch if there is room. The oldest events are delivered first, so newer batches give way.
    fn keep(&mut self, batch: Arc<Batch>) {
        self.cached_bytes += batch.held_bytes();
        if let Some(replaced) = self.cache.insert(batch.end(), batch) {
            self.cached_bytes -= replaced.held_bytes();
        }
        while self.cached_bytes > MAX_CACHE_BYTES || !self.reserve() {
            let Some((_, newest)) = self.cache.pop_last() else { break };
            self.cached_bytes -= newest.held_bytes();
        }
    }

    fn reserve(&mut self) -> bool {
        self.memory.try_resize(self.cached_bytes.next_multiple_of(RESERVATION_STEP_BYTES))
    }

    /// Drops the batches whose events are all finished.
    pub(super) fn forget_before(&mut self, position: Sequence) {
        while let Some(oldest) = self.cache.first_entry().filter(|oldest| *oldest.key() <= position) {
            self.cached_bytes -= oldest.remove().held_bytes();
        }
        // The budget doesn't count a batch that only a consumer holds, so a large batch isn't kept.
        for consumer in [&mut self.ahead, &mut self.behind] {
            if consumer.batch.held_bytes() > MAX_CACHE_BYTES / 8 && consumer.batch.end() <= position {
                consumer.release_memory();
            }
        }
    }

    /// Asks the stream to keep new events in memory, because the group has read all earlier events.
    pub(super) fn follow(&mut self) {
        self.ahead.go_live();
    }

    /// Frees all buffers, and closes the journal's files.
    pub(super) fn release(&mut self) {
        for consumer in [&mut self.ahead, &mut self.behind] {
            consumer.release_memory();
            consumer.release();
        }
        (self.cache, self.cached_bytes) = (BTreeMap::new(), 0);
        self.memory.resize(0);
    }
}
