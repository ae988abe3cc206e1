//! One run of a replica, from the opening of its files to their closing. Its tasks share this state.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::Sequence;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::node::Node;
use super::rivals::Rival;
use crate::lock::lock;
use crate::raft::formats::message::{Call, Past, Reply, Report, Request, Standing, View};
use crate::raft::formats::types::{Ballot, DiskId, History, Key, Member, Members, ReplicaId, Types};
use crate::raft::storage::catch_up::Origin;
use crate::raft::storage::machine::Machine;
use crate::raft::storage::salvage::SalvagedEnd;
use crate::raft::storage::store::Repair;
use crate::raft::storage::wal::closed;
use crate::raft::transport::link::Pending;
use crate::raft::transport::peers::Peer;

/// A follower counts as present for this long after a call, because its next one may be on the way.
const WATCH_GAP: Duration = Duration::from_millis(100);

/// A replica whose disk takes this long for a write isn't ready to lead.
const MAX_WRITE_TIME: Duration = Duration::from_secs(2);

pub(crate) type Raft = openraft::Raft<Types, Machine>;

/// What the other tasks ask the group's task to do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Order {
    Reopen(Repair),
    HandOver(ReplicaId),
}

pub(crate) const SUPERSEDED: Order =
    Order::Reopen(Repair::Forget("an operator has chosen another replica's history"));

/// What a follower knows about its leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Following {
    /// With the reason, if no leader is in sight.
    Nobody(Option<String>),
    Leader {
        member: Member,
        term: u64,
        url: String,
        view: View,
        end: Sequence,
    },
}

/// A follower, as its leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct Watcher {
    pub(crate) member: Member,
    pub(crate) report: Report,
    /// Identifies its latest call.
    pub(crate) call: u64,
    /// When that call ended.
    pub(crate) left: Option<Instant>,
}

impl Watcher {
    pub(crate) fn is_present(&self) -> bool {
        self.left.is_none_or(|left| left.elapsed() < WATCH_GAP)
    }
}

pub(crate) type Watchers = watch::Sender<BTreeMap<ReplicaId, Watcher>>;

pub(crate) struct Replica {
    pub(crate) node: Arc<Node>,
    pub(crate) key: Key,
    pub(crate) id: ReplicaId,
    /// The disk's id when this run began.
    pub(crate) disk: DiskId,
    pub(crate) past: Past,
    /// What a recovery would get from a former log.
    pub(crate) salvaged: Option<SalvagedEnd>,
    /// See [`Host::expects_events`](crate::replication::Host::expects_events).
    pub(crate) expects_events: bool,
    pub(crate) raft: Raft,
    pub(crate) machine: Machine,
    pub(crate) orders: mpsc::UnboundedSender<Order>,
    /// This replica's fitness.
    pub(crate) report: watch::Sender<Report>,
    pub(crate) following: watch::Sender<Following>,
    /// Notified when another replica begins to look for a leader.
    pub(crate) has_company: Notify,
    /// Whether it leads and accepts events. `None` once the run is ending.
    pub(crate) is_serving: watch::Sender<Option<bool>>,
    pub(crate) watchers: Watchers,
    pub(crate) rival: Mutex<Option<Rival>>,
    /// Until when the stages of this leader may act.
    pub(crate) lease_end: Mutex<Instant>,
}

impl Replica {
    pub(crate) fn order(&self, order: Order) {
        // Without a receiver, the run is over anyway.
        let _ = self.orders.send(order);
    }

    pub(crate) fn history(&self) -> Option<History> {
        self.machine.log.state().history
    }

    /// Returns the latest vote. Unlike openraft's metrics, this doesn't wait for a hung disk.
    pub(crate) fn vote(&self) -> Ballot {
        self.machine.log.state().vote.unwrap_or_default()
    }

    /// Returns the vote under which this replica is Raft's leader.
    pub(crate) fn leading(&self) -> Option<Ballot> {
        let leads = self.raft.is_leader() && self.is_serving.borrow().is_some();
        Some(self.vote()).filter(|vote| leads && vote.is_won && vote.leader == self.id)
    }

    /// Returns the latest members, which count even before they are committed.
    pub(crate) fn members(&self) -> Members {
        self.raft.server_metrics().borrow_watched().membership_config.membership().into()
    }

