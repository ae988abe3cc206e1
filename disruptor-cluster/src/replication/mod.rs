//! A stream on several machines: one node leads, and the others keep replicas and can take over.
//!
//! The modules here replicate through NATS. Those for Raft are in `raft`, and share the [`Host`].
//!
//! | module | purpose |
//! |---|---|
//! | `log`, `record`, `stamp` | the replicated log in JetStream, its records, and their checksums |
//! | `node` | opens the stream, follows, leads, and begins again when another node leads |
//! | `standby`, `leader` | the two roles |
//! | `term`, `election`, `roster`, `voters` | the replicas' own disks as a check on JetStream |
//! | `copy`, `recent` | writes what a standby reads into its stream |
//! | `backlog` | what consumers have done and saved, until the leader sends it |
//! | `join`, `snapshot` | how a replica begins in the middle of the log |
//! | `checkpoint` | what a node still knows after a restart |
//! | `aside`, `heal`, `salvage` | keeps replicas that are in the way, and repairs damaged ones |
//! | `stage` | a stream as a stage of a declared pipeline |
//! | `rpc` | what nodes tell each other beside the log |

mod aside;
pub(crate) mod backlog;
pub(crate) mod checkpoint;
pub(crate) mod repair;
mod stage;

use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_engine::{Damage, Options, Sequence, Stream};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use crate::Error;
use crate::blocking::{outside_runtime, unblock};
use crate::lock::lock;
use crate::nats::connection::Nats;
use crate::nats::node::Node;
pub(crate) use aside::is_blank;
pub use aside::{move_aside, moved_aside};
pub use stage::Replicate;

/// The name of the consumer that replicates a stream. `receipt.outcome("replicate", …)` waits for it.
pub const REPLICATE: &str = "replicate";

/// A node's status expires after this time, or after three leases if that is longer. A working node renews
/// its status five times in each lease.
const MIN_STATUS_LIFETIME: Duration = Duration::from_secs(5);

/// When an event of a replicated stream is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// On NATS, an event is committed once it is on the leader's disk, so a failover can lose the latest
    /// events. On Raft, this is the same as [`Quorum`](Self::Quorum).
    Async,
    /// An event is committed once it is in the log and on the disks of a majority of the
    /// [voters](Details::voters). A failover loses no committed events.
    #[default]
    Quorum,
}

/// Returns the `id` with which the replica in this directory was [started](Replication::start), or `None` if
/// there is no replica.
#[must_use]
pub fn copy_id(directory: &Path) -> Option<u64> {
    checkpoint::NatsCheckpoint::stored(directory).ok().flatten().map(|checkpoint| checkpoint.id)
}

/// The application that uses a replicated stream.
pub trait Host: Send + 'static {
    /// Called with the opened stream, while this node is still a standby. It is called again after each
    /// [`release`](Self::release).
    fn follow(&mut self, stream: Stream);

    /// Called once the replica has the notes and saved states that belong to its events. A new replica has to
    /// fetch them first. The call happens once after each [`follow`](Self::follow), and before
    /// [`lead`](Self::lead).
    fn restored(&mut self) {}

    /// Called when this node becomes the leader. At this point, all events from earlier leaders are
    /// committed, publishing is possible, and stages can start.
    fn lead(&mut self);

    /// Must drop every handle of the stream, because its files are about to change or the node is stopping.
    fn release(&mut self);

    /// Returns the reason why the application can't use the stream, if any. While there is a problem, the
    /// node doesn't lead, and it offers the stream to the application again after a delay.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Returns whether the application could serve as the leader now. Unlike a [`problem`](Self::problem),
    /// the result doesn't interrupt replication. This is called after each batch of events, so it must be
    /// cheap.
    fn readiness(&self) -> Readiness {
        Readiness::Ready
    }

    /// Whether the application has all the data that it keeps beside the stream. A new replica becomes a
    /// [voter](Details::voters) only then, so that it doesn't displace the last replica that has the data.
    /// Like [`readiness`](Self::readiness), this must be cheap.
    fn is_complete(&self) -> bool {
        true
    }

    /// Whether some node is known to have events of this stream. If so, an empty replica that finds an empty
    /// log waits for that node instead of starting a new history.
    fn expects_events(&self) -> bool {
        false
    }

    /// Receives a line for the application's log: a change of role or of voters, or events that were moved
    /// aside.
    fn log(&mut self, _line: &str) {}
}

/// Whether a [`Host`] could serve as the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The host could serve immediately.
    Ready,
    /// The host can't serve now, for the given reason. Its node leads only while no other node is ready.
    NotReady(String),
    /// The host would give wrong results, for the given reason. Its node doesn't stand for election.
    Barred(String),
}

