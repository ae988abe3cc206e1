//! How a standby becomes the leader: by appending to the log, or by rebuilding the log from its replica.

use std::time::Duration;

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
const PATIENT_LEASES: u32 = 4;

/// After this many lease periods without a leader, a node stands for election even if its host isn't ready.
const NOT_READY_LEASES: u32 = 2;

/// A standby's election state.
#[derive(Debug)]
pub(super) struct Takeover {
    /// The id of the term for which this node has last stood.
    bid: Option<u64>,
    pub(super) has_won: bool,
    /// Whether the last attempt failed because too few replicas responded.
    pub(super) is_blocked: bool,
    /// Whether this node is the designated leader. That is the case if the previous leader has handed over to
    /// it, or if it was the leader before a restart.
    is_due: bool,
    /// When the leader's last heartbeat arrived. Log records aren't used as a sign of life, because they may
    /// be read long after they were written.
    heard: Instant,
    /// The earliest time at which this node may stand for election.
    not_before: Instant,
    /// Whether this node has let other nodes stand for election first since the last heartbeat.
    has_given_way: bool,
    /// Whether this node has just confirmed that the log doesn't continue its history.
    has_rechecked: bool,
}

impl Takeover {
    pub(super) fn new(checkpoint: &NatsCheckpoint, own_name: &str) -> Self {
        // Compare the node name too. A node that was started from a clone of the leader's disk has the same
        // instance id, but a different name.
        let is_due =
            checkpoint.is_leader() && checkpoint.leader.as_ref().is_some_and(|it| it.node == own_name);
        Self { is_due, ..Self::waiting(None) }
    }

    /// Returns the state of a standby that has just heard from a leader. `bid` is the id of the term for
    /// which it has last stood.
    fn waiting(bid: Option<u64>) -> Self {
        Self {
            bid,
            has_won: false,
            is_blocked: false,
            is_due: false,
            heard: Instant::now(),
            not_before: Instant::now(),
            has_given_way: false,
            has_rechecked: false,
        }
    }

    /// Restarts the election timeout, because a leader is alive, and forgets the delays and failures of
    /// earlier attempts to take over.
    pub(super) fn wait_for_leader(&mut self) {
        *self = Self { is_due: self.is_due, has_won: self.has_won, ..Self::waiting(self.bid) };
    }

    /// Notes that the replica has caught up from a snapshot. An earlier handover to this node is then
    /// outdated, so the node no longer counts as the designated leader.
    pub(super) fn note_snapshot(&mut self) {
        self.is_due = false;
    }

    /// Updates the election state from a record that was applied: whether this node's bid has won, and
    /// whether this node is the designated leader, which stands for election at once.
    pub(super) fn note(&mut self, record: &Record, checkpoint: &mut NatsCheckpoint, own_name: &str) {
        match record {
            Record::Leader(leader) => {
                self.has_won = self.bid == Some(checkpoint.term_id());
                if self.has_won {
                    checkpoint.won = checkpoint.term_id();
                }
                self.is_due = checkpoint.is_leader() && leader.node == own_name;
                if !self.is_due {
                    self.wait_for_leader();
                }
            }
            Record::Handover { to } => self.is_due = to.as_ref().is_none_or(|to| to == own_name),
            Record::Events { .. } | Record::Progress(_) | Record::State(_) | Record::Extension(_) => {}
        }
    }
}

