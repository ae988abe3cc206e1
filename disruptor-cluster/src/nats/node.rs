//! The state of a replicated stream's thread, which outlasts each opening of the stream.
//!
//! The *host* is the application that uses the stream. The *log* is the stream's log in JetStream, and the
//! *checkpoint* is the file that says how far this replica has followed it. Before an election, a candidate
//! *polls* the other replicas. An operator *resolves* a stream (`cluster resolve`) by choosing the replica
//! whose events count.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use disruptor_engine::{Options, Sequence, lock};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::connection::Nats;
use super::damage::Healing;
use super::election::Standing;
use super::room::Room;
use super::rpc::{RETRY_DELAY, Rpc};
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::History;
use crate::replication::{Command, Consistency, Host, Readiness, Status, StatusPublisher};

/// The maximum time for which this node keeps asking the leader to hand over.
const MAX_PROMOTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// How long a node keeps trying to resolve. Without a limit, a stale request could override a cluster that
/// has since recovered.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

/// The number of lease periods during which a node won't lead after its disk or its host has failed.
const UNFIT_LEASES: u32 = 2;

/// Which stream a node replicates, and how.
pub(crate) struct ReplicaSettings {
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) directory: PathBuf,
    pub(crate) options: Options,
    pub(crate) consistency: Consistency,
}

/// One node's part in a replicated stream.
pub(super) struct Node {
    pub(super) cluster: Arc<Nats>,
    pub(super) name: String,
    pub(super) id: u64,
    pub(super) directory: PathBuf,
    pub(super) options: Options,
    consistency: Consistency,
    pub(super) host: Box<dyn Host>,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) status_publisher: StatusPublisher,
    pub(super) healing: Healing,
    pub(super) status_renewed_at: Arc<Mutex<Instant>>,
    /// What needs attention while this node leads.
    pub(super) warnings: Vec<String>,
    /// This replica's response to polls.
    pub(super) standing: watch::Sender<Standing>,
    pub(super) rpc: Rpc,
    pub(super) room: Room,
    /// The time until which this node won't lead, because of a recent failure.
    unfit_until: Instant,
    /// Set when this node leaves permanently: the deadline for being removed from the voters.
    pub(super) leave_deadline: Option<Instant>,
    /// Set while an operator's request to make this replica authoritative is pending: when it expires.
    resolve_deadline: Option<Instant>,
    pub(super) host_has_stream: bool,
    /// Whether the host has been notified that this stream is restored.
    pub(super) is_restored: bool,
    /// The deadline until which this node keeps requesting a handover. It is kept when an error causes the
    /// stream to be reopened.
    pub(super) promotion_deadline: Instant,
}

/// What must happen to the stream next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// Open it as a standby.
    Open,
    /// Truncate the stream at this sequence first, because another node has assigned the later sequences to
    /// different events.
    TruncateAt(Sequence),
    /// Move the stream aside, and start an empty replica at the sequence `first`.
    ResetToEmpty { first: Sequence },
    /// Lead the stream, because the log now names this node as the leader.
    Lead,
    /// Stop replicating.
    Stop,
}

