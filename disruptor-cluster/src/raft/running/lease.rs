//! Tells a leader's stages whether they may act, and lets a leader keep its place across a change of settings.
//!
//! Raft keeps a former leader from committing, but not from writing a file or calling a webhook. So a stage acts
//! only within a short time after a majority has confirmed its leader. This rests on clocks, and protects no event.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ReadPolicy;
use tokio::time::{Instant, timeout};

use super::node::{LEADER_TIMEOUT, Node};
use super::replica::Replica;
use crate::lock::lock;
use crate::raft::formats::message::Request;
use crate::raft::formats::types::{DiskId, Key};

/// How long the other replicas leave the election to a leader that reopens its replica.
const RETURN_TIME: Duration = Duration::from_secs(5);

/// A leader that is about to stand again.
#[derive(Clone, Copy)]
pub(crate) struct Returning {
    pub(crate) disk: DiskId,
    /// The term that it has led.
    pub(crate) term: u64,
    until: Instant,
}

impl Node {
    pub(crate) fn expect_return(&self, key: Key, disk: DiskId, term: u64) {
        let now = Instant::now();
        let mut all = lock(&self.returning);
        all.retain(|_, returning| now < returning.until);
        all.insert(key, Returning { disk, term, until: now + RETURN_TIME });
    }
}

impl Replica {
    /// Notes that a majority has accepted a message that this leader sent at this time. Followers wait for a
    /// whole `lease` of silence, so half of it leaves room for a stage's next step.
    pub(crate) fn renew_lease(&self, sent: Instant) -> Instant {
        let mut end = lock(&self.lease_end);
        *end = (*end).max(sent + self.node.settings.lease / 2);
        *end
    }

    /// Returns until when this replica may act as the leader. Each commit renews that, so only a quiet or a
    /// former leader has to ask.
    pub(crate) async fn confirm_lead(&self) -> io::Result<Instant> {
        let mut end = *lock(&self.lease_end);
        // The process may have been paused after the majority had replied, so a late reply is checked once more.
        for _ in 0..2 {
            if self.leading().is_none() {
                return Err(io::Error::other("this server no longer leads the pipeline"));
            }
            let asked = Instant::now();
            if asked < end {
                break;
            }
            let confirming = Box::pin(self.raft.ensure_linearizable(ReadPolicy::ReadIndex));
            if !matches!(timeout(LEADER_TIMEOUT, confirming).await, Ok(Ok(_))) {
                return Err(io::Error::other("no majority confirms that this server leads the pipeline"));
            }
            end = self.renew_lease(asked);
        }
        Ok(end)
    }

    /// Asks all replicas to wait for this one. One that doesn't hear of it may win, which costs only a handover.
    pub(crate) async fn announce_return(&self, term: u64) {
        let node = &self.node;
        node.expect_return(self.key.clone(), node.identity.id(), term);
        let (peers, request) = (node.peers.all(), Request::Returning(self.key.clone(), term));
        join_all(peers.iter().map(|peer| timeout(node.settings.lease, peer.link.call(&request)))).await;
    }

    /// Returns the leader that this group waits for, unless its server has gone.
    pub(crate) fn returning(&self) -> Option<Returning> {
        let returning = *lock(&self.node.returning).get(&self.key)?;
        let is_here =
            returning.disk == self.node.identity.id() || self.node.peers.get(returning.disk).is_ok();
        (is_here && Instant::now() < returning.until).then_some(returning)
    }
}
