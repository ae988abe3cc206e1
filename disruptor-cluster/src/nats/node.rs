//! The thread of a replicated stream.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::replica::{self, Source};
use disruptor_engine::{ConsumeError, Options, Sequence, Stream, files};
use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::connection::Nats;
use super::election::{self, Standing};
use super::heal::Healing;
use super::log::Log;
use super::room::Room;
use super::rpc::Rpc;
use crate::Error;
use crate::lock::lock;
use crate::replication::checkpoint::term::History;
use crate::replication::checkpoint::{NatsCheckpoint, RAFT_DIRECTORY};
use crate::replication::{
    Command, Consistency, Host, REPLICATE, Readiness, Role, Status, StatusPublisher, Task, is_blank,
    move_aside,
};

/// The delay before a retry.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The maximum time for which this node keeps asking the leader to hand over.
const MAX_PROMOTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// How long a node keeps trying to resolve. Without a limit, a stale request could override a cluster that
/// has since recovered.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of lease periods during which a node won't lead after its disk or its host has failed.
const UNFIT_LEASES: u32 = 2;

/// One node's part in a replicated stream.
pub(crate) struct Node {
    pub(super) cluster: Arc<Nats>,
    pub(super) name: String,
    id: u64,
    directory: PathBuf,
    options: Options,
    consistency: Consistency,
    pub(super) host: Box<dyn Host>,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) status_publisher: StatusPublisher,
    pub(super) healing: Healing,
    /// When the status was last updated.
    pub(super) renewed: Arc<Mutex<Instant>>,
    /// What needs attention while this node leads.
    pub(super) warnings: Vec<String>,
    /// This replica's response to polls.
    standing: watch::Sender<Standing>,
    pub(super) rpc: Rpc,
    pub(super) room: Room,
    /// The time until which this node won't lead, because of a recent failure.
    unfit_until: Instant,
    /// Set when this node leaves permanently: the deadline for being removed from the voters.
    pub(super) leaves_until: Option<Instant>,
    resolves_until: Option<Instant>,
    /// Whether the host has the stream.
    is_given: bool,
    /// Whether the host has been notified that this stream is restored.
    is_restored: bool,
    /// The deadline until which this node keeps requesting a handover. It is kept when an error causes the
    /// stream to be reopened.
    asks_until: Instant,
}

/// What must happen to the stream next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Open it as a standby.
    Open,
    /// Truncate the stream at this sequence first, because another node has assigned the later sequences to
    /// different events.
    Cut(Sequence),
    /// Move the stream aside, and start an empty replica at this sequence.
    Reset(Sequence),
    /// Lead the stream, because the log now names this node as the leader.
    Lead,
    /// Stop replicating.
    Stop,
}

