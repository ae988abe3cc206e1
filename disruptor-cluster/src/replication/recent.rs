//! The latest records, as the leader sent them. A standby that keeps up doesn't have to fetch them from
//! JetStream, which saves a round trip before each ack.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::StreamExt;

use super::Task;
use super::log::{Log, Stored};
use crate::Error;

const MAX_RECORDS: usize = 256;
const MAX_BYTES: usize = 32 << 20;

/// Records that were sent to the log. JetStream may have rejected any of them.
#[derive(Debug)]
pub(super) struct Recent {
    records: Arc<Mutex<VecDeque<Stored>>>,
    _listener: Task,
}

impl Recent {
    pub(super) async fn listen(log: &Log) -> Result<Self, Error> {
        let mut sent = log.overhear().await?;
        let records: Arc<Mutex<VecDeque<Stored>>> = Arc::default();
        let shared = Arc::clone(&records);
        // A separate task keeps memory bounded while the standby waits for its disk.
        let listener = tokio::spawn(async move {
            while let Some(message) = sent.next().await {
                let mut records = shared.lock().unwrap_or_else(PoisonError::into_inner);
                records.push_back(Stored::new(message.payload, &message.headers.unwrap_or_default()));
                while records.len() > MAX_RECORDS
                    || records.iter().map(Stored::len).sum::<usize>() > MAX_BYTES
                {
                    records.pop_front();
                }
            }
        });
        Ok(Self { records, _listener: Task(listener) })
    }

    /// Removes the `count` records between the two checksums, if all of them are cached. The leader announces
    /// only checksums of records that JetStream has accepted, and each checksum also covers all earlier
    /// records.
    pub(super) fn take(&self, from: u32, to: u32, count: u64) -> Option<Vec<Stored>> {
        let mut records = self.records.lock().unwrap_or_else(PoisonError::into_inner);
        let last = records.iter().rposition(|it| it.stamp.checksum() == Some(to))?;
        let (mut chain, mut wanted) = (Vec::new(), to);
        for record in records.drain(..=last).rev() {
            if let Some(link) = record.stamp.link.filter(|link| link.own == wanted && wanted != from) {
                wanted = link.previous;
                chain.push(record);
            }
        }
        chain.reverse();
        (wanted == from && chain.len() as u64 == count).then_some(chain)
    }
}
