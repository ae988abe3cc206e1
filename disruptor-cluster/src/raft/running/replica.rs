//! One run of a replica, from the opening of its files to their closing. Its tasks share this state.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::Sequence;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::turns::Turns;
use crate::raft::decisions::rivals::Rival;
use crate::raft::formats::message::{Past, Report, Request, Rpc, Standing, View};
use crate::raft::formats::types::{Ballot, DiskId, HistoryId, Key, Member, Members, ReplicaId, Types};
use crate::raft::storage::machine::Machine;
use crate::raft::storage::salvage::SalvagedEnd;
use crate::raft::storage::store::Repair;
use crate::raft::storage::wal::closed;
use crate::raft::transport::endpoint::Endpoint;
use crate::raft::transport::link::Pending;
use crate::raft::transport::origin::Origin;
use crate::raft::transport::peers::Peer;
use crate::raft::transport::watchers::Watchers;

/// A replica whose disk takes this long for a write isn't ready to lead.
const MAX_WRITE_TIME: Duration = Duration::from_secs(2);

/// How long a request waits for a leader.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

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
    Nobody {
        reason: Option<String>,
    },
    Leader {
        member: Member,
        term: u64,
        url: String,
        view: View,
        end: Sequence,
    },
}

impl Following {
    pub(crate) fn view(&self) -> Option<View> {
        if let Self::Leader { view, .. } = self { Some(*view) } else { None }
    }

    /// Returns the sequence after the leader's last event.
    pub(crate) fn end(&self) -> Option<Sequence> {
        if let Self::Leader { end, .. } = self { Some(*end) } else { None }
    }
}

/// How far a replica's run has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The replica runs, and hasn't begun to serve.
    Open,
    /// It leads, and accepts events.
    Serving,
    /// The run is ending, and the replica's files are about to close.
    Closing,
}

pub(crate) struct Replica {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) turns: Arc<Turns>,
    pub(crate) key: Key,
    pub(crate) id: ReplicaId,
    /// The disk's id when this run began.
    pub(crate) disk: DiskId,
    /// Where the stream's events come from: an unreplicated stream, NATS, or a Raft log.
    pub(crate) past: Past,
    /// The end of the events that were salvaged from this replica's former logs. A recovery can use them.
    pub(crate) salvaged_end: Option<SalvagedEnd>,
    /// See [`Host::expects_events`](crate::replication::Host::expects_events).
    pub(crate) expects_events: bool,
    pub(crate) raft: Raft,
    pub(crate) machine: Machine,
    pub(crate) orders: mpsc::UnboundedSender<Order>,
    /// This replica's fitness.
    pub(crate) report: watch::Sender<Report>,
    pub(crate) following: watch::Sender<Following>,
    /// Ends the wait between two surveys of a search for a leader, as when another replica begins to search.
    pub(crate) survey_request: Notify,
    pub(crate) phase: watch::Sender<Phase>,
    /// Whether it leads, but no majority follows it. Its remaining followers can't tell that by themselves.
    pub(crate) lacks_majority: watch::Sender<bool>,
    pub(crate) watchers: Watchers,
    pub(crate) rival: Mutex<Option<Rival>>,
    /// While this follower is behind, the replica that each responding disk had at the last survey.
    pub(crate) surveyed_ids: Mutex<BTreeMap<DiskId, ReplicaId>>,
    /// Until when the stages of this leader may act.
    pub(crate) lease_end: Mutex<Instant>,
}

pub(crate) fn not_leader() -> io::Error {
    io::Error::other("the other server doesn't lead it now")
}

impl Replica {
    pub(crate) fn order(&self, order: Order) {
        // Without a receiver, the run is over anyway.
        let _ = self.orders.send(order);
    }

    pub(crate) fn history(&self) -> Option<HistoryId> {
        self.machine.log.state().history
    }

    /// Whether the stream may end with events that were never committed, although it shows them as committed.
    pub(crate) fn may_have_uncommitted_events(&self) -> bool {
        // Under NATS, a journal gets its events before their commit. Such events are settled once the replica
        // belongs to a Raft group, and so has a `history`. The group's founder commits its own events, and
        // any other replica joins only if the leader has the same events.
        matches!(self.past, Past::Nats(_)) && self.history().is_none()
    }