impl Readiness {
    /// Returns why the host isn't ready.
    #[must_use]
    pub fn reason(self) -> Option<String> {
        match self {
            Self::Ready => None,
            Self::NotReady(reason) | Self::Barred(reason) => Some(reason),
        }
    }
}

/// A node's role in a replicated stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It keeps a replica, and can take over.
    #[default]
    Standby,
    /// It assigns sequences to events, and runs the stages.
    Leader,
}

/// The state of a replicated stream, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// This node's role.
    pub role: Role,
    /// The name of the node that leads.
    pub leader: Option<String>,
    /// The leader's URL for clients.
    pub url: Option<String>,
    /// Increases with each new leader, and whenever a leader has to resend records.
    pub epoch: u64,
    /// On a leader, the sequence after the last replicated event. On a standby, the sequence after its last
    /// event.
    pub next: Sequence,
    /// How many events this replica lags behind the leader.
    pub lag: u64,
    /// Why the stream can't be replicated now.
    pub problem: Option<String>,
}

impl Status {
    /// Makes this the status of a standby that knows no leader.
    pub(crate) fn forget_leader(&mut self) {
        self.role = Role::Standby;
        self.leader = None;
        self.url = None;
    }

    /// Returns the result of a promotion whose timeout was `limit`.
    ///
    /// # Errors
    /// Returns [`Error::Promotion`] if this node doesn't lead.
    pub fn promoted(self, limit: Duration) -> Result<(), Error> {
        if self.role == Role::Leader {
            return Ok(());
        }
        let reason = self.problem.unwrap_or_else(|| match self.leader {
            Some(leader) => format!("`{leader}` still leads"),
            None => "no node leads".to_owned(),
        });
        Err(Error::Promotion { limit, reason })
    }
}

/// Further state of a replicated stream, beyond [`Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// The voting nodes. Under [`Quorum`](Consistency::Quorum), an event is committed once a majority of them
    /// have it on disk. A replica becomes a voter when it has caught up. On Raft, this has only committed voters, and
    /// omits a node that is known to have lost its replica.
    pub voters: Vec<String>,
    /// How many changes of leader this node has seen, including its own takeovers.
    pub failovers: u64,
    /// Whether this replica is healthy, and knows a leader that accepts events.
    pub is_available: bool,
    /// On NATS, when this standby last heard from a leader that accepts events, whatever the state of its own replica.
    pub leader_heard_at: Option<std::time::Instant>,
    /// A problem that needs an operator's attention, although events are accepted.
    pub warning: Option<String>,
    /// A damaged file that isn't repaired yet, with the cause and the fix.
    pub damage: Option<String>,
    /// How often the replica has repaired itself since it was started.
    pub repairs: u64,
    /// What it has repaired last.
    pub last_repair: Option<String>,
    pub(crate) is_resolving: bool,
}

impl Details {
    pub(crate) fn add_repair(&mut self, repair: &str) {
        self.repairs += 1;
        self.last_repair = Some(repair.to_owned());
    }
}

/// A replicated stream on this node. Dropping it stops replication immediately, without a handover.
#[derive(Debug)]
pub struct Replication {
    commands: mpsc::Sender<Command>,
    status: watch::Receiver<Status>,
    details: watch::Sender<Details>,
    /// For a node whose thread can block: when it last renewed its status, and how long that counts.
    renewed: Option<StatusLease>,
    runtime: Handle,
    /// Owns the runtime, and is dropped last.
    _cluster: Option<Arc<dyn Debug + Send + Sync>>,
}

type StatusLease = (Arc<Mutex<tokio::time::Instant>>, Duration);

/// Publishes a node's status.
pub(crate) struct StatusPublisher {
    status: watch::Sender<Status>,
    pub(crate) details: watch::Sender<Details>,
    /// The last node that was seen to lead.
    last_leader: Option<String>,
}

impl StatusPublisher {
    pub(crate) fn publish_damage(&self, damage: Option<&Damage>) {
        let message = damage.filter(|damage| !damage.may_be_torn).map(|damage| &damage.message);
        if self.details.borrow().damage.as_ref() != message {
            self.details.send_modify(|details| details.damage = message.cloned());
        }
    }