    pub(crate) fn committed_members(&self) -> Members {
        self.raft.server_metrics().borrow_watched().committed_membership_config.membership().into()
    }

    /// On a leader, returns the index after the last entry that each replica is known to have.
    pub(crate) fn matched(&self) -> BTreeMap<ReplicaId, u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .replication
            .iter()
            .flatten()
            .map(|(id, last)| (*id, last.map_or(0, |it| it.index + 1)))
            .collect()
    }

    /// Whether the replica must stay out of Raft, because its disk may have forgotten something. A sole voter
    /// has nobody to mislead, unless peers have joined it since the copy was made.
    pub(crate) fn is_in_doubt(&self) -> bool {
        // The disk has given up its id, and this run is about to end. The replica's id may be its original's.
        if self.disk != self.node.identity.id() {
            return true;
        }
        let is_alone = || self.node.settings.peers.len() == 1 || *lock(&self.node.identity.has_lost_peers);
        self.node.identity.is_in_doubt() && !(is_alone() && self.members().is_majority(|id| id == self.id))
    }

    pub(crate) fn is_stalled(&self) -> bool {
        let writes = [self.machine.log.state().writing_since, *lock(&self.node.identity.writing_since)];
        writes.into_iter().flatten().any(|since| since.elapsed() >= MAX_WRITE_TIME)
    }

    pub(crate) fn standing(&self) -> Standing {
        let (last, logged, write_time) = {
            let log = self.machine.log.state();
            let salvaged = self.salvaged.filter(|_| log.history.is_none());
            let last = log.last().or(salvaged.map(|it| it.last));
            (last, log.events_end().or(salvaged.map(|it| it.next)), log.write_time().min(MAX_WRITE_TIME))
        };
        let (committed, has_applied) =
            (self.machine.stream.committed(), self.machine.state().applied.last.is_some());
        // A voter whose removal isn't committed may be the only one that can win.
        let was_voter = self.committed_members().is_voter(self.id);
        let is_ready = self.report.borrow().is_ready;
        let is_following = matches!(*self.following.borrow(), Following::Leader { .. });
        Standing {
            replica: self.id,
            member: self.node.member(),
            history: self.history(),
            past: self.past,
            vote: self.vote(),
            last,
            has_applied,
            committed,
            end: logged.unwrap_or(0).max(committed),
            is_leader: self.leading().is_some(),
            is_following,
            is_voter: was_voter || self.members().is_voter(self.id),
            voters: self.members().voting().count(),
            is_ready,
            is_in_doubt: self.is_in_doubt(),
            write_time,
        }
    }

    pub(crate) fn call(&self, peer: &Peer, call: Call) -> Pending {
        peer.link.call(&Request::Group(self.key.clone(), self.history(), call))
    }

    pub(crate) async fn call_leader(self: &Arc<Self>, call: Call) -> io::Result<Reply> {
        if self.leading().is_some() {
            return self.respond(&self.node.member(), call).await;
        }
        self.call(&*self.leader()?, call).await
    }

    pub(crate) fn leader(&self) -> io::Result<Arc<Peer>> {
        match &*self.following.borrow() {
            Following::Leader { member, .. } => self.node.peers.get(member.disk),
            Following::Nobody(reason) => {
                Err(io::Error::other(reason.as_deref().unwrap_or("no server leads it now")))
            }
        }
    }

    /// Asks all connected nodes about their replicas.
    pub(crate) async fn survey(&self, is_first: bool) -> Vec<Standing> {
        self.node.survey(&self.key, self.history(), is_first).await
    }

    pub(crate) async fn origin(&self, disk: DiskId, history: Option<History>) -> io::Result<Origin> {
        let link = self.node.bulk(&*self.node.peers.get(disk)?).await?;
        Ok(Origin { link, key: self.key.clone(), history: history.ok_or_else(closed)? })
    }

    /// Waits until the vote, the role or the members have changed so that `check` holds.
    pub(crate) async fn wait_until(&self, check: impl Fn() -> bool) {
        let mut metrics = self.raft.server_metrics();
        while !check() {
            if metrics.changed().await.is_err() {
                // openraft has stopped, which ends the run.
                std::future::pending::<()>().await;
            }
        }
    }
}
