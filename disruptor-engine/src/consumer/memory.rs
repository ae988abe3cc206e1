//! Measures and releases a consumer's memory, so that a stalled consumer uses almost no memory.

use std::sync::Arc;

use disruptor_journal::Follow;

use super::Consumer;
use crate::memory::Account;

impl Consumer {
    /// Returns the stream's [memory account](crate::Options::memory).
    #[must_use]
    pub fn memory(&self) -> &Account {
        &self.core.options.memory
    }

    /// Returns the size of this consumer's buffers. A batch that the stream still caches isn't included.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        // The stream's cache of recent batches accounts for their memory itself.
        let in_cache = self.core.batch_cache.find(self.batch.first());
        let is_cached = in_cache.is_some_and(|cached| Arc::ptr_eq(&cached, &self.batch));
        let batch = if is_cached { 0 } else { self.batch.held_bytes() };
        let key_filter = self.key_filter.as_ref().map_or(0, |filter| filter.held_bytes());
        let file_reader = self.file_reader.as_ref().map_or(0, Follow::held_bytes);
        batch + key_filter + file_reader
    }

    /// Frees this consumer's buffers, including the [current](Self::current) event. The consumer reads the
    /// next event again when it needs it. Retention still keeps the segment that the consumer is reading.
    pub fn release_memory(&mut self) {
        self.batch = Arc::default();
        if let Some(filter) = &mut self.key_filter {
            filter.clear();
        }
        if let Some(reader) = &mut self.file_reader {
            reader.release_memory();
        }
    }

    /// Frees the buffers like [`release_memory`](Self::release_memory), and moves back by one event, so that
    /// the consumer receives its last event again.
    pub fn release_and_repeat(&mut self) {
        self.release_memory();
        self.next -= 1;
    }
}