    /// Updates the status, and returns the lines that log a change of role or leader.
    pub(crate) fn publish_status(
        &mut self,
        is_available: bool,
        change: impl FnOnce(&mut Status),
    ) -> Vec<String> {
        let (before, mut lines) = (self.status.borrow().clone(), Vec::new());
        let mut status = before.clone();
        change(&mut status);
        let (epoch, cause) = (status.epoch, status.problem.as_ref().map(|it| format!(": {it}")));
        if status.role == Role::Leader && before.role != Role::Leader {
            // Several servers may write to one terminal.
            let name = status.leader.as_ref().map(|name| format!(", as `{name}`")).unwrap_or_default();
            lines.push(format!("this server is the leader, in epoch {epoch}{name}"));
        } else if status.role != before.role {
            lines.push(format!("this server steps down as leader{}", cause.unwrap_or_default()));
        }
        let is_new = is_available && status.leader != self.last_leader;
        let is_failover = is_new && self.last_leader.is_some();
        if let Some(leader) = status.leader.as_ref().filter(|_| is_new) {
            self.last_leader = Some(leader.clone());
            if status.role == Role::Standby {
                lines.push(format!("this server is a standby of `{leader}`, in epoch {epoch}"));
            }
        }
        self.details.send_modify(|details| {
            details.is_available = is_available;
            details.failovers += u64::from(is_failover);
        });
        if status != before {
            self.status.send_replace(status);
        }
        lines
    }
}

/// What the node's thread is asked to do.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Command {
    /// Take over from the leader, within this time.
    Promote(Duration),
    /// Hand over, and stop within this time.
    Stop(Duration),
    /// Like `Stop`, but without a handover, because the replica is about to start again.
    Restart(Duration),
    /// Like `Stop`, and also leave the voters.
    Leave(Duration),
    /// Become the leader with this replica's history, regardless of the other replicas' histories.
    Resolve,
    /// Check the files beside the stream.
    Scrub,
}

