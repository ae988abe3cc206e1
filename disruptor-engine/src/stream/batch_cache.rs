//! Recent batches in memory, for live consumers.
//!
//! The cache gets a batch after the journal has synced it, so a consumer that misses a batch here finds it in
//! the files. That lets the cache drop any batch at any time, and keep none while no consumer is live. Its
//! batches never have a gap between them, so a binary search finds an event.
//!
//! In a stream whose commits wait for replication, the cache also has events that aren't committed yet. Each
//! consumer checks its own limit before it reads an event.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock};

use disruptor_runtime::Sequence;

use super::batch::Batch;
use crate::memory::{Account, Reservation, Use};

/// The cache's reservation is a multiple of this size, so that most commits don't change it.
const RESERVATION_STEP_BYTES: usize = 64 << 10;

/// If the newest batch is no larger than this, it stays in the cache even when the memory budget is
/// exhausted. Otherwise, every live consumer would have to read each new event from disk.
const MIN_KEPT_BYTES: usize = 2 << 20;

/// The latest batches, up to a number of bytes.
#[derive(Debug)]
pub(crate) struct BatchCache {
    batches: RwLock<Batches>,
    /// The size of the events, beyond which the oldest batches are evicted.
    max_bytes: usize,
    /// Batches larger than this aren't kept.
    max_batch_bytes: usize,
}

#[derive(Debug)]
struct Batches {
    /// Batches without gaps between them, the oldest first.
    list: VecDeque<Arc<Batch>>,
    event_bytes: usize,
    /// The size of all allocations.
    held_bytes: usize,
    reservation: Reservation,
}

impl Batches {
    fn evict_oldest(&mut self) -> Option<Arc<Batch>> {
        let oldest = self.list.pop_front()?;
        self.event_bytes -= oldest.size();
        self.held_bytes -= oldest.held_bytes();
        Some(oldest)
    }

    fn clear(&mut self) {
        self.list = VecDeque::new();
        self.event_bytes = 0;
        self.held_bytes = 0;
    }

    fn append(&mut self, batch: Arc<Batch>) {
        // The cache misses a batch that is too large, or that comes while no consumer reads from memory.
        // `list` must have no gaps, so after such a miss it starts afresh.
        if self.list.back().is_some_and(|last| last.end() != batch.first()) {
            self.clear();
        }
        self.event_bytes += batch.size();
        self.held_bytes += batch.held_bytes();
        self.list.push_back(batch);
    }

    /// Evicts the oldest batches until the events fit into `max_bytes`, or only one batch is left. Returns
    /// the last batch that it has evicted, so that its buffers can be reused.
    fn evict_beyond(&mut self, max_bytes: usize) -> Option<Arc<Batch>> {
        let mut evicted = None;
        while self.event_bytes > max_bytes && self.list.len() > 1 {
            evicted = self.evict_oldest();
        }
        evicted
    }

    /// Reserves the memory of the batches, and evicts the oldest ones until the rest fit into the budget.
    fn fit_into_budget(&mut self) {
        while self.list.len() > 1 || self.event_bytes > MIN_KEPT_BYTES {
            if self.reservation.try_resize(self.bytes_to_reserve()) {
                return;
            }
            // The budget is exhausted. Evict a batch, and also shrink the reservation. Otherwise this cache
            // would keep its current size while others wait for memory.
            let one_step_less = self.reservation.bytes().saturating_sub(RESERVATION_STEP_BYTES);
            self.reservation.resize(one_step_less);
            self.evict_oldest();
        }
        // At most one small batch is left. It stays even if the budget has no room, so that live consumers
        // needn't read each new event from disk. `resize` may exceed the budget.
        self.reservation.resize(self.bytes_to_reserve());
    }

    fn bytes_to_reserve(&self) -> usize {
        self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES)
    }
}

