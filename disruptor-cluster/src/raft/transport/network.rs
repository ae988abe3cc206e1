//! openraft's calls to the other replicas.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use disruptor_engine::supervise::Backoff;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    self, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, RaftNetworkFactory};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, Sleep};

use super::link::{Link, Pending, lost, unexpected};
use crate::lock::lock;
use crate::raft::formats::message::{Call, Protocol, Reply, Request};
use crate::raft::formats::types::{Ballot, DiskId, Id, Key, Member, ReplicaId, Types, Vote};
use crate::raft::running::node::Node;
use crate::raft::running::proposals::BULK_BYTES;
use crate::raft::running::replica::{Order, SUPERSEDED, Watcher, Watchers};
use crate::raft::storage::log::{Log, next_index};
use crate::raft::storage::machine::{Snapshot, SnapshotData};

/// Followers hear of commits at most this often, so that they apply several entries with each wake-up. Only
/// a linearizable query on a follower waits for that. An append without entries only announces a commit, so it
/// waits for one with entries.
const COMMIT_DELAY: Duration = Duration::from_millis(5);

/// The same while appends of [`BULK_BYTES`] follow each other. A follower's stages then find more in their caches.
const BULK_COMMIT_DELAY: Duration = Duration::from_millis(20);

/// After an append of this size, a follower doesn't [trail](Trailing), because larger ones would save little.
const MAX_TRAILING_BYTES: usize = 512 << 10;

const MAX_IN_FLIGHT_APPENDS: usize = 64;
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;

/// How long an append may take, plus a microsecond for each byte. openraft purges no entry that is in flight,
/// so a follower with a hung disk would otherwise fill the leader's memory.
const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// A follower that returns ends the wait, so it can be long.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(10));
const SNAPSHOT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) node: Arc<Node>,
    pub(crate) key: Key,
    pub(crate) log: Log,
    pub(crate) watchers: Watchers,
    pub(crate) orders: mpsc::UnboundedSender<Order>,
    /// For each follower, this replica's vote and the index after the last entry acknowledged under it.
    pub(crate) acknowledged: Arc<Mutex<BTreeMap<ReplicaId, (Ballot, u64)>>>,
    /// Its only permit lets a follower [trail](Trailing).
    pub(crate) trailing: Arc<Semaphore>,
}

pub(crate) struct Client {
    network: Network,
    target: ReplicaId,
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

fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}

impl Client {
    fn link(&self) -> io::Result<Arc<Link>> {
        Ok(Arc::clone(&self.network.node.peers.get(self.disk)?.link))
    }

    fn send(&self, link: &Link, message: Protocol) -> Pending {
        let history = self.network.log.state().history;
        link.call(&Request::Group(self.network.key.clone(), history, Call::Raft(self.target, message)))
    }

    async fn call(&self, message: Protocol) -> io::Result<Reply> {
        self.send(&*self.link()?, message).await.and_then(|reply| self.check(reply))
    }

    fn check(&self, reply: Reply) -> io::Result<Reply> {
        if matches!(reply, Reply::Superseded) {
            let _ = self.network.orders.send(SUPERSEDED);
            return Err(lost());
        }
        Ok(reply)
    }

    fn acknowledged(&self, vote: Ballot) -> u64 {
        lock(&self.network.acknowledged).get(&self.target).filter(|it| it.0 == vote).map_or(0, |it| it.1)
    }

    fn acknowledge(&self, vote: Ballot, last: Option<Id>) {
        let mut all = lock(&self.network.acknowledged);
        let known = all.entry(self.target).or_default();
        *known = (*known).max((vote, next_index(last)));
    }

