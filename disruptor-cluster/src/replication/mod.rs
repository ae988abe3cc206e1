//! A stream on several machines: one node leads, and the others have copies that can take over.
//!
//! | module | purpose |
//! |---|---|
//! | `log`, `record`, `stamp` | the replicated log in JetStream, its records, and their checksums |
//! | `node` | opens the stream, follows, leads, and begins again when another node leads |
//! | `standby`, `leader` | the two roles |
//! | `term`, `election`, `voters` | the replicas' own disks as a check on JetStream |
//! | `copy`, `recent` | writes what a standby reads into its stream |
//! | `backlog` | what consumers have done and saved, until the leader sends it |
//! | `join`, `snapshot` | how a replica begins in the middle of the log |
//! | `place` | what a node still knows after a restart |
//! | `aside` | keeps replicas that are in the way |
//! | `stage` | a stream as a stage of a declared pipeline |
//! | `talk` | what nodes tell each other beside the log |

mod aside;
mod backlog;
mod copy;
mod election;
mod join;
mod leader;
mod log;
mod node;
mod place;
mod recent;
mod record;
mod snapshot;
mod stage;
mod stamp;
mod standby;
mod talk;
mod term;
mod voters;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_engine::{Options, Sequence, Stream};
use tokio::sync::{mpsc, watch};

use crate::blocking::unblock;
use crate::{Cluster, Error};
pub use aside::{move_aside, moved_aside};
use node::Node;
pub use stage::Replicate;

/// The name of the consumer that replicates a stream. `receipt.outcome("replicate", …)` waits for it.
pub const REPLICATE: &str = "replicate";

/// When an event of a replicated stream is committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Once it is on the leader's disk. Copies follow, and a failover can lose the last events.
    Async,
    /// Once it is in the log, and on the disks of a majority of the [voters](Details::voters). A failover
    /// loses nothing that was committed.
    #[default]
    Quorum,
}

/// Returns the `id` with which the copy in this directory was [started](Replication::start), or `None` if
/// there is no copy.
#[must_use]
pub fn copy_id(directory: &Path) -> Option<u64> {
    place::Place::stored(directory).ok().flatten().map(|place| place.id)
}

/// The program that uses a replicated stream.
pub trait Host: Send + 'static {
    /// Takes the stream, which is a copy for now. This is called again after each [`release`](Self::release).
    fn follow(&mut self, stream: Stream);

    /// Begins to lead: the events of earlier leaders are committed, publishers work, and stages can start.
    fn lead(&mut self);

    /// Drops every handle of the stream, because its files must be changed or the node ends.
    fn release(&mut self);

    /// Returns why the program can't use the stream that it was given. Its node then doesn't lead, and gives
    /// it the stream again after a while.
    fn problem(&self) -> Option<String> {
        None
    }

    /// Whether the stream is known to have events on some node. An empty replica then doesn't begin a history
    /// of its own when the log is empty, but waits for that node.
    fn expects_events(&self) -> bool {
        false
    }

    /// Takes a line for the program's log: a change of role or of voters, or events that were moved aside.
    fn log(&mut self, _line: &str) {}
}

/// What a node does for a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It has a copy.
    #[default]
    Standby,
    /// It gives events their sequences, and runs the stages.
    Leader,
}

/// The state of a replicated stream, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// What this node does.
    pub role: Role,
    /// The name of the node that leads.
    pub leader: Option<String>,
    /// The address at which clients reach it.
    pub url: Option<String>,
    /// It rises with each leader, and when a leader has to send records again.
    pub epoch: u64,
    /// The sequence after the last event that has a copy, for a leader, or that this copy has.
    pub next: Sequence,
    /// The number of events that this copy is behind.
    pub lag: u64,
    /// Why the stream can't be replicated now.
    pub problem: Option<String>,
}

impl Status {
    /// Returns the result of a promotion that has had this much time.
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

/// What [`Status`] doesn't say about a replicated stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Details {
    /// The nodes of which a majority must have an event on disk before it is committed under
    /// [`Quorum`](Consistency::Quorum). A replica becomes one when it has caught up.
    pub voters: Vec<String>,
    /// How often this node has seen another node take the lead, or has taken it over itself.
    pub failovers: u64,
    /// Whether this replica works, and knows a leader that takes events.
    pub is_available: bool,
    /// What an operator should look at, although events are taken.
    pub warning: Option<String>,
    is_resolving: bool,
}

/// A replicated stream of this node. Dropping it ends it at once, without a handover.
#[derive(Debug)]
pub struct Replication {
    commands: mpsc::Sender<Command>,
    status: watch::Receiver<Status>,
    details: watch::Sender<Details>,
    cluster: Arc<Cluster>,
}

/// What the node's thread is asked to do.
#[derive(Clone, Copy, Debug)]
enum Command {
    /// Take over from the leader, within this time.
    Promote(Duration),
    /// Hand over, and end within this time.
    Stop(Duration),
    /// Do the same, and cease to be a voter.
    Leave(Duration),
    /// Lead with this replica's history, whatever the others have.
    Resolve,
}

