//! Lets a leader stay the leader across a change of settings, which makes it close and reopen its replica.
//!
//! The leader's last record is then a handover to itself. A standby that reads this record leaves the next
//! election to that leader. The standbys reopen their replicas too, so the node's connection remembers whom
//! they wait for.

use std::collections::BTreeMap;
use std::sync::Mutex;

use disruptor_engine::lock;
use tokio::time::Instant;

use crate::replication::RETURN_TIME;

/// A leader that is about to stand again.
#[derive(Debug)]
struct Returning {
    /// The epoch in which it has stepped down.
    epoch: u64,
    until: Instant,
}

/// The leaders that a node's standbys wait for, by their streams' names and ids.
#[derive(Debug, Default)]
pub(crate) struct ReturningLeaders(Mutex<BTreeMap<(String, u64), Returning>>);

impl ReturningLeaders {
    /// Records that the stream's leader in `epoch` is reopening its replica.
    pub(super) fn record(&self, name: &str, id: u64, epoch: u64) {
        let now = Instant::now();
        let mut all = lock(&self.0);
        all.retain(|_, returning| now < returning.until);
        all.insert((name.to_owned(), id), Returning { epoch, until: now + RETURN_TIME });
    }

    /// Returns until when the standbys wait for the stream's leader in `epoch`, if it has said that it
    /// returns.
    pub(super) fn awaited_until(&self, name: &str, id: u64, epoch: u64) -> Option<Instant> {
        let all = lock(&self.0);
        let returning = all.get(&(name.to_owned(), id))?;
        if returning.epoch == epoch { Some(returning.until) } else { None }
    }
}