    async fn ask_for_vote(
        &self,
        request: VoteRequest<Types>,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let (vote, last) = (request.vote.into(), request.last_log_id.map(Into::into));
        let is_transfer = request.leadership_transfer_from.is_some();
        let message = Protocol::Vote { vote, last, is_transfer, is_pre_vote };
        match self.call(message).await.map_err(unreachable)? {
            Reply::Voted { vote, last, is_granted } => {
                Ok(VoteResponse::new(Vote::from(vote), last.map(Into::into), is_granted))
            }
            _ => Err(unreachable(unexpected()).into()),
        }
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
        let (vote, last) = ((*request.from_leader()).into(), request.last_log_id().map(|id| (*id).into()));
        self.call(Protocol::Transfer { vote, to: *request.to_node_id(), last }).await.map_err(unreachable)?;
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
        let (vote, applied) = (Ballot::from(vote), snapshot.snapshot.applied);
        let send = async {
            let is_present =
                |all: &BTreeMap<_, Watcher>| all.get(&self.target).is_some_and(Watcher::is_present);
            if !is_present(&self.network.watchers.borrow()) {
                // Fail once the follower is back, so that openraft sends the snapshot of that time.
                let _ = self.network.watchers.subscribe().wait_for(is_present).await;
                return Err(lost());
            }
            let last = applied.last;
            let Reply::Vote(theirs) = self.call(Protocol::Snapshot { vote, applied }).await? else {
                return Err(unexpected());
            };
            self.acknowledge(vote, last.filter(|_| theirs == vote));
            Ok(SnapshotResponse::new(theirs.into()))
        };
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = send => Ok(sent.map_err(unreachable)?),
        }
    }
}

type Appended = Result<AppendResult<Types>, RPCError<Types>>;

impl NetStreamAppend<Types> for Client {
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Appended>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // openraft waits out its backoff before it yields the first request.
            let mut input = input.fuse();
            let Some(first) = input.next().await else { return Ok(futures_util::stream::empty().boxed()) };
            let (link, timer) =
                (self.link().map_err(unreachable)?, Box::pin(tokio::time::sleep(APPEND_TIMEOUT)));
            let (flights, heard) = (VecDeque::new(), Instant::now());
            let (held, announced, trailing) = (None, None, None);
            let mut appends = Appends {
                client: self,
                link,
                input,
                flights,
                bytes: 0,
                heard,
                held,
                announced,
                trailing,
                timer,
                has_failed: false,
            };
            appends.send(first);
            Ok(appends.boxed())
        })
    }
}

struct Flight {
    reply: Pending,
    vote: Ballot,
    /// What the follower had acknowledged when the request was sent.
    acknowledged: u64,
    bytes: usize,
}

/// If the leader has few cores, one follower that commits don't need gets its entries only as often as it hears
/// of commits. It then syncs and replies once for several batches. If another replica stalls, a commit waits for
/// up to that delay, after which this follower is needed, and stops trailing.
struct Trailing<'a> {
    _permit: SemaphorePermit<'a>,
    /// It gets no entries before this time.
    until: Option<Instant>,
}

/// Sends appends without waiting for replies, and yields the replies in order.
struct Appends<'a, S> {
    client: &'a Client,
    link: Arc<Link>,
    input: futures_util::stream::Fuse<S>,
    flights: VecDeque<Flight>,
    bytes: usize,
    /// When the oldest flight became the oldest.
    heard: Instant,
    /// A request without entries, and when it is due.
    held: Option<(AppendEntriesRequest<Types>, Instant)>,
    /// When a request last announced a commit.
    announced: Option<Instant>,
    trailing: Option<Trailing<'a>>,
    timer: Pin<Box<Sleep>>,
    /// An error ends the stream. A former leader's openraft polls it to its end, and purges nothing before
    /// that.
    has_failed: bool,
}

