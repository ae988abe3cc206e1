//! A replica's life: it opens its files, follows, perhaps leads, and begins again.
//!
//! A stream that has led may have events that are never committed, so a run ends when a replica that has
//! served stops leading.
//!
//! | module | purpose |
//! |---|---|
//! | `open_replica` | the state of a run, and what its task waits for |
//! | `fitness` | how fit the replica is to lead, and the damage that it has |
//! | `leader`, `follower` | the two roles |
//! | `opening` | begins and ends a run |

mod fitness;
mod follower;
mod leader;
mod open_replica;
mod opening;

use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::time::Duration;

use disruptor_engine::lock;
use disruptor_engine::supervise::Backoff;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::heal::{Healer, Unhealed};
use super::node::Node;
use crate::raft::decisions::voters::MIN_VOTERS;
use crate::raft::formats::types::Key;
use crate::raft::storage::replica_directory::ReplicaDirectory;
use crate::raft::storage::store::Repair;
use crate::replication::repair::Part;
use crate::replication::{Command, Host, Status, StatusPublisher};
use open_replica::OpenReplica;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// How long a host has a problem before it gets the stream again.
const HOST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a node keeps trying to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
/// The upper bound for the time limit of any other command.
const MAX_WISH_TIME: Duration = Duration::from_secs(3600);

const FEW_VOTERS: &str =
    "fewer than three replicas vote, so the loss of one server stops the pipeline; start or add a server";

/// What follows a run.
enum Next {
    /// Another run, with the repair that the files need before it.
    Open(Repair),
    Stop,
}

/// What an operator has asked for, each with its deadline. It outlasts a run.
#[derive(Default)]
struct Wishes {
    promote: Option<Instant>,
    resolve: Option<Instant>,
    leave: Option<Instant>,
    stop: Option<Instant>,
    /// Whether the replica stops only to start again with other settings. A leader then asks the others to
    /// wait for its return.
    is_restart: bool,
    scrub: bool,
}

impl Wishes {
    fn is_time_to_stop(&self) -> bool {
        self.stop.is_some() || self.leave.is_some_and(|until| Instant::now() >= until)
    }
}

pub(super) struct Group {
    node: Arc<Node>,
    replica_directory: Arc<ReplicaDirectory>,
    key: Key,
    /// A job holds the lock for as long as it calls the host, so this task never waits for the lock.
    host: Arc<Mutex<Box<dyn Host>>>,
    /// Whether the host has this run's stream, and so must release it.
    host_has_stream: bool,
    commands: mpsc::Receiver<Command>,
    wishes: Wishes,
    /// The lines that the host hasn't logged yet.
    log_queue: Vec<String>,
    /// The damage that the next opening must repair.
    unhealed: Option<Unhealed>,
    /// Whether the last run has ended with a journal that took no events.
    lacked_room: bool,
    status_publisher: StatusPublisher,
    _count: Counted,
}

/// Counts the group among those of its node, until it is dropped.
struct Counted(watch::Sender<usize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.send_modify(|groups| *groups -= 1);
    }
}

impl Group {
    pub(super) fn new(
        node: Arc<Node>,
        replica_directory: Arc<ReplicaDirectory>,
        host: Box<dyn Host>,
        commands: mpsc::Receiver<Command>,
        status_publisher: StatusPublisher,
    ) -> Self {
        node.turns.running_groups.send_modify(|groups| *groups += 1);
        let _count = Counted(node.turns.running_groups.clone());
        let host = Arc::new(Mutex::new(host));
        Self {
            node,
            key: replica_directory.key.clone(),
            replica_directory,
            host,
            host_has_stream: false,
            commands,
            wishes: Wishes::default(),
            log_queue: Vec::new(),
            unhealed: None,
            lacked_room: false,
            status_publisher,
            _count,
        }
    }

    /// Opens and runs the replica again and again, with a backoff after a failure, until the replica is told
    /// to stop or has left the group.
    pub(super) async fn run(mut self) {
        let mut repair = Repair::Nothing;
        let mut backoff = RETRY_BACKOFF;
        while !self.wishes.is_time_to_stop() {
            let started = Instant::now();
            match Box::pin(self.run_once(&mut repair)).await {
                Ok(Next::Open(needed)) => {
                    tracing::debug!(group = self.key.name, repair = ?needed, "opening the replica again");
                    repair = needed;
                }
                Ok(Next::Stop) => break,
                Err(error) => {
                    tracing::warn!(node = self.node.endpoint.settings.node, group = self.key.name, %error, "the replica has failed");
                    self.publish_status(false, |status| status.problem = Some(error.to_string()));
                    // Reset the backoff only if the replica has really worked. If the application (`host`) is
                    // broken from the start, `run_once` still takes `HOST_RETRY_DELAY` to fail. So require
                    // twice that time.
                    if started.elapsed() > 2 * HOST_RETRY_DELAY {
                        backoff.reset();
                    }
                    if let Ok(command) =
                        tokio::time::timeout(backoff.next_delay(), self.commands.recv()).await
                    {
                        self.handle_command(command);
                    }
                }
            }
        }
        let Self { node, replica_directory, host, .. } = self;
        // A later group with the same key may have replaced this entry.
        lock(&node.replica_directories)
            .retain(|_, listed| listed.as_ptr() != Arc::as_ptr(&replica_directory));
        // Dropping the host runs the application's code, which may block.
        node.endpoint.world.unblock(move || drop(host)).await;
    }

