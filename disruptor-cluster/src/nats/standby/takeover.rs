//! How a standby becomes the leader: by appending to the log, or by rebuilding the log from its replica.
//!
//! The *log* is the pipeline's log in JetStream, and consists of numbered *records*. A *stamp* is a record's
//! headers. The `checkpoint` is the replication state that this replica keeps on its disk. The *host* is the
//! application that uses the stream.
//!
//! A node *stands* for election in two steps. It *polls* the other replicas, and then *bids*: it appends a
//! record that names it the leader of a new *term*. NATS accepts the bid only if no other record got there
//! first. A replica is *detached* if the log doesn't continue its history, as after NATS has lost records.
//! Its bid then *rebuilds* the log, which starts again from that replica's events.
//!
//! The *epoch* is a number that rises with each record that names a leader. The *generation* rises when an
//! operator chooses a replica with `cluster resolve`, and outranks the epoch.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Standby;
use crate::Error;
use crate::nats::election::{Candidate, Standing, Verdict};
use crate::nats::log::{Entry, is_overtaken};
use crate::nats::record::{Encoder, Record};
use crate::nats::rpc::RETRY_DELAY;
use crate::nats::stamp::{Commit, Stamp};
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::{Ballot, Leader, Term};

/// How long to wait for the response to the record with which this node takes over.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay after this node's bid for leadership was rejected.
const REJECTED_BID_DELAY: Duration = Duration::from_millis(50);

/// How long a node lets the others stand for election first, after the leader's process has exited. All
/// standbys detect the exit at nearly the same time.
const HEAD_START: Duration = Duration::from_millis(100);

/// The number of lease periods without a leader during which a node defers to a replica with more events.
const DEFERRING_LEASES: u32 = 4;

/// After this many lease periods without a leader, a node stands for election even if its host isn't ready.
const NOT_READY_LEASES: u32 = 2;

/// A standby's election state.
#[derive(Debug)]
pub(super) struct Takeover {
    /// The id of the term for which this node has last stood.
    last_bid_term: Option<u64>,
    pub(super) has_won: bool,
    /// Whether the last attempt failed because too few replicas responded, or this one lacks events.
    pub(super) was_attempt_blocked: bool,
    /// Whether this node is the designated leader. That is the case if the previous leader has handed over to
    /// it, or if it was the leader before a restart.
    is_designated_leader: bool,
    /// When the leader's last heartbeat arrived. Log records aren't used as a sign of life, because they may
    /// be read long after they were written.
    leader_heard_at: Instant,
    /// The earliest time at which this node may stand for election.
    not_before: Instant,
    /// Whether this node has let other nodes stand for election first since the last heartbeat.
    has_given_way: bool,
    /// Whether `recheck_log` has run since the last poll or heartbeat. If the replica is detached again after
    /// that, the loss of the log counts as confirmed.
    has_rechecked_log: bool,
}

impl Takeover {
    pub(super) fn new(checkpoint: &NatsCheckpoint, own_name: &str) -> Self {
        // A node that was the leader before it restarted is designated to lead again. `is_leader` is also
        // true on a clone of the leader's disk, so compare the names too.
        let has_leaders_name = checkpoint.leader.as_ref().is_some_and(|leader| leader.node == own_name);
        let is_designated_leader = checkpoint.is_leader() && has_leaders_name;
        Self { is_designated_leader, ..Self::waiting(None) }
    }

    /// Returns the state of a standby that has just heard from a leader. `last_bid_term` is the id of the
    /// last term for which this node has bid in an election.
    fn waiting(last_bid_term: Option<u64>) -> Self {
        Self {
            last_bid_term,
            has_won: false,
            was_attempt_blocked: false,
            is_designated_leader: false,
            leader_heard_at: Instant::now(),
            not_before: Instant::now(),
            has_given_way: false,
            has_rechecked_log: false,
        }
    }

    /// Restarts the election timeout, because a leader is alive. This also forgets the delays and failures of
    /// earlier attempts to take over: only the three fields named here keep their values.
    pub(super) fn restart_timeout(&mut self) {
        let Self { is_designated_leader, has_won, last_bid_term, .. } = *self;
        *self = Self { is_designated_leader, has_won, ..Self::waiting(last_bid_term) };
    }

