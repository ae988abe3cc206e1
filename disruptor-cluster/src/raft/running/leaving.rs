//! Whether a node may leave the cluster.
//!
//! A node announces that it leaves before it asks the others. So of two nodes that leave at once, at least
//! one hears of the other, and doesn't count on its vote.

use std::collections::BTreeSet;
use std::io;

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

/// How many groups are surveyed at a time, so that no reply waits behind thousands of others.
const MAX_SURVEYS: usize = 32;

const NOT_JOINED: &str = "this server can't give up its vote while it is joining the cluster; wait until \
                          `voters` shows it, or stop it and run `disruptor cluster remove`";

impl Replica {
    /// A join is complete only once the server's earlier replica, if any, has lost its vote.
    fn has_joined(&self) -> bool {
        let members = self.members();
        let own = self.endpoint.member();
        let has_predecessor = members.voting().any(|(id, voter)| id != self.id && voter.is_same_server(&own));
        members.all.contains_key(&self.id) && !has_predecessor && !self.is_in_doubt()
    }

    /// Fails if this replica votes, and the group would have no majority without it and the servers that are
    /// `leaving`.
    async fn check_majority_stays(&self, leaving: &BTreeSet<DiskId>) -> io::Result<()> {
        let members = self.members();
        let absent = self.missing_voters(&members, &self.survey().await);
        let others = || members.voting().filter(|(id, _)| *id != self.id).map(|(_, voter)| voter);
        let leaving: Vec<_> = others()
            .filter(|it| leaving.contains(&it.disk) && !absent.contains(&it.name))
            .map(|it| &*it.name)
            .collect();
        if !members.is_voter(self.id) || 2 * (absent.len() + leaving.len()) < others().count() {
            return Ok(());
        }
        let remedy = if !leaving.is_empty() {
            format!("let one server leave at a time (also leaving: {})", leaving.join(", "))
        } else if !absent.is_empty() {
            format!("first start {}, and wait until `voters` shows them", absent.join(", "))
        } else {
            "add a server first".to_owned()
        };
        Err(io::Error::other(format!("the other voters of {} have no majority; {remedy}", self.key)))
    }
}

impl Node {
    /// Marks this node as leaving, unless [`check_leave`](Self::check_leave) fails.
    pub(crate) async fn begin_leave(&self) -> io::Result<()> {
        // The mark is a count, so that a refused attempt doesn't clear another attempt's.
        *lock(&self.leave_attempts) += 1;
        self.check_leave().await.inspect_err(|_| *lock(&self.leave_attempts) -= 1)
    }

    /// Fails if this node is still joining, or if a group would have no majority without it.
    pub(crate) async fn check_leave(&self) -> io::Result<()> {
        if self.is_remote_standby() {
            return Ok(());
        }
        // Leaving removes only the current replica. Once a predecessor has lost its vote in the list, each
        // pipeline follows. A node without a replica of the list has left already.
        let joining = async {
            while self.replica_directory(&Key::LIST).is_ok()
                && !self.replica(&Key::LIST).is_ok_and(|list| list.has_joined())
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(LEADER_TIMEOUT, joining).await.map_err(|_| io::Error::other(NOT_JOINED))?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leaving = &self.find_leaving_peers().await;
            let replicas = futures_util::stream::iter(self.replicas.all()).map(Ok);
            let checks = replicas.try_for_each_concurrent(MAX_SURVEYS, |it| async move {
                it.check_majority_stays(leaving).await
            });
            // A voter is absent for a moment after each handover, so try again. But a retry could pass once
            // another leaving server has left, and then both would go.
            match checks.await {
                Err(_) if leaving.is_empty() && Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                checked => return checked,
            }
        }
    }

    /// A peer that doesn't respond is included, because it may be leaving.
    async fn find_leaving_peers(&self) -> BTreeSet<DiskId> {
        let peers = self.endpoint.peers.all();
        let replies =
            join_all(peers.iter().map(|it| timeout(LEADER_TIMEOUT, it.link.call(&Request::IsLeaving).raw())))
                .await;
        // A peer that stays refuses the request.
        let leaving = peers
            .iter()
            .zip(replies)
            .filter(|(_, it)| !matches!(it, Ok(Ok(reply)) if decode_reply(reply).is_err()));
        leaving.map(|(peer, _)| peer.member.disk).collect()
    }
}