impl Node {
    #[expect(clippy::too_many_arguments, reason = "it is called once, with what the user gave")]
    pub(crate) fn new(
        cluster: &Arc<Nats>,
        (name, id): (&str, u64),
        directory: &Path,
        options: Options,
        consistency: Consistency,
        host: Box<dyn Host>,
        commands: mpsc::Receiver<Command>,
        (status_publisher, renewed): (StatusPublisher, Arc<Mutex<Instant>>),
    ) -> Self {
        Self {
            rpc: Rpc::new(cluster, name, id),
            room: Room::default(),
            healing: Healing::default(),
            renewed,
            warnings: Vec::new(),
            standing: watch::Sender::default(),
            unfit_until: Instant::now(),
            leaves_until: None,
            resolves_until: None,
            cluster: Arc::clone(cluster),
            name: name.to_owned(),
            id,
            directory: directory.to_owned(),
            options,
            consistency,
            host,
            commands,
            status_publisher,
            is_given: false,
            is_restored: false,
            asks_until: Instant::now(),
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn is_quorum(&self) -> bool {
        self.consistency == Consistency::Quorum
    }

    /// Returns this node's name in the cluster.
    pub(super) fn own_name(&self) -> &str {
        &self.cluster.settings().node
    }

    pub(super) fn lease(&self) -> Duration {
        self.cluster.settings().lease
    }

    /// Updates the published status, and logs a change of role or leader.
    pub(super) fn publish_status(&mut self, is_available: bool, change: impl FnOnce(&mut Status)) {
        *lock(&self.renewed) = Instant::now();
        self.status_publisher.publish_damage(self.healing.damage().as_ref());
        self.status_publisher
            .publish_status(is_available, change)
            .iter()
            .for_each(|line| self.host.log(line));
    }

    /// Publishes this replica's history to other replicas, and the voters to operators.
    pub(super) fn show(&mut self, checkpoint: &NatsCheckpoint, end: Sequence, is_attached: bool) -> Standing {
        let standing = Standing {
            node: self.own_name().to_owned(),
            ballot: checkpoint.ballot(),
            epoch: checkpoint.epoch(),
            history: History { ballot: checkpoint.rank(), end },
            can_lead: self.is_ready(),
            is_attached,
            instance: Some(checkpoint.instance),
            record: Some(checkpoint.record()),
            divergence: checkpoint.divergence.clone(),
        };
        self.standing.send_replace(standing.clone());
        let mut voters = checkpoint.term.as_ref().map(|term| term.voters.clone()).unwrap_or_default();
        // The vote of this node's name may still belong to a disk that it has lost.
        if !voters.has(self.own_name(), Some(checkpoint.instance)) {
            voters = voters.without(self.own_name());
        }
        let shrunk = (checkpoint.has_shrunk() && self.is_quorum()).then_some(
            "fewer than three replicas are left, so a power failure can lose acknowledged events; add a \
             server",
        );
        let warnings: Vec<_> = shrunk.into_iter().chain(self.warnings.iter().map(String::as_str)).collect();
        let warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        if checkpoint.is_leader()
            && voters.len() > 0
            && self.status_publisher.details.borrow().voters != voters.names
        {
            self.host.log(&format!("the voters are {}", voters.names.join(", ")));
        }
        self.status_publisher
            .details
            .send_modify(|details| (details.voters, details.warning) = (voters.names, warning));
        standing
    }

    fn is_fit(&self) -> bool {
        Instant::now() >= self.unfit_until && self.leaves_until.is_none() && self.host.problem().is_none()
    }

    /// Whether this node may stand for election.
    pub(super) fn can_lead(&self) -> bool {
        self.is_fit() && !matches!(self.host.readiness(), Readiness::Barred(_))
    }

    /// Whether this node could serve immediately. Other nodes defer to a node, or hand over to it, only if it
    /// is ready.
    pub(super) fn is_ready(&self) -> bool {
        self.is_fit() && !self.room.uses_reserve && self.readiness() == Readiness::Ready
    }

    /// Notifies the host that the replica is restored, unless the host has already been notified.
    pub(super) fn set_restored(&mut self) {
        if !std::mem::replace(&mut self.is_restored, true) {
            self.host.restored();
        }
    }

    /// Keeps this node from leading for a while.
    pub(super) fn set_unfit(&mut self) {
        self.unfit_until = Instant::now() + self.lease() * UNFIT_LEASES;
        self.standing.send_modify(|standing| standing.can_lead = false);
    }

    /// Handles a command, or `None` if the channel is closed. Returns whether the node should stop.
    pub(super) fn handle_command(&mut self, command: Option<Command>) -> bool {
        let until = |limit: Duration| Instant::now() + limit.min(MAX_PROMOTION_TIMEOUT);
        match command {
            Some(Command::Promote(limit)) => self.asks_until = until(limit),
            Some(Command::Leave(limit)) => self.leaves_until = Some(until(limit)),
            Some(Command::Resolve) => self.resolves_until = Some(until(RESOLVE_TIMEOUT)),
            // The checkpoint is the only such file, and a change of the log rewrites it.
            Some(Command::Scrub) => {}
            Some(Command::Stop(_) | Command::Restart(_)) | None => return true,
        }
        false
    }

    pub(super) fn wants_to_lead(&self) -> bool {
        Instant::now() < self.asks_until && self.is_ready()
    }

    /// Whether an operator has asked to make this replica's history authoritative.
    pub(super) fn resolves(&mut self) -> bool {
        if self.resolves_until.is_some_and(|until| Instant::now() >= until) {
            self.end_resolving();
        }
        self.resolves_until.is_some()
    }

    pub(super) fn end_resolving(&mut self) {
        if self.resolves_until.take().is_some() {
            self.status_publisher.details.send_modify(|details| details.is_resolving = false);
        }
    }

    /// Reports a problem, and waits before the retry. Returns whether the node should stop.
    pub(super) async fn pause(&mut self, problem: &Error) -> bool {
        self.publish_status(false, |status| status.problem = Some(problem.to_string()));
        self.resolves();
        let command = tokio::time::timeout(RETRY_DELAY, self.commands.recv()).await;
        command.is_ok_and(|command| self.handle_command(command))
            || self.leaves_until.is_some_and(|until| Instant::now() >= until)
    }

    /// Follows and leads until the node is stopped.
    pub(crate) async fn run(mut self) {
        let responses = election::respond(self.rpc.clone(), self.standing.subscribe());
        let _responder = Task(tokio::spawn(responses.map(drop)));
        let journal = self.directory.join("journal");
        let salvaging = super::salvage::respond(Arc::clone(&self.cluster), self.rpc.clone(), journal);
        let _salvager = Task(tokio::spawn(salvaging.map(drop)));
        let mut next = Next::Open;
        while next != Next::Stop {
            match self.serve(&mut next).await {
                Ok(then) => next = then,
                Err(error) => {
                    if !matches!(error, Error::Nats { .. } | Error::Log) {
                        self.set_unfit();
                    }
                    if self.pause(&error).await {
                        next = Next::Stop;
                    }
                }
            }
        }
    }

    /// Opens the stream, and uses it until its files must be changed.
    async fn serve(&mut self, first: &mut Next) -> Result<Next, Error> {
        if self.directory.join(RAFT_DIRECTORY).exists() {
            let reason = "its replica belongs to a cluster on Raft; start the server with `peers`".to_owned();
            return Err(Error::Unfit { reason });
        }
        let log = Log::open(&self.cluster, &self.name, self.id).await?;
        if self.heal().await? {
            *first = Next::Open;
        }
        if NatsCheckpoint::read(&self.directory, self.id)?.id != self.id {
            self.set_aside("it belongs to another pipeline with the same name")?;
        }
        let prepared = match *first {
            Next::Cut(to) => self.cut(to),
            Next::Reset(from) => self.reset(from),
            Next::Open | Next::Lead | Next::Stop => Ok(()),
        };
        prepared.inspect_err(|error| self.healing.fail(error))?;
        // Mark the truncation or reset as done, so that a retry after a later error doesn't repeat it.
        *first = Next::Open;
        let mut checkpoint = NatsCheckpoint::read(&self.directory, self.id)?;
        let stream = self.open().inspect_err(|error| self.healing.fail(error))?;
        let source = Source::new(&stream, REPLICATE).map_err(Error::from);
        let mut source = source.inspect_err(|error| self.healing.fail(error))?;
        self.healing.watch(&stream);
        // From now on, saving a note waits until the note is replicated.
        let notes = source.watch_notes();
        self.host.follow(stream.clone());
        (self.is_given, self.is_restored) = (true, false);
        if checkpoint.leader.is_some() && !checkpoint.needs_snapshot {
            self.set_restored();
        }
        let result = match self.follow(&log, &stream, &mut source, &mut checkpoint).await {
            Ok(Next::Lead) => {
                self.asks_until = Instant::now();
                self.set_restored();
                self.lead(&log, &stream, &mut source, &mut checkpoint, notes).await
            }
            other => other,
        };
        self.warnings.clear();
        self.healing.release();
        let problem = result.as_ref().err().map(ToString::to_string);
        self.publish_status(false, |status| (status.role, status.problem) = (Role::Standby, problem));
        if matches!(result, Err(Error::Write(_) | Error::Unfit { .. })) && self.host.problem().is_none() {
            self.set_unfit();
            self.seek_room().await;
        }
        // The stream can't close while it is waiting for the source to confirm its events.
        drop(source);
        self.host.release();
        self.is_given = false;
        stream.clone().close();
        result
    }

    fn open(&mut self) -> Result<Stream, Error> {
        let mut options = self.room.apply(self.options.clone().standby().share_retention(), &self.directory);
        if self.is_quorum() {
            options = options.commit_after(REPLICATE);
        }
        Ok(options.open(&self.directory)?)
    }

    fn cut(&mut self, to: Sequence) -> Result<(), Error> {
        match replica::cut(&self.directory, &self.options, to) {
            // Retention has already removed every event below the truncation point.
            Err(ConsumeError::Gone { .. }) => return self.reset(to),
            cut => cut?,
        }
        let journal = self.directory.join("journal");
        let kept = format!("they are kept in {}/*.cut", journal.display());
        self.host.log(&format!("the leader doesn't have this replica's events from {to} on; {kept}"));
        Ok(())
    }

    /// Moves the stream's directory aside.
    pub(super) fn set_aside(&mut self, reason: &str) -> Result<(), Error> {
        let aside = move_aside(&self.directory).map_err(|error| self.failed(&error))?;
        self.host.log(&format!("moved this server's replica to {}: {reason}", aside.display()));
        Ok(())
    }

    pub(super) fn failed(&self, error: &std::io::Error) -> Error {
        Error::Place { path: self.directory.clone(), reason: error.to_string() }
    }

    /// Removes what would keep a blank replica from beginning at another sequence.
    fn clear(&self) -> std::io::Result<()> {
        // An earlier attempt to join may have brought timers that have fired since.
        let timers = self.directory.join("timers");
        files::remove_witness(&timers)?;
        if timers.exists() {
            std::fs::remove_file(timers)?;
        }
        // Half of a journal would count as damaged, so it is renamed first.
        std::fs::remove_dir_all(move_aside(&self.directory.join("journal"))?)
    }

    /// Creates an empty replica that starts at `first`, because the leader can't bring the existing replica
    /// up to date.
    pub(super) fn reset(&mut self, first: Sequence) -> Result<(), Error> {
        let old = NatsCheckpoint::read(&self.directory, self.id)?;
        let journal = self.directory.join("journal");
        let is_cut = |entry: std::fs::DirEntry| entry.path().extension().is_some_and(|it| it == "cut");
        let has_cut_events = std::fs::read_dir(&journal).into_iter().flatten().flatten().any(is_cut);
        if !has_cut_events && self.open().is_ok_and(|stream| is_blank(&stream)) {
            self.clear().map_err(|error| self.failed(&error))?;
        } else {
            self.set_aside("the leader's events don't follow on from this replica's events")?;
        }
        old.emptied(first).write(&self.directory)?;
        let stream = self.options.clone().first_sequence(first).open(&self.directory)?;
        Ok(Source::new(&stream, REPLICATE)?.confirm(first)?)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.is_given {
            self.host.release();
        }
    }
}