impl<S> Appends<'_, S> {
    fn send(&mut self, request: AppendEntriesRequest<Types>) {
        let size = |entry: &crate::raft::formats::types::Entry| {
            if let EntryPayload::Normal(it) = &entry.payload { it.bytes() } else { 0 }
        };
        let (vote, bytes) = (request.vote.into(), request.entries.iter().map(size).sum());
        let is_bulk = request.entries.iter().any(|entry| size(entry) >= BULK_BYTES);
        // The commit of this request's own entries causes another request, so the last commit is announced.
        let (now, is_uncommitted) =
            (Instant::now(), request.entries.last().map(|it| it.log_id) > request.leader_commit);
        let delay = if is_bulk { BULK_COMMIT_DELAY } else { COMMIT_DELAY };
        let log = &self.client.network.log;
        if let Some(trailing) = &mut self.trailing {
            let has_all =
                request.entries.last().is_some_and(|it| Some(it.log_id.into()) == log.state().last());
            trailing.until = (has_all && bytes < MAX_TRAILING_BYTES).then(|| now + delay);
        }
        let announces = !is_uncommitted || self.announced.is_none_or(|at| now - at >= delay);
        self.announced = Some(now).filter(|_| announces).or(self.announced);
        let (previous, committed) = (
            request.prev_log_id.map(Into::into),
            request.leader_commit.filter(|_| announces).map(Into::into),
        );
        let entries = request.entries.into_iter().map(Into::into).collect();
        let checked = log.stream().checked();
        let reply =
            self.client.send(&self.link, Protocol::Append { vote, previous, entries, committed, checked });
        if self.flights.is_empty() {
            self.heard = now;
        }
        self.flights.push_back(Flight { reply, vote, acknowledged: self.client.acknowledged(vote), bytes });
        (self.bytes, self.held) = (self.bytes + bytes, None);
    }

    fn fail(&mut self, error: io::Error) -> RPCError<Types> {
        self.has_failed = true;
        unreachable(error).into()
    }

    fn trails_until(&self) -> Option<Instant> {
        self.trailing.as_ref()?.until
    }

    fn settle(&mut self, reply: io::Result<Reply>) -> io::Result<AppendResult<Types>> {
        let Flight { vote, acknowledged, bytes, .. } = self.flights.pop_front().expect("it has replied");
        (self.bytes, self.heard) = (self.bytes - bytes, Instant::now());
        match self.client.check(reply?)? {
            Reply::Appended(last) => {
                self.client.acknowledge(vote, last);
                let Network { node, log, trailing, .. } = &self.client.network;
                // The other replicas have committed these entries, so they are a majority without this one.
                let is_spare = node.has_few_cores && last <= log.state().committed;
                if !is_spare {
                    self.trailing = None;
                } else if let Ok(_permit) = trailing.try_acquire() {
                    self.trailing = Some(Trailing { _permit, until: None });
                }
                Ok(Ok(last.map(Into::into)))
            }
            // openraft must not hear of this: it would panic, or count on a replica that forgets.
            Reply::Conflict(id) if id.index < acknowledged => {
                drop(self.client.send(&self.link, Protocol::Forgot));
                Err(io::Error::other("the follower has lost entries that it had acknowledged"))
            }
            Reply::Conflict(id) => Ok(Err(AppendError::Conflict { log_id: id.into(), hint: None })),
            Reply::Vote(higher) => Ok(Err(AppendError::HigherVote(higher.into()))),
            _ => Err(unexpected()),
        }
    }
}

impl<S: Stream<Item = AppendEntriesRequest<Types>> + Unpin> Stream for Appends<'_, S> {
    type Item = Appended;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Appended>> {
        let this = &mut *self;
        if this.has_failed {
            return Poll::Ready(None);
        }
        loop {
            while this.trails_until().is_none()
                && this.flights.len() < MAX_IN_FLIGHT_APPENDS
                && this.bytes < MAX_IN_FLIGHT_BYTES
                && let Poll::Ready(Some(request)) = this.input.poll_next_unpin(context)
            {
                if request.entries.is_empty() {
                    let due = this.held.take().map_or_else(|| Instant::now() + COMMIT_DELAY, |(_, due)| due);
                    this.held = Some((request, due));
                } else {
                    this.send(request);
                }
            }
            if let Some(Poll::Ready(reply)) = this.flights.front_mut().map(|it| it.reply.poll_unpin(context))
            {
                return Poll::Ready(Some(this.settle(reply).map_err(|error| this.fail(error))));
            }
            let timeout = this
                .flights
                .front()
                .map(|it| this.heard + APPEND_TIMEOUT + Duration::from_micros(it.bytes as u64));
            let dues = [timeout, this.held.as_ref().map(|(_, due)| *due), this.trails_until()];
            let Some(due) = dues.into_iter().flatten().min() else {
                return if this.input.is_done() { Poll::Ready(None) } else { Poll::Pending };
            };
            // A timer that is too early stays as it is, because setting it costs a system call.
            if due < this.timer.deadline() || this.timer.is_elapsed() && due > this.timer.deadline() {
                this.timer.as_mut().reset(due);
            }
            ready!(this.timer.as_mut().poll(context));
            let now = Instant::now();
            if timeout.is_some_and(|timeout| timeout <= now) {
                return Poll::Ready(Some(Err(this.fail(io::ErrorKind::TimedOut.into()))));
            }
            this.trailing.iter_mut().for_each(|it| _ = it.until.take_if(|until| *until <= now));
            if let Some((request, _)) = this.held.take_if(|(_, due)| *due <= now) {
                this.send(request);
            }
        }
    }
}