    /// Returns the latest vote. Unlike openraft's metrics, this doesn't wait for a hung disk.
    pub(crate) fn vote(&self) -> Ballot {
        self.machine.log.state().vote.unwrap_or_default()
    }

    /// Returns the vote under which this replica is Raft's leader. Returns `None` if the replica doesn't
    /// lead, or is about to close.
    pub(crate) fn leading(&self) -> Option<Ballot> {
        let is_open_leader = self.raft.is_leader() && *self.phase.borrow() != Phase::Closing;
        let vote = self.vote();
        // The vote is read separately from openraft's role, so the two may disagree.
        (is_open_leader && vote.is_won && vote.leader == self.id).then_some(vote)
    }

    /// Returns the latest members, which count even before they are committed.
    pub(crate) fn members(&self) -> Members {
        self.raft.server_metrics().borrow_watched().membership_config.membership().into()
    }

    pub(crate) fn committed_members(&self) -> Members {
        self.raft.server_metrics().borrow_watched().committed_membership_config.membership().into()
    }

    /// On a leader, returns the index after the last entry that each replica is known to have.
    pub(crate) fn known_log_ends(&self) -> BTreeMap<ReplicaId, u64> {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        // `replication` is `None` unless this replica leads.
        let Some(last_entries) = &metrics.replication else { return BTreeMap::new() };
        last_entries.iter().map(|(id, last)| (*id, last.map_or(0, |entry| entry.index + 1))).collect()
    }

    /// Whether the replica must stay out of Raft, because its disk may be a copy that lacks votes or entries.
    pub(crate) fn is_in_doubt(&self) -> bool {
        let Endpoint { identity, settings, .. } = &*self.endpoint;
        // No other replica relies on a sole voter. But an old copy lacks the voters that have joined since,
        // so the settings must name no peer, or an operator must have declared them lost.
        let is_sole_voter = || {
            (settings.expected_nodes() == 1 || identity.has_lost_peers())
                && self.members().is_majority(|id| id == self.id)
        };
        // After the disk has taken a new id, this replica is about to close. Its id may be the original's.
        self.disk != identity.id() || identity.is_in_doubt() && !is_sole_voter()
    }

