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
        // The window is the stream's cache of recent batches. It accounts for their memory itself.
        let is_cached =
            self.core.window.find(self.batch.first()).is_some_and(|it| Arc::ptr_eq(&it, &self.batch));
        let batch = if is_cached { 0 } else { self.batch.held_bytes() };
        let key_filter = self.key.as_ref().map_or(0, |key| key.held_bytes());
        let journal_reader = self.follow.as_ref().map_or(0, Follow::held_bytes);
        batch + key_filter + journal_reader
    }

    /// Frees this consumer's buffers, including the [current](Self::current) event. The consumer reads the
    /// next event again when it needs it. Retention still keeps the segment that the consumer is reading.
    pub fn release_memory(&mut self) {
        self.batch = Arc::default();
        if let Some(key) = &mut self.key {
            key.clear();
        }
        if let Some(follow) = &mut self.follow {
            follow.release_memory();
        }
    }

    /// Frees the buffers like [`release_memory`](Self::release_memory), and moves back by one event, so that
    /// the consumer receives its last event again.
    pub fn release_and_repeat(&mut self) {
        self.release_memory();
        self.next -= 1;
    }
}