impl BatchCache {
    pub(crate) fn new(max_bytes: usize, account: &Account) -> Self {
        let reservation = account.empty(Use::Windows);
        let batches = Batches { list: VecDeque::new(), event_bytes: 0, held_bytes: 0, reservation };
        let budget_for_all_windows = account.share(Use::Windows);
        let max_batch_bytes = (budget_for_all_windows / 4).max(MIN_KEPT_BYTES);
        Self { batches: RwLock::new(batches), max_bytes, max_batch_bytes }
    }

    /// Adds a batch, and evicts the oldest batches if the cache exceeds its size or the memory budget. A
    /// consumer that already holds an evicted batch can still read it.
    ///
    /// May return a batch that neither the cache nor anybody else holds, so that the caller can reuse its
    /// buffers.
    pub(crate) fn push(&self, batch: impl Into<Arc<Batch>>) -> Option<Batch> {
        let batch = batch.into();
        if batch.size() > self.max_batch_bytes {
            // It is too large for the budget, so consumers read it from the files.
            return Arc::into_inner(batch);
        }
        let mut batches = self.batches.write().unwrap_or_else(PoisonError::into_inner);
        batches.append(batch);
        let evicted = batches.evict_beyond(self.max_bytes);
        batches.fit_into_budget();
        evicted.and_then(Arc::into_inner)
    }

    /// Returns the batch with this event, if it is in memory.
    pub(crate) fn find(&self, sequence: Sequence) -> Option<Arc<Batch>> {
        let batches = self.batches.read().unwrap_or_else(PoisonError::into_inner);
        // A live consumer wants the newest batch, and each step of a search would miss the processor's cache.
        let newest = batches.list.back()?;
        if newest.first() <= sequence {
            return (sequence < newest.end()).then(|| Arc::clone(newest));
        }
        let index = batches.list.partition_point(|batch| batch.end() <= sequence);
        batches.list.get(index).filter(|batch| batch.first() <= sequence).cloned()
    }

    pub(crate) fn clear(&self) {
        let mut batches = self.batches.write().unwrap_or_else(PoisonError::into_inner);
        batches.clear();
        batches.reservation.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first: Sequence, events: &[&str]) -> Batch {
        let mut batch = Batch::default();
        batch.begin(first);
        events.iter().for_each(|event| batch.push(event.as_bytes()));
        batch
    }

    #[test]
    fn window_finds_each_event_and_drops_the_oldest_batches() {
        let cache = BatchCache::new(8, &Account::default());
        cache.push(batch(5, &["a", "", "bcd"]));
        cache.push(batch(8, &["efgh"]));
        let event = |sequence| cache.find(sequence).map(|batch| batch.get(sequence).expect("found").to_vec());
        assert_eq!(event(5).as_deref(), Some(&b"a"[..]));
        assert_eq!(event(6).as_deref(), Some(&b""[..]));
        assert_eq!((event(4), event(9)), (None, None));
        cache.push(batch(9, &["i"]));
        assert_eq!((event(7), event(8).as_deref()), (None, Some(&b"efgh"[..])));
    }

    #[test]
    fn window_stays_within_its_share_of_the_budget() {
        let budget = crate::memory::Budget::new(8 << 20);
        let cache = BatchCache::new(usize::MAX, &budget.account("a"));
        let event = "x".repeat(100_000);
        (0..50).for_each(|sequence| _ = cache.push(batch(sequence, &[&event])));
        assert!(cache.find(30).is_none() && cache.find(45).is_some());
        assert!((500_000..=1 << 20).contains(&budget.usage().total_bytes()));
        cache.clear();
        assert_eq!(budget.usage().total_bytes(), 0);
    }

    #[test]
    fn window_never_has_a_gap() {
        let cache = BatchCache::new(100, &Account::default());
        cache.push(batch(0, &["a"]));
        cache.push(batch(7, &["b"]));
        assert!(cache.find(0).is_none() && cache.find(3).is_none() && cache.find(7).is_some());
    }
}