impl Node {
    pub(super) fn new(
        cluster: &Arc<Nats>,
        replica: ReplicaSettings,
        host: Box<dyn Host>,
        commands: mpsc::Receiver<Command>,
        status_publisher: StatusPublisher,
        status_renewed_at: Arc<Mutex<Instant>>,
    ) -> Self {
        let ReplicaSettings { name, id, directory, options, consistency } = replica;
        Self {
            rpc: Rpc::new(cluster, &name, id),
            room: Room::default(),
            healing: Healing::default(),
            status_renewed_at,
            warnings: Vec::new(),
            standing: watch::Sender::default(),
            unfit_until: Instant::now(),
            leave_deadline: None,
            resolve_deadline: None,
            cluster: Arc::clone(cluster),
            name,
            id,
            directory,
            options,
            consistency,
            host,
            commands,
            status_publisher,
            host_has_stream: false,
            is_restored: false,
            promotion_deadline: Instant::now(),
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
        // Show that this thread is alive. `Replication::is_blocked` reports a hang if this time gets too old.
        *lock(&self.status_renewed_at) = Instant::now();
        self.status_publisher.publish_damage(self.healing.damage().as_ref());
        for line in self.status_publisher.publish_status(is_available, change) {
            self.host.log(&line);
        }
    }

    /// Updates and returns this replica's `Standing`: what it tells other replicas that ask before an
    /// election. Also publishes the voters to operators.
    ///
    /// `end` is the sequence after the replica's last event. `is_attached` says whether the log in JetStream
    /// continues from this replica's events.
    pub(super) fn publish_standing(
        &mut self,
        checkpoint: &NatsCheckpoint,
        end: Sequence,
        is_attached: bool,
    ) -> Standing {
        // Elections compare replicas by `history`. `rank` is the last term that the replica caught up with.
        let history = History { ballot: checkpoint.rank(), end };
        let standing = Standing {
            node: self.own_name().to_owned(),
            ballot: checkpoint.accepted_ballot(),
            epoch: checkpoint.epoch(),
            history,
            can_lead: self.is_ready(),
            is_attached,
            instance: Some(checkpoint.instance),
            ranked_record: Some(checkpoint.ranked_record()),
            divergence: checkpoint.divergence.clone(),
        };
        self.standing.send_replace(standing.clone());
        self.publish_voters(checkpoint);
        standing
    }

    /// Publishes the voters and the warnings to operators. A leader also logs a change of the voters.
    fn publish_voters(&mut self, checkpoint: &NatsCheckpoint) {
        let voters = self.voters_to_show(checkpoint);
        let warning = self.warning_to_show(checkpoint);
        let leads_voters = checkpoint.is_leader() && voters.len() > 0;
        let have_voters_changed = || self.status_publisher.details.borrow().voters != voters.names;
        if leads_voters && have_voters_changed() {
            self.host.log(&format!("the voters are {}", voters.names.join(", ")));
        }
        self.status_publisher.details.send_modify(|details| {
            details.voters = voters.names;
            details.warning = warning;
        });
    }

    /// Returns the voters of the current term, without this node if it has lost its vote.
    fn voters_to_show(&self, checkpoint: &NatsCheckpoint) -> Roster {
        let voters = checkpoint.term.as_ref().map(|term| term.voters.clone()).unwrap_or_default();
        // A vote belongs to the replica's directory, which has the random id `instance`. If the directory was
        // replaced, `voters` may still list this node's name, but with the old id.
        let this_disk_votes = voters.gives_vote_to(self.own_name(), Some(checkpoint.instance));
        if this_disk_votes { voters } else { voters.without(self.own_name()) }
    }

    /// Returns all warnings as one text, or `None` if there are none.
    fn warning_to_show(&self, checkpoint: &NatsCheckpoint) -> Option<String> {
        let mut warnings: Vec<&str> = Vec::new();
        if checkpoint.has_shrunk_below_quorum() && self.is_quorum() {
            warnings.push(
                "fewer than three replicas are left, so a power failure can lose acknowledged events; add a \
                 server",
            );
        }
        warnings.extend(self.warnings.iter().map(String::as_str));
        if warnings.is_empty() { None } else { Some(warnings.join("; ")) }
    }

    /// Returns whether the host could serve as the leader now. With a damaged replica, it is never ready.
    pub(super) fn readiness(&self) -> Readiness {
        match (self.host.readiness(), self.healing.damage()) {
            (Readiness::Ready, Some(damage)) => Readiness::NotReady(damage.message),
            (readiness, _) => readiness,
        }
    }

    /// Stops writing into the *reserve* if the disk has room again. The reserve is the space that a replica
    /// normally leaves free. Returns true only if the replica was using the reserve, and has now stopped.
    pub(super) fn stop_using_reserve_if_room(&mut self) -> bool {
        self.room.stop_using_reserve_if_room(&self.directory)
    }

    /// Whether this node has had no recent failure, isn't leaving, and has a host without a problem.
    fn is_fit(&self) -> bool {
        Instant::now() >= self.unfit_until && self.leave_deadline.is_none() && self.host.problem().is_none()
    }

    /// Whether this node may stand for election. Unlike `is_ready`, this allows a node that can't serve yet.
    pub(super) fn can_lead(&self) -> bool {
        // `Barred` means that `host`, the application, would give wrong results.
        self.is_fit() && !matches!(self.host.readiness(), Readiness::Barred(_))
    }

    /// Whether this node could serve as the leader immediately. Only then do other nodes let it go first in
    /// an election, or hand the leadership over to it.
    pub(super) fn is_ready(&self) -> bool {
        // `uses_reserve` means that the disk is full, and the replica writes into the space that it should
        // leave free.
        self.is_fit() && !self.room.uses_reserve && self.readiness() == Readiness::Ready
    }

    /// Tells `host` that the replica has not only its events, but also the matching notes and the consumers'
    /// saved states. Does nothing if `host` has been told already.
    pub(super) fn tell_host_restored(&mut self) {
        if !self.is_restored {
            self.is_restored = true;
            self.host.restored();
        }
    }

    /// Keeps this node from leading for a while, after its disk or its host has failed.
    pub(super) fn set_unfit(&mut self) {
        self.unfit_until = Instant::now() + self.lease() * UNFIT_LEASES;
        // Other nodes ask for `standing` before an election. Update it at once, so that they don't wait for
        // this node to take over.
        self.standing.send_modify(|standing| standing.can_lead = false);
    }

    /// Handles a command, and returns whether the node should stop. `command` is `None` if the channel is
    /// closed.
    ///
    /// `Promote`, `Leave` and `Resolve` only set a deadline here. The standby's loop acts on them later.
    pub(super) fn handle_command(&mut self, command: Option<Command>) -> bool {
        let deadline_in = |limit: Duration| Instant::now() + limit.min(MAX_PROMOTION_TIMEOUT);
        match command {
            Some(Command::Promote(limit)) => self.promotion_deadline = deadline_in(limit),
            Some(Command::Leave(limit)) => self.leave_deadline = Some(deadline_in(limit)),
            Some(Command::Resolve(asked_at)) => self.resolve_deadline = Some(asked_at + RESOLVE_TIMEOUT),
            // `Scrub` asks to check replication's own files for damage. On NATS, the only such file is the
            // checkpoint. It needs no check, because it is rewritten whenever the log changes.
            Some(Command::Scrub) => {}
            Some(Command::Stop(_) | Command::Restart(_)) | None => return true,
        }
        false
    }

    /// Whether a request to promote this node is still pending, and the node could serve immediately.
    pub(super) fn wants_to_lead(&self) -> bool {
        Instant::now() < self.promotion_deadline && self.is_ready()
    }

    /// Whether an operator has asked to make this replica's history authoritative. This also ends a request
    /// that has timed out.
    pub(super) fn is_chosen_by_operator(&mut self) -> bool {
        self.expire_resolve_request();
        self.resolve_deadline.is_some()
    }

    fn expire_resolve_request(&mut self) {
        if self.resolve_deadline.is_some_and(|until| Instant::now() >= until) {
            self.end_resolve_request();
        }
    }

    /// Ends an operator's request to make this replica authoritative, if there is one, and publishes that.
    pub(super) fn end_resolve_request(&mut self) {
        if self.resolve_deadline.take().is_some() {
            self.status_publisher.details.send_modify(|details| details.is_resolving = false);
        }
    }

    /// Reports `problem`, and waits for `RETRY_DELAY` or until a command arrives. Returns whether the node
    /// should stop: either a command says so, or `leave_deadline` has passed.
    pub(super) async fn pause(&mut self, problem: &Error) -> bool {
        let is_available = false;
        self.publish_status(is_available, |status| status.problem = Some(problem.to_string()));
        // If an operator's `cluster resolve` has timed out, stop showing it as pending in the status.
        self.expire_resolve_request();
        if let Ok(command) = tokio::time::timeout(RETRY_DELAY, self.commands.recv()).await {
            let is_told_to_stop = self.handle_command(command);
            if is_told_to_stop {
                return true;
            }
        }
        self.leave_deadline.is_some_and(|until| Instant::now() >= until)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // If the host still has the stream, make it drop its handles.
        if self.host_has_stream {
            self.host.release();
        }
    }
}
