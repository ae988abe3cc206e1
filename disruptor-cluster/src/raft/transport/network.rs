//! openraft's calls to the other replicas.
//!
//! A *call* here is a request to another node, and not a service's call. A *history* is the id of a Raft log,
//! which an operator's recovery replaces with a new one. A *vote*, or `Ballot`, is a term with its leader.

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
use super::link::{Link, Pending, lost, unexpected};
use super::watchers::{Watcher, Watchers};
use crate::raft::formats::message::{Call, Protocol, Reply, Request};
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
    pub(super) trailing: Arc<Semaphore>,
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
            trailing: Arc::new(Semaphore::new(1)),
        }
    }
}

pub(crate) struct Client {
    pub(super) network: Network,
    target: ReplicaId,
    /// The id of the target node's data directory, which identifies that node among the peers.
    disk: DiskId,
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
    /// Returns the link to the target's node, which carries the calls. Fails if that node isn't connected.
    pub(super) fn link(&self) -> io::Result<Arc<Link>> {
        Ok(Arc::clone(&self.network.endpoint.peers.get(self.disk)?.link))
    }

    pub(super) fn send(&self, link: &Link, message: Protocol) -> Pending {
        link.call(&self.request(message))
    }

    /// Addresses a message to the target replica. The request names this replica's Raft group (`key`) and its
    /// history, because replicas of different histories must not exchange votes or entries.
    pub(super) fn request(&self, message: Protocol) -> Request {
        let history = self.network.log.state().history;
        Request::Group(self.network.key.clone(), history, Call::Raft(self.target, message))
    }

    async fn call(&self, message: Protocol) -> io::Result<Reply> {
        self.send(&*self.link()?, message).await.and_then(|reply| self.check(reply))
    }

    /// Returns the reply, unless it says that a newer Raft log has replaced this replica's. In that case,
    /// this fails, and calls `on_superseded`, which orders the replica to reopen.
    pub(super) fn check(&self, reply: Reply) -> io::Result<Reply> {
        if matches!(reply, Reply::Superseded) {
            (self.network.on_superseded)();
            return Err(lost());
        }
        Ok(reply)
    }

    /// Returns the index after the last entry that the follower has acknowledged under this vote, or 0.
    /// A later conflict below that index shows that the follower has lost entries.
    pub(super) fn acknowledged(&self, vote: Ballot) -> u64 {
        lock(&self.network.acknowledged)
            .get(&self.target)
            .filter(|it| it.vote == vote)
            .map_or(0, |it| it.next)
    }

    /// Records that the follower has acknowledged the entries up to `last`. A reply with an earlier
    /// vote, or with fewer entries under the same vote, changes nothing.
    pub(super) fn acknowledge(&self, vote: Ballot, last: Option<Id>) {
        let mut all = lock(&self.network.acknowledged);
        let known = all.entry(self.target).or_default();
        *known = (*known).max(Acknowledged { vote, next: next_index(last) });
    }

    /// Asks the target replica for its vote. A pre-vote only asks whether it would grant one, and starts no
    /// term. Every failure is reported to openraft as `Unreachable`.
    async fn ask_for_vote(
        &self,
        request: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = request.vote.into();
        let last = request.last_log_id.map(Into::into);
        let is_transfer = request.leadership_transfer_from.is_some();
        let message = Protocol::Vote { vote, last, is_transfer, is_pre_vote };
        match self.call(message).await.map_err(unreachable)? {
            Reply::Voted { vote, last, is_granted } => {
                Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), is_granted))
            }
            _ => Err(unreachable(unexpected()).into()),
        }
    }

    /// Sends a snapshot to the follower, and returns the follower's vote. The message has only `applied`, the
    /// state machine's summary, and no events. The follower copies the stream's files itself before it
    /// replies.
    async fn send_snapshot(&self, vote: Ballot, applied: Applied) -> io::Result<SnapshotResponse<Types>> {
        // If the follower is away, this waits for it and then fails, so that openraft retries with a current
        // snapshot.
        self.require_presence().await?;
        let last = applied.last;
        let Reply::Vote(their_vote) = self.call(Protocol::Snapshot { vote, applied }).await? else {
            return Err(unexpected());
        };
        // The follower has accepted the snapshot only if it replies with this leader's vote. Otherwise it has
        // acknowledged no entries.
        let acknowledged = if their_vote == vote { last } else { None };
        self.acknowledge(vote, acknowledged);
        Ok(SnapshotResponse::new(their_vote.into()))
    }

    /// Succeeds if the follower is present. Otherwise waits until it returns, and then fails. A follower
    /// shows that it is present by keeping a request open at its leader, and `watchers` records these
    /// requests.
    async fn require_presence(&self) -> io::Result<()> {
        let is_present = |all: &BTreeMap<_, Watcher>| all.get(&self.target).is_some_and(Watcher::is_present);
        if is_present(&self.network.watchers.borrow()) {
            return Ok(());
        }
        let _ = self.network.watchers.subscribe().wait_for(is_present).await;
        // The snapshot has aged during the wait. The error makes openraft retry with a current one.
        Err(lost())
    }
}

impl NetBackoff<Types> for Client {
    fn backoff(&self) -> Option<network::Backoff> {
        let mut backoff = self.backoff.clone();
        Some(network::Backoff::new(std::iter::repeat_with(move || backoff.next_delay())))
    }
}

impl NetVote<Types> for Client {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(request, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.ask_for_vote(request, true).await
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