/// A task that is aborted when this is dropped.
#[derive(Debug)]
pub(crate) struct Task<T = ()>(pub(crate) tokio::task::JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Replication {
    /// Returns the handle of a node that runs on this runtime, and the node's ends of its channels.
    pub(crate) fn new(
        runtime: Handle,
        renewed: Option<StatusLease>,
    ) -> (Self, mpsc::Receiver<Command>, StatusPublisher) {
        let ((commands, received), (sender, status)) = (mpsc::channel(16), watch::channel(Status::default()));
        let status_publisher =
            StatusPublisher { status: sender, details: watch::Sender::default(), last_leader: None };
        (
            Self {
                commands,
                status,
                details: status_publisher.details.clone(),
                renewed,
                runtime,
                _cluster: None,
            },
            received,
            status_publisher,
        )
    }

    pub(crate) fn keeping(self, cluster: Arc<dyn Debug + Send + Sync>) -> Self {
        Self { _cluster: Some(cluster), ..self }
    }

    pub(crate) fn on_nats(
        (nats, cluster): (&Arc<Nats>, Arc<dyn Debug + Send + Sync>),
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        consistency: Consistency,
        host: Box<dyn Host>,
    ) -> Result<Self, Error> {
        let (renewed, runtime) = (Arc::new(Mutex::new(tokio::time::Instant::now())), nats.runtime().clone());
        let lifetime = MIN_STATUS_LIFETIME.max(nats.settings().lease * 3);
        let (this, commands, status_publisher) =
            Self::new(runtime.clone(), Some((Arc::clone(&renewed), lifetime)));
        let node = Node::new(
            nats,
            (name, id),
            directory,
            options,
            consistency,
            host,
            commands,
            (status_publisher, renewed),
        );
        std::thread::Builder::new()
            .name(format!("replicate-{name}"))
            .spawn(move || {
                runtime.block_on(node.run());
                // The caller's cluster lives until the replica's files are closed.
                drop(cluster);
            })
            .map_err(Error::Thread)?;
        Ok(this)
    }

    fn block_on<T: Send>(&self, call: impl AsyncFnOnce() -> T + Send) -> T {
        outside_runtime(|| self.runtime.block_on(call()))
    }

    /// Returns the current status. A node that is blocked, usually by its disk, reports that as a problem and
    /// names no leader, because another node may have taken over.
    #[must_use]
    pub fn status(&self) -> Status {
        let status = self.status.borrow().clone();
        if !self.is_blocked() || status.leader.is_none() {
            return status;
        }
        let problem =
            Some("replication is blocked on this server; check whether its disk responds".to_owned());
        Status { role: Role::Standby, leader: None, url: None, problem, ..status }
    }

    /// Whether the node's thread has stopped renewing a status that says that all is well.
    fn is_blocked(&self) -> bool {
        let is_stale =
            self.renewed.as_ref().is_some_and(|(renewed, lifetime)| lock(renewed).elapsed() > *lifetime);
        is_stale && self.details.borrow().is_available
    }

    /// Returns further details of the current status.
    #[must_use]
    pub fn details(&self) -> Details {
        let details = self.details.borrow().clone();
        Details { is_available: self.is_available(), ..details }
    }

    /// Returns [`Details::is_available`] without copying the other details.
    #[must_use]
    pub fn is_available(&self) -> bool {
        !self.is_blocked() && self.details.borrow().is_available
    }

    /// Makes this replica's history authoritative, and makes this node the leader and only voter. Other
    /// replicas move conflicting events aside. Use this when too many replicas are permanently lost, or when
    /// the replicas have [diverged](Error::Diverged). The call returns immediately, and the node keeps trying
    /// for 15 s.
    pub fn ask_to_resolve(&self) {
        self.details.send_modify(|details| details.is_resolving = true);
        if self.commands.try_send(Command::Resolve).is_err() {
            self.details.send_modify(|details| details.is_resolving = false);
        }
    }

    /// Makes the replica check and repair the files that it keeps beside the stream. A
    /// [`Scrub`](disruptor_engine::Scrub) checks the stream itself. The call returns immediately.
    pub fn scrub(&self) {
        // A replica that is too busy for this gets another call later.
        if self.commands.capacity() == self.commands.max_capacity() {
            let _ = self.commands.try_send(Command::Scrub);
        }
    }

    /// Whether the node is still trying to [resolve](Self::ask_to_resolve). The attempt succeeded if the node
    /// is the leader afterwards.
    #[must_use]
    pub fn is_resolving(&self) -> bool {
        self.details.borrow().is_resolving
    }

    /// Waits until the state satisfies `check`, for at most `limit`. Returns the last state in both cases.
    pub fn wait(&self, limit: Duration, mut check: impl FnMut(&Status) -> bool) -> Status {
        let (mut changes, start) = (self.status.clone(), Instant::now());
        loop {
            changes.mark_unchanged();
            let status = self.status();
            let left = limit.saturating_sub(start.elapsed());
            if check(&status) || left.is_zero() {
                return status;
            }
            let changed = self.block_on(async || tokio::time::timeout(left, changes.changed()).await);
            // On timeout, or if the thread has exited, return the last status.
            if !matches!(changed, Ok(Ok(()))) {
                return self.status();
            }
        }
    }

    /// Begins a [promotion](Self::promote), and returns at once. The [status](Self::status) shows the result.
    pub fn ask_to_lead(&self, limit: Duration) {
        // Do nothing if this node already leads. A queued command might be read only after a later handover,
        // and would then make the node take back the leadership.
        if self.status.borrow().role == Role::Leader {
            return;
        }
        // Send errors are harmless. If the queue is full, it already contains a promotion. If the thread has
        // exited, the node can't lead.
        let _ = self.commands.try_send(Command::Promote(limit));
    }

    /// Makes this node the leader. The current leader finishes the events that it has accepted, and then
    /// hands over.
    ///
    /// # Errors
    /// Returns [`Error::Promotion`] if this node doesn't lead after `limit`.
    pub fn promote(&self, limit: Duration) -> Result<(), Error> {
        self.ask_to_lead(limit);
        self.wait(limit, |status| status.role == Role::Leader).promoted(limit)
    }

    /// Stops replication. A leader first finishes the events that it has accepted, and hands over to another
    /// node. Returns false on timeout.
    #[must_use]
    pub fn stop(self, limit: Duration) -> bool {
        self.end(Command::Stop(limit), limit)
    }

    /// Like [`stop`](Self::stop), for a replica that you [start](Self::start) again at once with other options. On
    /// Raft, a leader doesn't hand over, and the other nodes wait up to 5 s for its return.
    #[must_use]
    pub fn stop_for_restart(self, limit: Duration) -> bool {
        let is_raft = self.renewed.is_none();
        self.end(if is_raft { Command::Restart(limit) } else { Command::Stop(limit) }, limit)
    }

    /// Like [`stop`](Self::stop), without blocking the thread.
    pub async fn stop_async(self, limit: Duration) -> bool {
        unblock(move || self.stop(limit)).await
    }

    /// Like [`stop`](Self::stop), but permanent: this node is removed from the [voters](Details::voters).
    #[must_use]
    pub fn leave(self, limit: Duration) -> bool {
        // A replica stops before its deadline only if it has been removed.
        let start = Instant::now();
        self.end(Command::Leave(limit), limit) && start.elapsed() < limit
    }

    fn end(self, command: Command, limit: Duration) -> bool {
        let mut status = self.status.clone();
        let ended = async {
            // A thread that has exited needs no command.
            let _ = self.commands.send(command).await;
            while status.changed().await.is_ok() {}
        };
        let limit = limit + Duration::from_secs(1);
        self.block_on(async || tokio::time::timeout(limit, ended).await.is_ok())
    }
}