    /// Whether a write of Raft's log, or of the node's identity, has been running for `MAX_WRITE_TIME`.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let log_stall = self.machine.log.state().writing_since.map(|start| start.elapsed());
        log_stall.max(self.endpoint.identity.stall()) >= Some(MAX_WRITE_TIME)
    }

    /// Returns what this replica tells another one that asks about its state in a `survey`.
    pub(crate) fn standing(&self) -> Standing {
        let log = self.machine.log.state();
        // Until it joins a history, a replica that has started over reports the events of its former logs.
        let salvaged = self.salvaged_end.filter(|_| log.history.is_none());
        let last = log.last().or(salvaged.map(|it| it.last));
        let end = log.events_end().or(salvaged.map(|it| it.next));
        // The cap keeps a hung disk from raising the estimate of an election's time without limit.
        let write_time = log.write_time().min(MAX_WRITE_TIME);
        drop(log);
        let has_applied = self.machine.state().applied.last.is_some();
        let committed = self.machine.stream.committed();
        let members = self.members();
        Standing {
            replica: self.id,
            member: self.endpoint.member(),
            history: self.history(),
            past: self.past,
            vote: self.vote(),
            last,
            has_applied,
            committed,
            // The log drops its entries once the stream has stored them.
            end: end.unwrap_or(0).max(committed),
            is_leader: self.leading().is_some(),
            is_following: self.following.borrow().view().is_some(),
            // A voter that is being removed may be the only replica that can win an election.
            is_voter: members.is_voter(self.id) || self.committed_members().is_voter(self.id),
            voters: members.voting().count(),
            is_ready: self.report.borrow().is_ready,
            is_in_doubt: self.is_in_doubt(),
            write_time,
        }
    }

    /// Sends a request to this group's replica on another node, and returns the pending reply.
    pub(crate) fn call(&self, peer: &Peer, call: Rpc) -> Pending {
        peer.link.call(&Request::Group(self.key.clone(), self.history(), call))
    }

    /// Returns the node of the leader that this replica follows, or fails with the reason why there is none.
    pub(crate) fn leader(&self) -> io::Result<Arc<Peer>> {
        match &*self.following.borrow() {
            Following::Leader { member, .. } => self.endpoint.peers.connected_by_disk(member.disk),
            Following::Nobody { reason } => {
                Err(io::Error::other(reason.as_deref().unwrap_or("no server leads it now")))
            }
        }
    }

    /// Asks all connected nodes about their replicas.
    pub(crate) async fn survey(&self) -> Vec<Standing> {
        self.endpoint.survey(&self.key, self.history()).await
    }

    /// Connects to the replica on `disk`, in order to copy its stream. The copy uses the peer's separate
    /// connection for bulk data. Fails if `history` is `None`, because each request for the copy names the
    /// history.
    pub(crate) async fn connect_for_copy(
        &self,
        disk: DiskId,
        history: Option<HistoryId>,
    ) -> io::Result<Origin> {
        let link = self.endpoint.bulk_link(&*self.endpoint.peers.connected_by_disk(disk)?).await?;
        Ok(Origin { link, key: self.key.clone(), history: history.ok_or_else(closed)? })
    }

    pub(crate) async fn connect_to_leader(&self) -> io::Result<Origin> {
        self.connect_for_copy(self.leader()?.member.disk, self.history()).await
    }

    /// Returns why the group has no leader with a majority. `others` are the replicas that respond.
    pub(crate) fn describe_unavailability(&self, members: &Members, others: &[Standing]) -> String {
        let own = self.history();
        if let Some(rival) = others.iter().find(|it| it.is_leader && own.is_some() && it.history != own) {
            return format!(
                "`{}` has another history, because it belongs to another cluster or was resolved at the same time; \
                 check `peers`, and run `disruptor cluster resolve` on the server whose events you want to keep",
                rival.member.name
            );
        }
        let problem = self.endpoint.with_causes("too few replicas respond".to_owned());
        let missing = self.missing_voters(members, others).join(", ");
        let missing = if missing.is_empty() { "the other servers" } else { &missing };
        if self.has_running_majority(members, others) {
            return format!(
                "{problem}, although a majority of the servers is connected; check the alerts and the \
                 free disk space of this server and {missing}"
            );
        }
        format!(
            "{problem}; check that {missing} run, can be reached, and have their data. If a majority is \
             lost for good, run `disruptor cluster recover`"
        )
    }

    /// Whether a majority of the voters may still have their votes, and run on connected servers. Their
    /// replicas may be closed, as on full disks. A recovery wouldn't help then, and could lose events.
    fn has_running_majority(&self, members: &Members, others: &[Standing]) -> bool {
        members.is_majority(|id| {
            let Some(member) = members.all.get(&id) else { return false };
            match others.iter().find(|other| other.member.disk == member.disk) {
                Some(other) => other.replica == id && !other.is_in_doubt && other.history == self.history(),
                None => id == self.id || self.endpoint.peers.connected_by_disk(member.disk).is_ok(),
            }
        })
    }

    /// Returns the names of the other voters that can't vote, or aren't among the `others` under their ids.
    pub(super) fn missing_voters(&self, members: &Members, others: &[Standing]) -> Vec<String> {
        let can_vote = |id| id == self.id || others.iter().any(|it| it.replica == id && !it.is_in_doubt);
        members.voting().filter(|(id, _)| !can_vote(*id)).map(|(_, voter)| voter.name.clone()).collect()
    }

    /// Waits until the vote, the role or the members have changed so that `check` holds.
    pub(crate) async fn wait_until(&self, check: impl Fn() -> bool) {
        let mut metrics = self.raft.server_metrics();
        while !check() {
            if metrics.changed().await.is_err() {
                // openraft has stopped, so the run is about to end. Wait forever, because returning would
                // tell the caller that `check` holds.
                std::future::pending::<()>().await;
            }
        }
    }
}