    /// Stops counting this node as the designated leader.
    pub(super) fn end_designation(&mut self) {
        self.is_designated_leader = false;
    }

    /// Updates the election state from a record that was just applied to `checkpoint`.
    pub(super) fn note_record(&mut self, record: &Record, checkpoint: &mut NatsCheckpoint, own_name: &str) {
        match record {
            Record::Leader(leader) => self.note_leader(leader, checkpoint, own_name),
            Record::Handover { to: Some(successor) } => self.is_designated_leader = successor == own_name,
            // A handover that names no successor lets any node take over, so every node counts as designated.
            Record::Handover { to: None } => self.is_designated_leader = true,
            Record::Events { .. } | Record::Progress(_) | Record::State(_) | Record::Extension(_) => {}
        }
    }

    /// Updates the election state from a record that names `leader`. The record was already applied to
    /// `checkpoint`, so the checkpoint's term is that leader's.
    fn note_leader(&mut self, leader: &Leader, checkpoint: &mut NatsCheckpoint, own_name: &str) {
        // This node can win a bid without learning of it, if NATS's response is lost. It then finds its own
        // record here, and recognizes it by the term's id.
        self.has_won = self.last_bid_term == Some(checkpoint.term_id());
        if self.has_won {
            checkpoint.last_won_term = checkpoint.term_id();
        }
        // A restart forgets `last_bid_term`, so ask the stored `checkpoint` whether this node is the leader.
        // A clone of the leader's disk would say yes too, so also compare the names.
        let is_this_node = checkpoint.is_leader() && leader.node == own_name;
        self.is_designated_leader = is_this_node;
        if !is_this_node {
            self.restart_timeout();
        }
    }
}

/// Why a node doesn't stand for election now.
#[derive(Clone, Copy)]
enum Obstacle {
    /// The node can't lead, or it knows of a divergence.
    Ineligible,
    /// Its replica is empty, although another node is known to have events.
    LacksEvents,
    /// Its host isn't ready, and another node may still take over instead.
    NotReady,
    /// The log seems to be lost, which a second look must confirm.
    LogInDoubt,
    /// The NATS server that leads the log runs on this machine, so the other nodes go first.
    BesideLogLeader,
}

/// The record that a bid must follow.
struct LastRecord {
    number: u64,
    /// Its headers. They are read only before a rebuild of the log, and only if the record still exists.
    stamp: Option<Stamp>,
}

/// What a candidate has learned from the log and the other replicas.
struct PollResult {
    candidate: Candidate,
    responses: Vec<Standing>,
    last_record: LastRecord,
}

/// What a candidate does after its poll.
enum Decision {
    Bid,
    /// It doesn't bid, and its status shows the `problem`, if there is one.
    Withdraw {
        problem: Option<Error>,
    },
}

