//! Whether a node may leave the cluster.
//!
//! A node announces that it leaves before it asks the others. So of two nodes that leave at once, at least
//! one hears of the other, and doesn't count on its vote.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use disruptor_engine::lock;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::recovery::POLL_INTERVAL;
use super::replica::{LEADER_TIMEOUT, Replica};
use crate::raft::formats::message::Request;
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::transport::link::decode_reply;
use crate::raft::transport::peers::Peer;

/// How many groups are surveyed at a time, so that no reply waits behind thousands of others.
const MAX_SURVEYS: usize = 32;

const NOT_JOINED: &str = "this server can't give up its vote while it is joining the cluster; wait until \
                          `voters` shows it, or stop it and run `disruptor cluster remove`";

impl Replica {
    /// Whether this replica is a member, and no earlier replica of its server still votes.
    fn has_joined(&self) -> bool {
        let members = self.members();
        let own = self.endpoint.member();
        let has_predecessor = members.voting().any(|(id, voter)| id != self.id && voter.is_same_server(&own));
        members.all.contains_key(&self.id) && !has_predecessor && !self.is_in_doubt()
    }

    /// Fails if the group would have no majority without this replica. A server whose replica is closed, new
    /// or in doubt has no vote, even though it is connected.
    async fn check_leave(&self, leaving: &BTreeSet<DiskId>) -> io::Result<()> {
        let members = self.members();
        let standings = self.survey().await;
        let mut staying = 0;
        let mut absent = Vec::new();
        let mut also_leaving = Vec::new();
        for (id, voter) in members.voting().filter(|(id, _)| *id != self.id) {
            if !standings.iter().any(|it| it.replica == id && !it.is_in_doubt) {
                absent.push(voter.name.as_str());
            } else if leaving.contains(&voter.disk) {
                also_leaving.push(voter.name.as_str());
            } else {
                staying += 1;
            }
        }
        if !members.is_voter(self.id) || staying > absent.len() + also_leaving.len() {
            return Ok(());
        }
        let fix = if !also_leaving.is_empty() {
            format!("let one server leave at a time (also leaving: {})", also_leaving.join(", "))
        } else if !absent.is_empty() {
            format!("first start {}, and wait until `voters` shows them", absent.join(", "))
        } else {
            "add a server first".to_owned()
        };
        Err(io::Error::other(format!("the other voters of {} have no majority; {fix}", self.key)))
    }
}

impl Node {
    /// Marks this node as leaving, so that other nodes that want to leave no longer count on its vote, and
    /// then runs [`check_leave`](Self::check_leave). If the check fails, the mark is taken back.
    pub(crate) async fn begin_leave(&self) -> io::Result<()> {
        *lock(&self.leaves) += 1;
        let checked = self.check_leave().await;
        if checked.is_err() {
            *lock(&self.leaves) -= 1;
        }
        checked
    }

    /// Waits until this node's replica of the list of pipelines has joined, unless it has left already. A
    /// replica gives up only its own vote, so the vote of an emptied or replaced disk would otherwise stay.
    /// The pipelines drop an absent voter once the list has.
    async fn wait_until_joined(&self) {
        let has_joined = || self.replica(&Key::REGISTRY).is_ok_and(|list| list.has_joined());
        while self.site(&Key::REGISTRY).is_ok() && !has_joined() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if this node is still joining, or if a group would have no majority without it.
    pub(crate) async fn check_leave(&self) -> io::Result<()> {
        timeout(LEADER_TIMEOUT, self.wait_until_joined()).await.map_err(|_| io::Error::other(NOT_JOINED))?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leaving = self.find_leaving().await;
            let checked = self.check_groups(&leaving).await;
            // A voter is absent for a moment while it reopens its replica, as after each handover. Waiting
            // for another leave to end would instead let both servers go.
            if checked.is_ok() || !leaving.is_empty() || Instant::now() >= deadline {
                return checked;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a group would have no majority without this node and those that are `leaving`.
    async fn check_groups(&self, leaving: &BTreeSet<DiskId>) -> io::Result<()> {
        let replicas = self.replicas.all();
        let check = |replica: Arc<Replica>| async move { replica.check_leave(leaving).await };
        futures_util::stream::iter(replicas).map(Ok).try_for_each_concurrent(MAX_SURVEYS, check).await
    }

    /// Returns the peers that are leaving, and those that don't respond. A peer says that it stays by
    /// refusing the request `IsLeaving`. An earlier release refuses it too, and so counts as staying.
    async fn find_leaving(&self) -> BTreeSet<DiskId> {
        // An async closure here crashes rustc 1.95 in incremental builds.
        let ask = |peer: Arc<Peer>| async move {
            let reply = timeout(LEADER_TIMEOUT, peer.link.call(&Request::IsLeaving).raw()).await;
            let stays = matches!(reply, Ok(Ok(reply)) if decode_reply(&reply).is_err());
            if stays { None } else { Some(peer.member.disk) }
        };
        join_all(self.endpoint.peers.all().into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