impl Standby<'_> {
    /// Returns when this node will stand for election, unless it hears from a leader first.
    pub(super) fn due(&mut self) -> Instant {
        let Takeover { is_due, heard, not_before, .. } = self.takeover;
        let never_had_leader = self.copy.checkpoint.leader.is_none();
        // If the leader is known to be gone, stand immediately. The exception is a node that would have to
        // rebuild the log: it waits one lease period, so that the other replicas have time to start.
        let is_vacant = is_due || self.exited_leader().is_some();
        let is_at_once = never_had_leader || is_vacant && !self.is_detached || self.node.resolves();
        not_before.max(if is_at_once { heard } else { heard + self.node.lease() })
    }

    /// Whether an election has failed since the leader's last heartbeat, or that heartbeat is several leases
    /// old.
    pub(super) fn is_leader_gone(&self) -> bool {
        self.takeover.is_blocked || self.takeover.heard.elapsed() >= self.node.lease() * PATIENT_LEASES
    }

    /// Stands for election, if this node is eligible. Returns whether it won.
    pub(super) async fn take_over(&mut self) -> Result<bool, Error> {
        let is_forced = self.node.resolves();
        if !self.check_eligible(is_forced) {
            return Ok(false);
        }
        if !is_forced && (self.waits_for_ready_node() || self.rechecks() || self.gives_way().await) {
            return Ok(false);
        }
        // Store the checkpoint as a test of the disk. If that fails, this node couldn't store events either,
        // and must not lead.
        self.store()?;
        // Read the end of the log before polling, so that this bid fails if another node takes over after the
        // poll.
        let is_rebuild = is_forced || self.is_detached;
        let (after, last) =
            if is_rebuild { self.last_record().await? } else { (self.copy.checkpoint.log, None) };
        let candidate = self.show_candidate(is_rebuild);
        let lease = self.node.lease();
        let timeout = if candidate.has_quorum() || is_rebuild { lease / 3 } else { lease / 15 };
        let responses = candidate.poll(&self.node.rpc, timeout).await;
        for response in &responses {
            self.must_store |= self.copy.checkpoint.remember(response.divergence.as_ref());
        }
        // Whether or not this node wins, read the log afterwards to find out who leads.
        self.must_check_log = true;
        self.takeover.has_rechecked = false;
        if !is_forced && !self.may_stand(&candidate, &responses, after, last.as_ref()) {
            self.takeover.not_before = Instant::now() + REJECTED_BID_DELAY.mul_f64(1.0 + fastrand::f64());
            return Ok(false);
        }
        self.takeover.is_due = false;
        let term = next_term(&candidate, &responses, last.as_ref(), is_forced);
        self.bid(term, after).await
    }

    /// Publishes this replica's standing, and returns the replica as the candidate of a poll.
    fn show_candidate(&mut self, is_rebuild: bool) -> Candidate {
        let is_designated = self.takeover.is_due && !is_rebuild;
        Candidate {
            own: self.node.show(self.copy.checkpoint, self.copy.replica.next_sequence(), !is_rebuild),
            voters: self.copy.checkpoint.voters(),
            needs_snapshot: self.copy.checkpoint.needs_snapshot,
            exited: self.exited_leader().map(str::to_owned),
            is_quorum: self.copy.is_quorum,
            is_patient: !is_designated && self.takeover.heard.elapsed() < self.node.lease() * PATIENT_LEASES,
        }
    }

    /// Returns whether this node may stand for election at all. If not, the next attempt is delayed.
    /// `is_forced` says that an operator has chosen this replica, which may then stand despite a divergence,
    /// or although it is empty.
    fn check_eligible(&mut self, is_forced: bool) -> bool {
        let is_barred_by_divergence = self.copy.checkpoint.divergence.is_some() && !is_forced;
        if !self.node.can_lead() || is_barred_by_divergence {
            self.takeover.not_before = Instant::now() + RETRY_DELAY;
            // Check whether NATS is down. If it is, that is the error to report.
            self.must_check_log = true;
            return false;
        }
        // An empty replica must not start a new history if another node is known to have events. That node
        // may still be opening its replica, and would then miss the poll.
        let is_blank = self.copy.checkpoint.leader.is_none() && self.copy.replica.next_sequence() == 0;
        if is_blank && !is_forced && self.node.host.expects_events() {
            self.takeover.not_before = Instant::now() + RETRY_DELAY;
            self.must_check_log = true;
            self.takeover.is_blocked = true;
            self.problem = Some(Error::Gap { next: 0 }.to_string());
            return false;
        }
        true
    }

    /// Returns true, and schedules a check of the log, if this node should reread the log instead of standing
    /// for election. A replica whose history the log doesn't seem to continue does so once before it treats
    /// the log as lost. The earlier response may have come from a NATS server that was still catching up.
    fn rechecks(&mut self) -> bool {
        let rechecks =
            self.is_detached && !self.copy.checkpoint.needs_snapshot && !self.takeover.has_rechecked;
        if rechecks {
            self.is_detached = false;
            self.must_check_log = true;
            self.takeover.has_rechecked = true;
        }
        rechecks
    }

    /// Whether this node postpones its bid, because its host isn't ready and another node may still take over
    /// instead.
    fn waits_for_ready_node(&mut self) -> bool {
        let waits = self.copy.checkpoint.voters().len() > 1
            && self.takeover.heard.elapsed() < self.node.lease() * NOT_READY_LEASES
            && !self.node.is_ready();
        if waits {
            self.takeover.not_before = Instant::now() + REJECTED_BID_DELAY;
        }
        waits
    }

    /// Whether this node lets another node stand for election first. It does so if the NATS server that leads
    /// the log runs on this machine. If one machine led both the pipeline and the log, its failure would stop
    /// writes for several seconds.
    async fn gives_way(&mut self) -> bool {
        if self.takeover.is_due || self.takeover.has_given_way || self.copy.checkpoint.leader.is_none() {
            return false;
        }
        let lease = self.node.lease();
        let nearest = self.node.cluster.nearest_server();
        let response = tokio::time::timeout(lease / 5, self.log.leader()).await;
        let Ok(Ok(Some(log_leader))) = response else { return false };
        if nearest != Some(log_leader) {
            return false;
        }
        let delay = if self.exited_leader().is_some() { HEAD_START.min(lease / 4) } else { lease / 4 };
        self.takeover.has_given_way = true;
        self.takeover.not_before = Instant::now() + delay;
        true
    }

    /// Returns the number of the log's last record, and its headers if the record still exists.
    async fn last_record(&self) -> Result<(u64, Option<Stamp>), Error> {
        let last = self.log.last().await?;
        let entry = if last == 0 { Entry::Next } else { self.log.get_surely(last).await? };
        Ok((last, if let Entry::Record(stored) = entry { Some(stored.stamp) } else { None }))
    }

    /// Whether the log's record with these headers and this number comes after this replica's last record.
    /// This node's own bid doesn't count, nor does a record of the current epoch if this node has led it.
    fn is_unread(&self, stamp: &Stamp, number: u64) -> bool {
        if stamp.term().is_some_and(|term| Some(term.id) == self.takeover.bid) {
            return false;
        }
        let checkpoint = &self.copy.checkpoint;
        let own_epoch = Some(checkpoint.epoch());
        if stamp.epoch == own_epoch {
            number > checkpoint.log && !checkpoint.is_leader()
        } else {
            stamp.epoch > own_epoch
        }
    }

    /// Returns whether the poll's responses let this node stand for election. If not, this sets the problem
    /// that the status shows, if there is one.
    ///
    /// `after` is the number of the record that the bid must follow. `last` is set only if the log is to be
    /// rebuilt. It then has the headers of the log's last record, and `after` is that record's number.
    fn may_stand(
        &mut self,
        candidate: &Candidate,
        responses: &[Standing],
        after: u64,
        last: Option<&Stamp>,
    ) -> bool {
        let checkpoint = &self.copy.checkpoint;
        // Before a rebuild, check whether the log's last record shows progress that this replica has missed.
        let is_outrun = last.is_some_and(|it| candidate.is_outrun(responses, it, self.is_unread(it, after)));
        let problem = match candidate.judge(responses) {
            // A replica that has diverged must not stand, and its status already says why.
            _ if checkpoint.divergence.is_some() => None,
            Verdict::Stand | Verdict::Missing(_) if is_outrun => Some(Error::Gap { next: checkpoint.next }),
            Verdict::Stand => return true,
            Verdict::Defer => self.is_detached.then_some(Error::Log),
            Verdict::Missing(missing) => Some(Error::NoQuorum { pipeline: self.node.name.clone(), missing }),
        };
        self.takeover.is_blocked = problem.is_some();
        self.problem = problem.map(|problem| problem.to_string());
        false
    }

    /// Writes this node's claim to leadership, which succeeds only if the log still ends with the record
    /// `after`. Returns whether this node has won.
    async fn bid(&mut self, term: Term, after: u64) -> Result<bool, Error> {
        let commit = self.copy.is_quorum.then(|| Commit { next: self.copy.promised(), has_majority: false });
        let settings = self.node.cluster.settings();
        let checkpoint = &mut *self.copy.checkpoint;
        // Start at the oldest retained event or later, because retention may have removed events before they
        // reached the log.
        let logged = checkpoint.next.max(self.copy.stream.first_sequence()?);
        let record = Record::Leader(Leader {
            epoch: term.ballot.epoch,
            node: settings.node.clone(),
            instance: checkpoint.instance,
            url: settings.url.clone(),
            next: if term.is_rebuild { term.basis.end } else { logged },
        });
        tracing::debug!(pipeline = self.node.name, epoch = term.ballot.epoch, term.is_rebuild, "taking over");
        self.takeover.bid = Some(term.id);
        let message = Encoder::default().record(&record);
        let stamp = Stamp::new(&message, term.ballot.epoch, checkpoint.checksum, Some(&term))
            .of_generation(term.ballot.generation)
            .with_commit(commit);
        let response = self.log.append(message, &stamp, after).await?;
        // If there is no response, reading the log will show whether this node leads.
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, response).await;
        match response.map_err(|late| Error::nats("take over", late))? {
            Ok(accepted) if accepted.sequence == after + 1 => {
                // Accept the term while the checkpoint still has its last record in the previous log.
                checkpoint.accept(checkpoint.leader.clone(), Some(term.clone()));
                checkpoint.log = after;
                checkpoint.won = term.id;
                checkpoint.needs_snapshot = false;
                checkpoint.advance_past(&record, &stamp);
                if term.is_rebuild {
                    self.node.host.log(&format!(
                        "rebuilt the log in NATS from this replica, which has the events below {}",
                        term.basis.end
                    ));
                }
                Ok(true)
            }
            Err(error) if !is_overtaken(&error) => Err(Error::nats("take over", error)),
            _ => {
                // Another record reached the log first, or the bid got no response. Wait and read the log, to
                // see whether the former leader or a new one has written to it.
                self.takeover.not_before =
                    Instant::now() + if term.is_rebuild { RETRY_DELAY } else { REJECTED_BID_DELAY };
                Ok(false)
            }
        }
    }
}