impl Standby<'_> {
    /// Returns when this node will stand for election, unless it hears from a leader first.
    pub(super) fn next_election_at(&mut self) -> Instant {
        let timeout = self.election_timeout();
        let due_at = self.takeover.not_before.max(self.takeover.leader_heard_at + timeout);
        match self.leader_awaited_until() {
            Some(until) => due_at.max(until),
            None => due_at,
        }
    }

    /// If `record` is another node's handover to itself, begins to wait for the return of that leader.
    pub(super) fn note_returning_leader(&self, record: &Record) {
        let Record::Handover { to: Some(successor) } = record else { return };
        let checkpoint = &self.copy.checkpoint;
        let is_return = checkpoint.leader.as_ref().is_some_and(|leader| leader.node == *successor);
        if is_return && successor != self.node.own_name() {
            self.node.cluster.returning_leaders.record(&self.node.name, self.node.id, checkpoint.epoch());
        }
    }

    /// Returns until when this node leaves the election to a leader that is reopening its replica.
    fn leader_awaited_until(&mut self) -> Option<Instant> {
        if self.exited_leader().is_some() || self.node.is_chosen_by_operator() {
            return None;
        }
        self.leader_returns_by()
    }

    /// Returns the deadline for the leader's return, if its last record is a handover to itself.
    pub(super) fn leader_returns_by(&self) -> Option<Instant> {
        let epoch = self.copy.checkpoint.epoch();
        self.node.cluster.returning_leaders.awaited_until(&self.node.name, self.node.id, epoch)
    }

    /// Returns how long this node waits for a heartbeat before it stands for election.
    fn election_timeout(&mut self) -> Duration {
        let never_had_leader = self.copy.checkpoint.leader.is_none();
        if never_had_leader {
            return Duration::ZERO;
        }
        // A designated node has no leader to wait for: either the leader has handed over, or this node was
        // the leader itself before it restarted.
        let is_leader_known_gone = self.takeover.is_designated_leader || self.exited_leader().is_some();
        // A node that would rebuild the log still waits, so that the other replicas have time to start.
        let would_rebuild_log = self.is_detached;
        if is_leader_known_gone && !would_rebuild_log {
            return Duration::ZERO;
        }
        if self.node.is_chosen_by_operator() { Duration::ZERO } else { self.node.lease() }
    }

    /// Whether an election has failed since the leader's last heartbeat, or that heartbeat is several leases
    /// old.
    pub(super) fn is_leader_gone(&self) -> bool {
        self.takeover.was_attempt_blocked
            || self.takeover.leader_heard_at.elapsed() >= self.node.lease() * DEFERRING_LEASES
    }

    /// Stands for election, if this node is eligible. Returns whether it won.
    pub(super) async fn take_over(&mut self) -> Result<bool, Error> {
        if self.node.is_chosen_by_operator() {
            self.take_over_by_force().await
        } else {
            self.take_over_if_elected().await
        }
    }

    /// Polls the other replicas, and bids for leadership if their responses allow that. Returns whether this
    /// node has won.
    async fn take_over_if_elected(&mut self) -> Result<bool, Error> {
        if let Some(obstacle) = self.find_obstacle().await {
            self.postpone_election(obstacle);
            return Ok(false);
        }
        let is_rebuild = self.is_detached;
        let poll = self.poll_replicas(is_rebuild).await?;
        if let Decision::Withdraw { problem } = self.decide(&poll) {
            self.withdraw(problem);
            return Ok(false);
        }
        self.bid(poll.next_term(), poll.last_record.number).await
    }

    /// Bids to rebuild the log from this replica, which an operator has chosen. Returns whether this node has
    /// won. It bids even if the replicas have diverged, this replica is empty, or the others object.
    async fn take_over_by_force(&mut self) -> Result<bool, Error> {
        if !self.node.can_lead() {
            self.postpone_election(Obstacle::Ineligible);
            return Ok(false);
        }
        let is_rebuild = true;
        let poll = self.poll_replicas(is_rebuild).await?;
        // `forced_term` uses the responses only to pick an epoch later than any that the replicas know.
        self.bid(poll.forced_term(), poll.last_record.number).await
    }

    /// Returns the first reason why this node doesn't stand for election now, if there is one.
    async fn find_obstacle(&self) -> Option<Obstacle> {
        if !self.node.can_lead() || self.copy.checkpoint.divergence.is_some() {
            return Some(Obstacle::Ineligible);
        }
        if self.lacks_expected_events() {
            return Some(Obstacle::LacksEvents);
        }
        if self.waits_for_ready_node() {
            return Some(Obstacle::NotReady);
        }
        if self.doubts_loss_of_log() {
            return Some(Obstacle::LogInDoubt);
        }
        // Let the other nodes go first if the NATS server that leads the log runs on this machine. If one
        // machine led both the pipeline and the log, its failure would stop writes for seconds.
        if self.may_give_way() && self.is_beside_log_leader().await {
            return Some(Obstacle::BesideLogLeader);
        }
        None
    }

    /// Whether this replica is empty, although another node is known to have events.
    ///
    /// As the leader, this replica would start the stream again from nothing. Polling the other replicas
    /// doesn't rule that out, because the node with the events may still be opening its replica.
    fn lacks_expected_events(&self) -> bool {
        let is_blank = self.copy.checkpoint.leader.is_none() && self.copy.replica.next_sequence() == 0;
        is_blank && self.node.host.expects_events()
    }

    /// Whether this node leaves the election to the other voters, because its own host isn't ready to serve.
    /// It does so only for `NOT_READY_LEASES` leases after the leader's last heartbeat.
    fn waits_for_ready_node(&self) -> bool {
        let has_several_voters = self.copy.checkpoint.voters().len() > 1;
        has_several_voters
            && self.takeover.leader_heard_at.elapsed() < self.node.lease() * NOT_READY_LEASES
            && !self.node.is_ready()
    }

    /// Whether the log seems to be lost, but `recheck_log` has yet to confirm the loss. A NATS server that is
    /// still catching up can make an intact log look lost.
    fn doubts_loss_of_log(&self) -> bool {
        // A replica is detached if the log doesn't continue its history. That suggests a lost log, unless the
        // replica needs a snapshot, which detaches it even from an intact log.
        let seems_lost = self.is_detached && !self.copy.checkpoint.needs_snapshot;
        seems_lost && !self.takeover.has_rechecked_log
    }

    /// Whether this node may let the others stand for election first. It does so at most once after the
    /// leader's last heartbeat, and never as the designated leader or in the stream's first election.
    fn may_give_way(&self) -> bool {
        let is_first_election = self.copy.checkpoint.leader.is_none();
        !self.takeover.is_designated_leader && !self.takeover.has_given_way && !is_first_election
    }

    /// Whether the NATS server that leads the log is known to run on this machine.
    async fn is_beside_log_leader(&self) -> bool {
        let local_server = self.node.cluster.nearest_server();
        let response = tokio::time::timeout(self.node.lease() / 5, self.log.leader()).await;
        let Ok(Ok(Some(log_leader))) = response else { return false };
        local_server == Some(log_leader)
    }

    /// Puts off the next attempt to take over, in the way that suits the obstacle.
    fn postpone_election(&mut self, obstacle: Obstacle) {
        match obstacle {
            Obstacle::Ineligible => {
                self.takeover.not_before = Instant::now() + RETRY_DELAY;
                // The leader may be silent because NATS is down. A check of the log then fails, so that the
                // standby reports NATS's error.
                self.must_check_log = true;
            }
            Obstacle::LacksEvents => {
                self.takeover.not_before = Instant::now() + RETRY_DELAY;
                self.must_check_log = true;
                self.takeover.was_attempt_blocked = true;
                // The replica is empty, so the first event that it lacks is 0.
                self.problem = Some(Error::Gap { next: 0 }.to_string());
            }
            Obstacle::NotReady => self.takeover.not_before = Instant::now() + REJECTED_BID_DELAY,
            Obstacle::LogInDoubt => self.recheck_log(),
            Obstacle::BesideLogLeader => self.give_way(),
        }
    }

    /// Takes a second look at a log that seems to be lost. The replica counts as attached again, so it reads
    /// the log, and detaches once more if the loss is real.
    fn recheck_log(&mut self) {
        self.is_detached = false;
        self.must_check_log = true;
        self.takeover.has_rechecked_log = true;
    }

    /// Gives the other nodes a head start in the election.
    fn give_way(&mut self) {
        let lease = self.node.lease();
        // If the leader's process has exited, all standbys notice that at nearly the same time, so a short
        // head start is enough.
        let has_leader_exited = self.exited_leader().is_some();
        let delay = if has_leader_exited { HEAD_START.min(lease / 4) } else { lease / 4 };
        self.takeover.has_given_way = true;
        self.takeover.not_before = Instant::now() + delay;
    }

    /// Asks the other replicas for their histories. `is_rebuild` says that this node means to rebuild the log
    /// from its replica.
    async fn poll_replicas(&mut self, is_rebuild: bool) -> Result<PollResult, Error> {
        // Store the checkpoint as a test of the disk. If that fails, this node couldn't store events either,
        // and must not lead.
        self.store()?;
        // This node's bid for leadership will succeed only if the log still ends with `last_record`.
        // Determine that record before the poll, so that the bid fails if another node takes over later.
        let last_record = if is_rebuild {
            self.read_last_record().await?
        } else {
            // Without a rebuild, the bid must follow the last record that this replica has applied.
            LastRecord { number: self.copy.checkpoint.last_record, stamp: None }
        };
        let candidate = self.announce_candidate(is_rebuild);
        let lease = self.node.lease();
        // Wait longer if many replicas must respond: a majority, or for a rebuild possibly all voters.
        let needs_many_votes = candidate.commits_by_majority() || is_rebuild;
        let timeout = if needs_many_votes { lease / 3 } else { lease / 15 };
        let responses = candidate.poll(&self.node.rpc, timeout).await;
        self.end_poll(&responses);
        Ok(PollResult { candidate, responses, last_record })
    }

    /// Asks NATS for the log's last record.
    async fn read_last_record(&self) -> Result<LastRecord, Error> {
        let number = self.log.last().await?;
        let is_log_empty = number == 0;
        if is_log_empty {
            return Ok(LastRecord { number, stamp: None });
        }
        // Ask the NATS server that leads the log, because the others may lag.
        let stamp = match self.log.get_from_log_leader(number).await? {
            Entry::Record(stored) => Some(stored.stamp),
            Entry::Unwritten | Entry::Removed => None,
        };
        Ok(LastRecord { number, stamp })
    }

    /// Updates the response that this replica gives to the others' polls, and returns the replica as a
    /// candidate.
    fn announce_candidate(&mut self, is_rebuild: bool) -> Candidate {
        // `new_term` derives its `is_rebuild` from `is_attached`. So report every rebuild as detached from
        // the log, even one that an operator forces while the log is intact.
        let is_attached = !is_rebuild;
        let events_end = self.copy.replica.next_sequence();
        Candidate {
            own: self.node.publish_standing(self.copy.checkpoint, events_end, is_attached),
            voters: self.copy.checkpoint.voters(),
            needs_snapshot: self.copy.checkpoint.needs_snapshot,
            exited: self.exited_leader().map(str::to_owned),
            is_quorum: self.copy.is_quorum,
            defers_to_better_rival: self.defers_to_better_rival(is_rebuild),
        }
    }

    /// Whether this node lets a replica with more events take over first. It does so only for
    /// `DEFERRING_LEASES` leases after the leader's last heartbeat.
    fn defers_to_better_rival(&self, is_rebuild: bool) -> bool {
        // A designated leader, such as the successor in a handover, defers only if it must rebuild the log.
        if self.takeover.is_designated_leader && !is_rebuild {
            return false;
        }
        self.takeover.leader_heard_at.elapsed() < self.node.lease() * DEFERRING_LEASES
    }

    /// Updates this node's state after it has polled the other replicas.
    fn end_poll(&mut self, responses: &[Standing]) {
        // A response may report a divergence: replicas have acknowledged different events. This node then
        // doesn't stand for election until an operator resolves the divergence.
        for response in responses {
            self.note_divergence(response.divergence.as_ref());
        }
        // Whether or not this node wins, read the log afterwards to find out who leads.
        self.must_check_log = true;
        // If the log still seems lost at the next attempt, `recheck_log` must confirm the loss again.
        self.takeover.has_rechecked_log = false;
    }

    /// Decides from the result of its poll whether this node bids for leadership.
    fn decide(&self, poll: &PollResult) -> Decision {
        let has_missed_progress = self.has_missed_progress(poll);
        let verdict = poll.candidate.judge(&poll.responses);
        if self.copy.checkpoint.divergence.is_some() {
            // The status already reports the divergence.
            return Decision::Withdraw { problem: None };
        }
        let problem = match verdict {
            // `Defer` means that another replica should lead. That is a problem only if the log doesn't
            // continue this replica's history (`is_detached`), so that this replica can't follow the log.
            Verdict::Defer if self.is_detached => Some(Error::Log),
            Verdict::Defer => None,
            // Events may have been acknowledged without this replica. Rebuilding the log from this replica
            // could lose them, so withdraw even with enough votes.
            _ if has_missed_progress => Some(Error::Gap { next: self.copy.checkpoint.next }),
            // Too few votes: the nodes in `missing` haven't supported this one.
            Verdict::Missing(missing) => Some(Error::NoQuorum { pipeline: self.node.name.clone(), missing }),
            Verdict::Stand => return Decision::Bid,
        };
        Decision::Withdraw { problem }
    }

    /// Whether the log's last record shows that the stream may have moved on without this replica.
    fn has_missed_progress(&self, poll: &PollResult) -> bool {
        // The record's `stamp` (headers) is fetched only for a rebuild of the log. Otherwise it is `None`.
        let Some(stamp) = &poll.last_record.stamp else { return false };
        let is_unread = self.is_unread(stamp, poll.last_record.number);
        poll.candidate.may_have_missed_progress(&poll.responses, stamp, is_unread)
    }

    /// Whether this replica has yet to read the log's record with this `stamp` (headers) and this `number`.
    fn is_unread(&self, stamp: &Stamp, number: u64) -> bool {
        // A record that this node has written itself, such as its bid for leadership, counts as read.
        let is_own_bid = stamp.term().is_some_and(|term| Some(term.id) == self.takeover.last_bid_term);
        if is_own_bid {
            return false;
        }
        let Some(record_epoch) = stamp.epoch else { return false };
        let checkpoint = &self.copy.checkpoint;
        // `checkpoint` says how far this replica has read. Records are ordered by epoch, and then by number.
        match record_epoch.cmp(&checkpoint.epoch()) {
            Ordering::Less => false,
            // If this node is the epoch's leader, it has written the record itself.
            Ordering::Equal => number > checkpoint.last_record && !checkpoint.is_leader(),
            Ordering::Greater => true,
        }
    }

    /// Ends an attempt without a bid, and delays the next one by a random time. The status shows `problem`.
    fn withdraw(&mut self, problem: Option<Error>) {
        self.takeover.was_attempt_blocked = problem.is_some();
        self.problem = problem.map(|problem| problem.to_string());
        self.takeover.not_before = Instant::now() + REJECTED_BID_DELAY.mul_f64(1.0 + fastrand::f64());
    }

    /// Bids for leadership: appends a record that names this node as the leader of `term`. Returns whether
    /// this node has won, which requires that the log still ends with the record number `after`.
    async fn bid(&mut self, term: Term, after: u64) -> Result<bool, Error> {
        // A designated leader, such as the successor named in a handover, has priority for only one bid.
        self.takeover.is_designated_leader = false;
        // With `quorum` consistency, `commit` goes into the record's headers, and says where the acknowledged
        // events end. The term is new, so no majority has caught up with it yet.
        let commit =
            self.copy.is_quorum.then(|| Commit { next: self.copy.acknowledged_end(), has_majority: false });
        let record = self.leader_record(&term)?;
        tracing::debug!(pipeline = self.node.name, epoch = term.ballot.epoch, term.is_rebuild, "taking over");
        // Remember the bid before sending it. If the response is lost, this node can still recognize its own
        // record in the log.
        self.takeover.last_bid_term = Some(term.id);
        let message = Encoder::default().record(&record);
        let stamp = Stamp::new(&message, term.ballot.epoch, self.copy.checkpoint.checksum, Some(&term))
            .of_generation(term.ballot.generation)
            .with_commit(commit);
        let has_won = self.append_bid(message, &stamp, after).await?;
        if has_won {
            self.begin_own_term(&term, after, &record, &stamp);
        } else {
            // Another record got there first. Delay the next bid, so that this node can read who wrote it.
            let delay = if term.is_rebuild { RETRY_DELAY } else { REJECTED_BID_DELAY };
            self.takeover.not_before = Instant::now() + delay;
        }
        Ok(has_won)
    }

    /// Returns the record that names this node as the leader of `term`. Its `next` is the term's first
    /// sequence.
    fn leader_record(&self, term: &Term) -> Result<Record, Error> {
        let settings = self.node.cluster.settings();
        let checkpoint = &self.copy.checkpoint;
        let oldest_retained_event = self.copy.stream.first_sequence()?;
        let next = if term.is_rebuild {
            // The log starts again from this replica, whose events end at `basis.end`.
            term.basis.end
        } else {
            // The log's events end at `checkpoint.next`. If this replica's retention has already removed
            // events beyond that sequence, skip them.
            checkpoint.next.max(oldest_retained_event)
        };
        Ok(Record::Leader(Leader {
            epoch: term.ballot.epoch,
            node: settings.node.clone(),
            instance: checkpoint.instance,
            url: settings.url.clone(),
            next,
        }))
    }

    /// Appends a bid directly after the record `after`. Returns false if another record got there first.
    async fn append_bid(&self, message: Bytes, stamp: &Stamp, after: u64) -> Result<bool, Error> {
        let pending = self.log.append(message, stamp, after).await?;
        // A timeout is an error, although the bid may have been stored. Reading the log later shows whether
        // this node leads.
        let waited = tokio::time::timeout(RESPONSE_TIMEOUT, pending).await;
        let response = waited.map_err(|late| Error::nats("take over", late))?;
        match response {
            Ok(accepted) => Ok(accepted.sequence == after + 1),
            Err(error) if is_overtaken(&error) => Ok(false),
            Err(error) => Err(Error::nats("take over", error)),
        }
    }

    /// Moves the checkpoint past `record`, this node's winning bid. `after` is the number of the record that
    /// precedes the bid.
    fn begin_own_term(&mut self, term: &Term, after: u64, record: &Record, stamp: &Stamp) {
        let checkpoint = &mut *self.copy.checkpoint;
        // Only the term changes here. `advance_past` below sets the new leader.
        let old_leader = checkpoint.leader.clone();
        // `accept` may save `last_record`, for later elections to see how far this replica had got. So call
        // `accept` while `last_record` is still the last record that this replica has really applied.
        checkpoint.accept(old_leader, Some(term.clone()));
        // If this node is rebuilding the log, it hasn't read the records up to `after`. Skip them.
        checkpoint.last_record = after;
        checkpoint.last_won_term = term.id;
        // Snapshots come from the leader, so the leader itself doesn't wait for one.
        checkpoint.needs_snapshot = false;
        checkpoint.advance_past(record, stamp);
        if term.is_rebuild {
            self.node.host.log(&format!(
                "rebuilt the log in NATS from this replica, which has the events below {}",
                term.basis.end
            ));
        }
    }
}

