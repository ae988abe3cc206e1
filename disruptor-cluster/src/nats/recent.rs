//! The latest records, as the leader sent them. A standby that keeps up doesn't have to fetch them from
//! JetStream, which saves a round trip before each ack.
//!
//! A *record* is a message of the pipeline's log in JetStream, and its *stamp* is its NATS headers. A stamp's
//! `link` has the checksums of the record (`own`) and of the record before it (`previous`), so the records
//! form a chain.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use disruptor_engine::lock;
use disruptor_engine::memory::{Account, Reservation, Use};
use futures_util::StreamExt;

use super::log::{Log, Stored};
use crate::Error;
use crate::replication::Task;

const MAX_RECORDS: usize = 256;
const MAX_BYTES: usize = 32 << 20;

/// Records that were sent to the log. JetStream may have rejected any of them.
#[derive(Debug)]
pub(super) struct Recent {
    cache: Arc<Mutex<Cache>>,
    _listener: Task,
}

#[derive(Debug)]
struct Cache {
    records: VecDeque<Stored>,
    memory: Reservation,
}

impl Cache {
    /// Evicts the oldest records until the rest fit into the limits and into the memory budget, and resizes
    /// the memory reservation to the rest.
    fn evict_to_fit(&mut self) {
        loop {
            let bytes = self.records.iter().map(Stored::len).sum();
            let is_within_limits = self.records.len() <= MAX_RECORDS && bytes <= MAX_BYTES;
            if is_within_limits && self.memory.try_resize(bytes) {
                return;
            }
            // The loop ends at the latest when the cache is empty, because `try_resize(0)` always succeeds.
            self.records.pop_front();
        }
    }
}

impl Recent {
    /// Subscribes to the records that the leader sends from now on, and caches them until the result is
    /// dropped. The cache's memory is charged to `account`.
    pub(super) async fn listen(log: &Log, account: &Account) -> Result<Self, Error> {
        let mut sent = log.overhear().await?;
        let cache =
            Arc::new(Mutex::new(Cache { records: VecDeque::new(), memory: account.empty(Use::Replication) }));
        let shared = Arc::clone(&cache);
        // Receive on a separate task that drops the oldest records. Otherwise messages would pile up without
        // limit while the standby waits for its disk.
        let listener = tokio::spawn(async move {
            while let Some(message) = sent.next().await {
                let mut cache = lock(&shared);
                cache.records.push_back(Stored::new(message.payload, &message.headers.unwrap_or_default()));
                cache.evict_to_fit();
            }
        });
        Ok(Self { cache, _listener: Task(listener) })
    }

    /// Takes the records after `last_read`, up to and including `announced`. Returns them only if all are
    /// cached, and there are exactly `count`.
    ///
    /// `last_read` is the checksum of the replica's last record. `announced` is the checksum of the record
    /// that the leader has announced.
    pub(super) fn take(&self, last_read: u32, announced: u32, count: u64) -> Option<Vec<Stored>> {
        let mut cache = lock(&self.cache);
        let index = cache.records.iter().rposition(|record| record.stamp.checksum() == Some(announced))?;
        // The announced record and all before it leave the cache, even if the result is `None`.
        //
        // JetStream may have rejected some of them, but those never end up in `chain`. The leader announces
        // only accepted records, and `find_chain` follows the checksums back from `announced`. Each checksum
        // covers all earlier records too.
        let chain = find_chain(cache.records.drain(..=index), last_read, announced);
        // Give back the memory of the records that have left.
        cache.evict_to_fit();
        chain.filter(|records| records.len() as u64 == count)
    }
}

/// Returns the records that lead from the checksum `from` (exclusive) to the checksum `to`, oldest first, or
/// `None` if one of them is missing.
fn find_chain(records: impl DoubleEndedIterator<Item = Stored>, from: u32, to: u32) -> Option<Vec<Stored>> {
    let mut chain = Vec::new();
    // A record names only the checksum of its predecessor, so the search goes from the newest to the oldest.
    let mut wanted = to;
    for record in records.rev() {
        if wanted == from {
            break;
        }
        if let Some(link) = record.stamp.link
            && link.own == wanted
        {
            wanted = link.previous;
            chain.push(record);
        }
    }
    chain.reverse();
    (wanted == from).then_some(chain)
}

#[cfg(test)]
mod tests {
    use disruptor_engine::memory::Budget;

    use super::*;

    #[test]
    fn the_cache_stays_within_the_memory_budget() {
        let account = Budget::new(16 << 20).account("orders");
        let record = || Stored::new(vec![0; 512 << 10].into(), &async_nats::HeaderMap::new());
        let records = std::iter::repeat_with(record).take(20).collect();
        let mut cache = Cache { records, memory: account.empty(Use::Replication) };
        cache.evict_to_fit();
        assert_eq!((cache.records.len(), account.used(Use::Replication)), (4, 2 << 20));
    }
}
