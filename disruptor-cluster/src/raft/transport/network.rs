//! openraft's calls to the other replicas.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::lock;
use disruptor_engine::supervise::Backoff;
use openraft::RaftNetworkFactory;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{self, NetBackoff, NetSnapshot, NetTransferLeader, NetVote, RPCOption};
use openraft::raft::{
    SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::Semaphore;

use super::endpoint::Endpoint;
use super::link::{Link, Pending, not_connected, unexpected};
use super::watchers::{Watcher, Watchers};
use crate::raft::formats::message::{Protocol, Reply, Request, Rpc};
use crate::raft::formats::types::{
    Applied, Ballot, DiskId, Id, Key, Member, ReplicaId, Types, Vote, next_index,
};
use crate::raft::storage::log::Log;
use crate::raft::storage::machine::{Snapshot, SnapshotData};

/// The pause after a failed call. It may be long, because it ends early when the follower reconnects.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(10));
const SNAPSHOT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

#[derive(Clone)]
pub(crate) struct Network {
    pub(super) endpoint: Arc<Endpoint>,
    key: Key,
    pub(super) log: Log,
    watchers: Watchers,
    /// Called when a reply says that another history has replaced this replica's.
    on_superseded: Arc<dyn Fn() + Send + Sync>,
    acknowledged: Arc<Mutex<BTreeMap<ReplicaId, Acknowledged>>>,
    /// Has one permit. The follower whose client holds it may trail: it gets its entries with a delay.
    pub(super) trailing_permit: Arc<Semaphore>,
}

/// How far a follower has acknowledged this replica's entries. A later vote outranks more entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Acknowledged {
    vote: Ballot,
    /// The index after the last entry.
    next: u64,
}

impl Network {
    pub(crate) fn new(
        endpoint: Arc<Endpoint>,
        key: Key,
        log: Log,
        watchers: Watchers,
        on_superseded: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        Self {
            endpoint,
            key,
            log,
            watchers,
            on_superseded: Arc::new(on_superseded),
            acknowledged: Arc::default(),
            trailing_permit: Arc::new(Semaphore::new(1)),
        }
    }
}

pub(crate) struct Client {
    pub(super) network: Network,
    target: ReplicaId,
    pub(super) disk: DiskId,
    backoff: Backoff,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: ReplicaId, member: &Member) -> Client {
        Client { network: self.clone(), target, disk: member.disk, backoff: RETRY_BACKOFF }
    }

    async fn new_snapshot_client(&mut self, target: ReplicaId, member: &Member) -> Client {
        Client { backoff: SNAPSHOT_BACKOFF, ..self.new_client(target, member).await }
    }
}

pub(super) fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}

impl Client {
    pub(super) fn link(&self) -> io::Result<Arc<Link>> {
        Ok(Arc::clone(&self.network.endpoint.peers.connected_by_disk(self.disk)?.link))
    }

    pub(super) fn send(&self, link: &Link, message: Protocol) -> Pending {
        link.call(&self.request(message))
    }

    /// The request names this replica's history, because different histories must not exchange votes or
    /// entries.
    pub(super) fn request(&self, message: Protocol) -> Request {
        let history = self.network.log.state().history;
        Request::Group(self.network.key.clone(), history, Rpc::Raft(self.target, message))
    }

    async fn call(&self, message: Protocol) -> io::Result<Reply> {
        self.send(&*self.link()?, message).await.and_then(|reply| self.fail_if_superseded(reply))
    }

    /// Returns `reply`, or fails if the reply says that a newer Raft log has replaced this replica's log.
    /// `on_superseded` then makes the replica reopen.
    pub(super) fn fail_if_superseded(&self, reply: Reply) -> io::Result<Reply> {
        if matches!(reply, Reply::Superseded) {
            (self.network.on_superseded)();
            return Err(not_connected());
        }
        Ok(reply)
    }

    /// Returns the index after the last entry that the follower has acknowledged under this vote, or 0.
    pub(super) fn acknowledged_end(&self, vote: Ballot) -> u64 {
        match lock(&self.network.acknowledged).get(&self.target) {
            Some(recorded) if recorded.vote == vote => recorded.next,
            _ => 0,
        }
    }

    /// Records that the follower has acknowledged the entries up to `last`, which the leader sent under
    /// `vote`. What is recorded never moves backwards.
    pub(super) fn record_acknowledged(&self, vote: Ballot, last: Option<Id>) {
        let mut by_follower = lock(&self.network.acknowledged);
        let recorded = by_follower.entry(self.target).or_default();
        let reported = Acknowledged { vote, next: next_index(last) };
        *recorded = reported.max(*recorded);
    }

    /// Asks the target replica for its vote. Every failure is reported to openraft as `Unreachable`.
    async fn ask_for_vote(
        &self,
        request: VoteRequest<Types>,
        round: Round,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = request.vote.into();
        let last = request.last_log_id.map(Into::into);
        let is_transfer = request.leadership_transfer_from.is_some();
        let message = Protocol::Vote { vote, last, is_transfer, is_pre_vote: round == Round::PreVote };
        match self.call(message).await.map_err(unreachable)? {
            Reply::Voted { vote, last, is_granted } => {
                Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), is_granted))
            }
            _ => Err(unreachable(unexpected()).into()),
        }
    }

    /// Sends a snapshot to the follower, and returns the follower's vote.
    ///
    /// The snapshot is only `applied`, a summary of what the state machine has applied. It has no events: the
    /// follower copies the stream's files itself before it replies.
    async fn send_snapshot(&self, vote: Ballot, applied: Applied) -> io::Result<SnapshotResponse<Types>> {
        let is_present = |all: &BTreeMap<_, Watcher>| all.get(&self.target).is_some_and(Watcher::is_present);
        if !is_present(&self.network.watchers.borrow()) {
            let _ = self.network.watchers.subscribe().wait_for(is_present).await;
            // The snapshot has aged during the wait. The error makes openraft retry with a current one.
            return Err(not_connected());
        }
        let last = applied.last;
        let Reply::Vote(their_vote) = self.call(Protocol::Snapshot { vote, applied }).await? else {
            return Err(unexpected());
        };
        // If the follower accepts the snapshot, it replies with the `vote` that was sent.
        self.record_acknowledged(vote, last.filter(|_| their_vote == vote));
        Ok(SnapshotResponse::new(their_vote.into()))
    }
}

impl NetBackoff<Types> for Client {
    fn backoff(&self) -> Option<network::Backoff> {
        let mut backoff = self.backoff.clone();
        Some(network::Backoff::new(std::iter::repeat_with(move || backoff.next_delay())))
    }
}

#[derive(PartialEq)]
enum Round {
    /// Only asks whether a replica would grant its vote, and starts no term.
    PreVote,
    Vote,
}

impl NetVote<Types> for Client {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(request, Round::Vote).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(request, Round::PreVote).await
    }
}

impl NetTransferLeader<Types> for Client {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let vote = (*request.from_leader()).into();
        let last = request.last_log_id().map(|id| (*id).into());
        self.call(Protocol::Transfer { vote, to: *request.to_node_id(), last }).await.map_err(unreachable)?;
        // The inner result would be the target's refusal. Any reply counts as success here.
        Ok(Ok(()))
    }
}

impl NetSnapshot<Types> for Client {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let send = self.send_snapshot(Ballot::from(vote), snapshot.snapshot.applied);
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send => Ok(sent.map_err(unreachable)?),
        }
    }
}
