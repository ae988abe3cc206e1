//! Lets a leader stay the leader across a change of settings. The change makes it close and reopen its
//! replica, so the other replicas wait for it to stand for election again.

use std::collections::BTreeMap;
use std::sync::Mutex;

use disruptor_engine::lock;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::raft::formats::message::Request;
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::transport::endpoint::Endpoint;
use crate::replication::RETURN_TIME;

/// A leader that is about to stand again.
#[derive(Clone, Copy)]
pub(crate) struct Returning {
    pub(crate) disk: DiskId,
    /// The term that it has led.
    pub(crate) term: u64,
    until: Instant,
}

/// The leaders that a node's groups wait for.
#[derive(Default)]
pub(crate) struct ReturningLeaders(Mutex<BTreeMap<Key, Returning>>);

impl ReturningLeaders {
    /// For `RETURN_TIME`, the other replicas then let this former leader win the election.
    pub(crate) fn record(&self, key: Key, disk: DiskId, term: u64) {
        let now = Instant::now();
        let mut all = lock(&self.0);
        all.retain(|_, returning| now < returning.until);
        all.insert(key, Returning { disk, term, until: now + RETURN_TIME });
    }

    /// Tells this node and all connected nodes to let this node win the next election of the Raft group
    /// `key`. `term` is the term in which this node has led the group.
    pub(crate) async fn announce(&self, endpoint: &Endpoint, key: &Key, term: u64) {
        self.record(key.clone(), endpoint.identity.id(), term);
        let peers = endpoint.peers.all();
        let request = Request::Returning(key.clone(), term);
        // Errors are ignored. A peer that misses the request may win instead, which costs only a handover.
        join_all(peers.iter().map(|peer| timeout(endpoint.settings.lease, peer.link.call(&request)))).await;
    }

    /// Returns the former leader that is reopening its replica, and that should win the group's next
    /// election. Returns `None` if there is none, if its time is up, or if its server is no longer connected.
    pub(crate) fn awaited(&self, endpoint: &Endpoint, key: &Key) -> Option<Returning> {
        let returning = *lock(&self.0).get(key)?;
        let is_this_node = returning.disk == endpoint.identity.id();
        let is_reachable = is_this_node || endpoint.peers.connected_by_disk(returning.disk).is_ok();
        (is_reachable && Instant::now() < returning.until).then_some(returning)
    }
}