    fn healer(&self, unhealed: Unhealed) -> Healer {
        Healer {
            part: Part::of(&self.replica_directory.directory, &unhealed.damage),
            replica_directory: Arc::clone(&self.replica_directory),
            endpoint: Arc::clone(&self.node.endpoint),
            unhealed,
        }
    }

    /// Returns `None` while a job on another thread is calling the host.
    fn try_host(&self) -> Option<MutexGuard<'_, Box<dyn Host>>> {
        match self.host.try_lock() {
            Ok(host) => Some(host),
            Err(TryLockError::Poisoned(host)) => Some(host.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Calls the host on another thread, because the call may block, and waits for it to return.
    async fn with_host<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut dyn Host) -> T + Send + 'static,
    ) -> T {
        let host = Arc::clone(&self.host);
        self.node.endpoint.world.unblock(move || call(&mut **lock(&host))).await
    }

    /// Also passes the queued log lines to the host, unless it is busy.
    fn publish_status(&mut self, is_available: bool, change: impl FnOnce(&mut Status)) {
        let lines_about_change = self.status_publisher.publish_status(is_available, change);
        self.log_queue.extend(lines_about_change);
        // Move the lines out for the moment, because the lock guard from `try_host` borrows all of `self`.
        let mut lines = std::mem::take(&mut self.log_queue);
        if let Some(mut host) = self.try_host() {
            for line in lines.drain(..) {
                host.log(&line);
            }
        }
        self.log_queue = lines;
    }

    /// Publishes the replica's details: the voters, a warning for the operator, and whether the command
    /// `cluster resolve` is still in progress. A leader also logs a change of the voters.
    fn show_details(&mut self, open: &OpenReplica<'_>, warning: Option<String>) {
        let voters = open.replica.voter_names();
        let has_few = (1..MIN_VOTERS).contains(&voters.len())
            && self.node.endpoint.settings.expected_nodes() >= MIN_VOTERS;
        let warning = warning.or_else(|| has_few.then(|| FEW_VOTERS.to_owned()));
        if open.replica.leading().is_some() && self.status_publisher.details.borrow().voters != voters {
            self.log_queue.push(format!("the voters are {}", voters.join(", ")));
        }
        let members = open.replica.member_names();
        self.status_publisher.details.send_modify(|details| {
            details.voters = voters;
            details.members = members;
            details.warning = warning;
            // `Replication::ask_to_resolve` sets `is_resolving` at once, but its command waits in `commands`
            // before it reaches `wishes.resolve`. So clear the flag only if both are empty.
            if self.wishes.resolve.is_none() && self.commands.is_empty() {
                details.is_resolving = false;
            }
        });
    }

    /// Records a command in `wishes`, on which the leader's or the follower's loop acts.
    fn handle_command(&mut self, command: Option<Command>) {
        let deadline_in = |limit: Duration| Some(Instant::now() + limit.min(MAX_WISH_TIME));
        match command {
            Some(Command::Promote(limit)) => self.wishes.promote = deadline_in(limit),
            Some(Command::Resolve(asked_at)) if asked_at.elapsed() >= RESOLVE_TIMEOUT => {}
            Some(Command::Resolve(asked_at)) => {
                self.wishes.resolve = Some(asked_at + RESOLVE_TIMEOUT);
                // `Resolve` makes this replica the only voter, and for that the replica must be able to open.
                // So let it drop damaged data that no other replica can repair.
                self.replica_directory.allow_dropping_damage();
            }
            Some(Command::Scrub) => self.wishes.scrub = true,
            Some(Command::Leave(limit)) => self.wishes.leave = deadline_in(limit),
            Some(Command::Stop(limit)) => self.wishes.stop = deadline_in(limit),
            Some(Command::Restart(limit)) => {
                self.wishes.stop = deadline_in(limit);
                self.wishes.is_restart = true;
            }
            // The application has dropped its handle, so stop at once.
            None => self.wishes.stop = deadline_in(Duration::ZERO),
        }
    }
}