impl PollResult {
    /// Returns the term for which the candidate stands in an ordinary election.
    fn next_term(&self) -> Term {
        let ballot = Ballot { generation: self.candidate.own.ballot.generation, epoch: self.next_epoch() };
        self.new_term(ballot, self.candidate.next_voters(&self.responses))
    }

    /// Returns the term for a candidate that an operator has chosen. The candidate is the only voter.
    fn forced_term(&self) -> Term {
        let own = &self.candidate.own;
        let epoch = self.next_epoch();
        let voters = Roster::default().with(&own.node, own.instance);
        // Terms are ranked by `generation` first. The new `epoch` exceeds every known generation, so as the
        // `generation` it makes this term outrank the earlier ones.
        self.new_term(Ballot { generation: epoch, epoch }, voters)
    }

    /// Returns a term with a new id, for the candidate to lead.
    fn new_term(&self, ballot: Ballot, voters: Roster) -> Term {
        let own = &self.candidate.own;
        Term {
            ballot,
            id: random_id(),
            // These two fields say how far the candidate's replica has got at the time of the election.
            basis: own.history,
            basis_record: own.ranked_record,
            voters,
            // `announce_candidate` has set `is_attached` to false exactly if the candidate rebuilds the log.
            is_rebuild: !own.is_attached,
        }
    }

    /// Returns an epoch that is later than any that the replicas or the log's last record know.
    fn next_epoch(&self) -> u64 {
        let mut latest: u64 = 0;
        for standing in self.responses.iter().chain([&self.candidate.own]) {
            // `generation` is an epoch too: the one in which an operator last chose the authoritative
            // replica.
            latest = latest.max(standing.epoch).max(standing.ballot.generation);
            if let Some(divergence) = &standing.divergence {
                latest = latest.max(divergence.ballot.epoch);
            }
        }
        if let Some(stamp) = &self.last_record.stamp {
            latest = latest.max(stamp.epoch.unwrap_or(0)).max(stamp.generation);
        }
        latest + 1
    }
}

/// Returns the id of a new term. It comes from the OS, because an in-memory generator would be duplicated
/// when a running VM is cloned.
fn random_id() -> u64 {
    use rand::TryRng;
    // The id is at least 1, because 0 stands for no term.
    rand::rngs::SysRng.try_next_u64().unwrap_or_else(|_| fastrand::u64(..)).max(1)
}
