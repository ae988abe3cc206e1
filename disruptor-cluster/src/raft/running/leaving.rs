//! Whether a node may leave the cluster.
//!
//! A node announces that it leaves before it asks the others. So of two nodes that leave at once, at least
//! one hears of the other, and doesn't count on its vote.
//!
//! Each replicated stream is a Raft *group*, and so is the list of pipelines (`Key::LIST`). A *survey*
//! asks all connected nodes about their replicas of a group. A replica is *in doubt*, and doesn't vote, while
//! its disk may be an outdated copy.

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
use crate::raft::formats::message::{Request, Standing};
use crate::raft::formats::types::{DiskId, Key, Members};
use crate::raft::transport::link::decode_reply;
use crate::raft::transport::peers::Peer;

/// How many groups are surveyed at a time, so that no reply waits behind thousands of others.
const MAX_SURVEYS: usize = 32;

const NOT_JOINED: &str = "this server can't give up its vote while it is joining the cluster; wait until \
                          `voters` shows it, or stop it and run `disruptor cluster remove`";

/// The other voters of a group, by whether a replica that leaves can count on them.
#[derive(Default)]
struct OtherVoters<'a> {
    staying: usize,
    /// The names of those that can't vote now.
    absent: Vec<&'a str>,
    /// The names of those that leave, too.
    leaving: Vec<&'a str>,
}

impl OtherVoters<'_> {
    /// Whether the staying voters are a majority of the other voters, who form the group once this replica
    /// has left.
    fn have_majority(&self) -> bool {
        self.staying > self.absent.len() + self.leaving.len()
    }

    /// Says what the operator can do if the staying voters are no majority.
    fn remedy(&self) -> String {
        if !self.leaving.is_empty() {
            format!("let one server leave at a time (also leaving: {})", self.leaving.join(", "))
        } else if !self.absent.is_empty() {
            format!("first start {}, and wait until `voters` shows them", self.absent.join(", "))
        } else {
            "add a server first".to_owned()
        }
    }
}

impl Replica {
    /// Whether this replica has finished joining its Raft group.
    fn has_joined(&self) -> bool {
        let members = self.members();
        let own = self.endpoint.member();
        // A server gets a new replica when it has lost its data, for example. The join is complete only once
        // the server's earlier replica has lost its vote.
        let has_predecessor = members.voting().any(|(id, voter)| id != self.id && voter.is_same_server(&own));
        // A replica is in doubt while its disk may be an outdated copy.
        members.all.contains_key(&self.id) && !has_predecessor && !self.is_in_doubt()
    }

    /// Fails if this replica votes, and the group would have no majority without it and the servers that are
    /// `leaving`.
    async fn check_majority_stays(&self, leaving: &BTreeSet<DiskId>) -> io::Result<()> {
        let members = self.members();
        let standings = self.survey().await;
        let others = self.other_voters(&members, &standings, leaving);
        if members.is_voter(self.id) && !others.have_majority() {
            let remedy = others.remedy();
            return Err(io::Error::other(format!(
                "the other voters of {} have no majority; {remedy}",
                self.key
            )));
        }
        Ok(())
    }

    /// Sorts the other voters into absent, leaving and staying ones. `standings` has an entry for each open
    /// replica that has replied to `survey`.
    fn other_voters<'a>(
        &self,
        members: &'a Members,
        standings: &[Standing],
        leaving: &BTreeSet<DiskId>,
    ) -> OtherVoters<'a> {
        let mut others = OtherVoters::default();
        for (id, voter) in members.voting().filter(|(id, _)| *id != self.id) {
            // The reply must come from the replica `id` itself, not from a newer one on the same server. A
            // replica that `is_in_doubt` doesn't vote, because its disk may be an outdated copy.
            let can_vote = standings.iter().any(|it| it.replica == id && !it.is_in_doubt);
            if !can_vote {
                others.absent.push(voter.name.as_str());
            } else if leaving.contains(&voter.disk) {
                others.leaving.push(voter.name.as_str());
            } else {
                others.staying += 1;
            }
        }
        others
    }
}

impl Node {
    /// Marks this node as leaving, so that other nodes that want to leave no longer count on its vote, and
    /// then runs [`check_leave`](Self::check_leave). If the check fails, the mark is taken back.
    pub(crate) async fn begin_leave(&self) -> io::Result<()> {
        // The mark is a count and not a flag, so that a refused attempt doesn't clear another attempt's mark.
        *lock(&self.leave_attempts) += 1;
        let checked = self.check_leave().await;
        if checked.is_err() {
            *lock(&self.leave_attempts) -= 1;
        }
        checked
    }

    /// Waits until this node has joined the Raft group `Key::LIST`, which holds the list of pipelines.
    /// Also returns if this node has left the cluster.
    async fn wait_until_joined(&self) {
        // When this node joins, any earlier replica of this server loses its vote. Once that has happened in
        // the list's group, each pipeline's group follows, so only the list's group is checked.
        let has_joined = || self.replica(&Key::LIST).is_ok_and(|list| list.has_joined());
        // `site` fails if this node has no replica of the list, not even a closed one.
        let has_left = || self.site(&Key::LIST).is_err();
        while !has_left() && !has_joined() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if this node is still joining, or if a Raft group would have no majority without this node.
    pub(crate) async fn check_leave(&self) -> io::Result<()> {
        // If this server has had another disk, the replica on that disk may be a voter until this node has
        // joined. Leaving removes only the current replica, so wait for the join first.
        timeout(LEADER_TIMEOUT, self.wait_until_joined()).await.map_err(|_| io::Error::other(NOT_JOINED))?;
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let leaving = self.find_leaving_peers().await;
            let Err(no_majority) = self.check_all_majorities_stay(&leaving).await else { return Ok(()) };
            // If another server may be leaving too, don't retry. A retry could pass once that server has
            // left, and then both servers would go.
            if !leaving.is_empty() {
                return Err(no_majority);
            }
            // A voter is absent for a moment while it reopens its replica, as after each handover. So try
            // again until the deadline.
            if Instant::now() >= deadline {
                return Err(no_majority);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a group would have no majority without this node and those that are `leaving`.
    async fn check_all_majorities_stay(&self, leaving: &BTreeSet<DiskId>) -> io::Result<()> {
        let replicas = self.replicas.all();
        let check = |replica: Arc<Replica>| async move { replica.check_majority_stays(leaving).await };
        futures_util::stream::iter(replicas).map(Ok).try_for_each_concurrent(MAX_SURVEYS, check).await
    }

    /// Returns the peers that are leaving. A peer that doesn't respond is included, because it may be
    /// leaving.
    async fn find_leaving_peers(&self) -> BTreeSet<DiskId> {
        // An async closure here crashes rustc 1.95 in incremental builds.
        let disk_if_leaving = |peer: Arc<Peer>| async move {
            if says_it_stays(&peer).await { None } else { Some(peer.member.disk) }
        };
        let answers = join_all(self.endpoint.peers.all().into_iter().map(disk_if_leaving)).await;
        answers.into_iter().flatten().collect()
    }
}

/// Whether this peer replies in time that it isn't leaving.
async fn says_it_stays(peer: &Peer) -> bool {
    let reply = timeout(LEADER_TIMEOUT, peer.link.call(&Request::IsLeaving).raw()).await;
    let Ok(Ok(reply)) = reply else { return false };
    // A leaving peer accepts `IsLeaving`, and a staying peer refuses it. `decode_reply` turns a refusal into
    // an error.
    decode_reply(&reply).is_err()
}