/// A task that ends when this is dropped.
#[derive(Debug)]
struct Task(tokio::task::JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Replication {
    /// Follows the stream with this name in this directory, and leads it when no other node does. The number
    /// `id` tells the stream from a former one with the same name: a replica of that is [moved
    /// aside](move_aside). A stream that wasn't replicated so far keeps its events if no other node has any.
    ///
    /// # Errors
    /// Returns [`Error::Thread`] if the system can't start a thread. Every other problem is in the
    /// [status](Self::status), and the node tries again.
    pub fn start(
        cluster: &Arc<Cluster>,
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        consistency: Consistency,
        host: impl Host,
    ) -> Result<Self, Error> {
        let (commands, received) = mpsc::channel(16);
        let (sender, status) = watch::channel(Status::default());
        let node =
            Node::new(cluster, (name, id), directory, options, consistency, Box::new(host), received, sender);
        let (runtime, details) = (cluster.runtime().clone(), node.details.clone());
        std::thread::Builder::new()
            .name(format!("replicate-{name}"))
            .spawn(move || runtime.block_on(node.run()))
            .map_err(Error::Thread)?;
        Ok(Self { commands, status, details, cluster: Arc::clone(cluster) })
    }

    /// Returns the present state.
    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns the rest of the present state.
    #[must_use]
    pub fn details(&self) -> Details {
        self.details.borrow().clone()
    }

    /// Makes this replica's history that of the stream, and this node its leader and only voter. Replicas
    /// with other events move them aside. Call it when too many replicas are lost for good, or when they
    /// have [diverged](Error::Diverged). It returns at once, and the node tries for 15 s.
    pub fn ask_to_resolve(&self) {
        self.details.send_modify(|details| details.is_resolving = true);
        if self.commands.try_send(Command::Resolve).is_err() {
            self.details.send_modify(|details| details.is_resolving = false);
        }
    }

    /// Whether the node still tries to [resolve](Self::ask_to_resolve). If it then leads, it has done so.
    #[must_use]
    pub fn is_resolving(&self) -> bool {
        self.details.borrow().is_resolving
    }

    /// Waits until the state satisfies `check`, for at most `limit`. Returns the last state in both cases.
    pub fn wait(&self, limit: Duration, mut check: impl FnMut(&Status) -> bool) -> Status {
        let (mut changes, start) = (self.status.clone(), Instant::now());
        loop {
            let status = changes.borrow_and_update().clone();
            let left = limit.saturating_sub(start.elapsed());
            if check(&status) || left.is_zero() {
                return status;
            }
            let changed = self.cluster.block_on(async || tokio::time::timeout(left, changes.changed()).await);
            // A timeout and the end of the thread leave the last state.
            if !matches!(changed, Ok(Ok(()))) {
                return self.status();
            }
        }
    }

    /// Begins a [promotion](Self::promote), and returns at once. The [status](Self::status) shows the result.
    pub fn ask_to_lead(&self, limit: Duration) {
        // A leader might read the command only after a later handover, and would then take the lead back.
        if self.status.borrow().role == Role::Leader {
            return;
        }
        // A full queue has promotions already, and a thread that has ended can't lead.
        let _ = self.commands.try_send(Command::Promote(limit));
    }

    /// Makes this node the leader. The present one finishes what it has taken, and then hands over.
    ///
    /// # Errors
    /// Returns [`Error::Promotion`] if this node doesn't lead after `limit`.
    pub fn promote(&self, limit: Duration) -> Result<(), Error> {
        self.ask_to_lead(limit);
        self.wait(limit, |status| status.role == Role::Leader).promoted(limit)
    }

    /// Ends the replication. A leader first finishes what it has taken, and hands over to another node.
    /// Returns false if that wasn't done in time.
    #[must_use]
    pub fn stop(self, limit: Duration) -> bool {
        self.end(Command::Stop(limit), limit)
    }

    /// Does what [`stop`](Self::stop) does, without blocking the thread.
    pub async fn stop_async(self, limit: Duration) -> bool {
        unblock(move || self.stop(limit)).await
    }

    /// Does what [`stop`](Self::stop) does, for good: the other replicas no longer count this one among the
    /// [voters](Details::voters).
    #[must_use]
    pub fn leave(self, limit: Duration) -> bool {
        self.end(Command::Leave(limit), limit)
    }

    fn end(self, command: Command, limit: Duration) -> bool {
        let mut status = self.status.clone();
        let ended = async {
            // A thread that has ended needs no command.
            let _ = self.commands.send(command).await;
            while status.changed().await.is_ok() {}
        };
        let limit = limit + Duration::from_secs(1);
        self.cluster.block_on(async || tokio::time::timeout(limit, ended).await.is_ok())
    }
}