/// Returns the term for which the candidate stands. Its epoch is later than any that the replicas or the
/// log's `last` record know. If `is_forced`, an operator has chosen this replica, so the term begins a new
/// generation, with the candidate as its only voter.
fn next_term(candidate: &Candidate, responses: &[Standing], last: Option<&Stamp>, is_forced: bool) -> Term {
    let own = &candidate.own;
    let standings = || responses.iter().chain([own]);
    // A generation is numbered with the epoch in which it began, so it counts as an epoch.
    let of_replicas = standings().flat_map(|it| [it.epoch, it.ballot.generation]);
    let of_log = last.iter().flat_map(|it| [it.epoch.unwrap_or(0), it.generation]);
    let of_divergences = standings().filter_map(|it| it.divergence.as_ref()).map(|it| it.ballot.epoch);
    let latest_epoch = of_replicas.chain(of_log).chain(of_divergences).max().unwrap_or(0);
    let epoch = latest_epoch + 1;
    Term {
        ballot: Ballot { generation: if is_forced { epoch } else { own.ballot.generation }, epoch },
        id: random_id(),
        basis: own.history,
        basis_record: own.record,
        voters: match is_forced {
            true => Roster::default().with(&own.node, own.instance),
            false => candidate.next_voters(responses),
        },
        is_rebuild: !own.is_attached,
    }
}

/// Returns the id of a new term. It comes from the OS, because an in-memory generator would be duplicated
/// when a running VM is cloned.
fn random_id() -> u64 {
    use rand::TryRng;
    rand::rngs::SysRng.try_next_u64().unwrap_or_else(|_| fastrand::u64(..)).max(1)
}
