//! When a leader commits events, and when it must stop accepting them.
//!
//! JetStream can lose what it has acknowledged. Under `quorum`, an event is therefore committed only once it
//! is in the log, and a majority of the voters has synced it in this term. Before the first commit, a
//! majority must have stored the term, so that no earlier leader can commit any more. A change of the voters
//! is on the leader's disk before the next commit. Unless there are exactly two voters, the next change waits
//! until a majority has stored it.
//!
//! The *log* is the replicated log in JetStream, and a *record* is one of its messages. A *term* is the time
//! of one elected leader, and is *established* once a majority has stored it. The *checkpoint* is a replica's
//! replication state, which it *stores* in a file to survive a restart. `checkpoint.log` is the number of the
//! log's last record, and `checkpoint.next` is the sequence after the log's last event. The *host* is the
//! application that uses the stream.

use std::time::Duration;

use tokio::time::Instant;

use super::{Leading, LoggedNotes, Sample};
use crate::Error;
use crate::nats::node::Next;
use crate::nats::rpc::{Ack, Beat, TermBeat};
use crate::nats::stamp::Mark;
use crate::replication::Role;
use crate::replication::checkpoint::roster::Roster;
use crate::replication::checkpoint::term::{Divergence, MIN_QUORUM_VOTERS};

/// The minimum time that a leader keeps accepting events after it loses contact with NATS or with a majority.
const MIN_ISOLATION: Duration = Duration::from_secs(2);

/// How long a voter may fail to keep up before the leader warns. A restart takes less time.
const MAX_VOTER_LAPSE: Duration = Duration::from_secs(10);

impl Leading<'_> {
    /// Returns how long the leader continues without hearing from NATS or from a majority.
    pub(super) fn isolation_timeout(&self) -> Duration {
        MIN_ISOLATION.max(self.node.lease() * 2)
    }

    /// Records a standby's ack, which says what the standby has synced. Returns false if the standby has
    /// accepted a later term, in which case this leader must step down.
    pub(super) fn handle_ack(&mut self, ack: Ack) -> bool {
        // Ballots order the terms. Another term with the same ballot counts as later too.
        let is_of_other_term = ack.term != self.term.id;
        let reveals_later_term = is_of_other_term && ack.ballot >= self.term.ballot;
        self.remember_divergence(&ack);
        self.voters.handle_ack(ack, self.checkpoint.next, self.checkpoint.log, Instant::now());
        !reveals_later_term
    }

    /// Adds the divergence that an ack reports, if any, to the checkpoint. A divergence means that two
    /// replicas have acknowledged different events. It stops all commits until an operator resolves it.
    fn remember_divergence(&mut self, ack: &Ack) {
        // A standby of an earlier release reports only the sequence at which it differs from this leader.
        // Build the whole divergence from that.
        let from_sequence = ack.diverges_at.map(|from| {
            let nodes = [ack.node.clone(), self.node.own_name().to_owned()];
            Divergence { nodes, from, ballot: ack.ballot }
        });
        let divergence = ack.divergence.as_ref().or(from_sequence.as_ref());
        let has_changed = self.checkpoint.remember(divergence);
        self.must_store |= has_changed;
    }

    /// Commits the events and notes that are ready, and starts serving once all events from earlier leaders
    /// are committed. Nothing is committed if replicas have diverged, or before the term is accepted.
    pub(super) async fn commit(&mut self) -> Result<(), Error> {
        // The checkpoint has a change that must be on disk before the next commit, such as new voters.
        if self.must_store {
            self.store().await?;
        }
        if self.checkpoint.divergence.is_some() {
            return Ok(());
        }
        let is_established = self.checkpoint.is_ranked();
        // Under `quorum`, a majority must accept the term first, so that no earlier leader can commit any
        // more.
        if !is_established {
            if !self.is_term_accepted() {
                return Ok(());
            }
            self.establish_term().await?;
        }
        self.commit_events()?;
        self.commit_notes();
        if self.may_begin_serving() {
            self.begin_serving().await;
        }
        Ok(())
    }

    /// Whether enough replicas have accepted this term. Only `quorum` needs any: a majority of the voters.
    fn is_term_accepted(&self) -> bool {
        !self.node.is_quorum() || self.voters.is_established(&self.term.voters)
    }

    /// Stores that this term is accepted, and announces that to the standbys.
    async fn establish_term(&mut self) -> Result<(), Error> {
        tracing::debug!(pipeline = self.node.name, epoch = self.term.ballot.epoch, "the term is established");
        // `set_ranked` marks the term as established. It has that name because elections then rank this
        // replica by this term.
        self.checkpoint.set_ranked();
        self.store().await?;
        self.beat().await;
        Ok(())
    }

    /// Whether this leader has yet to serve, isn't stepping down, and has committed all events from earlier
    /// leaders.
    fn may_begin_serving(&self) -> bool {
        let is_stepping_down = self.end.is_some();
        // `basis.end` is the sequence after the last event that this replica had when it was elected.
        !self.has_begun && !is_stepping_down && self.stream.committed() >= self.term.basis.end
    }

    /// Makes the stream accept events, tells the host that it leads, and announces that in the status and in
    /// a heartbeat.
    async fn begin_serving(&mut self) {
        assert!(
            self.checkpoint.is_ranked() && self.checkpoint.is_leader(),
            "only an established term serves"
        );
        self.has_begun = true;
        self.stream.lead();
        self.node.host.lead();
        self.publish_status();
        // If an operator has asked to resolve a divergence in this replica's favour, that request is done.
        self.node.end_resolving();
        self.beat().await;
    }

    /// Commits the events that are in the log and, under `quorum`, on a majority of the voters.
    fn commit_events(&mut self) -> Result<(), Error> {
        let logged_end = self.checkpoint.next;
        let committed_end = if self.node.is_quorum() {
            let Some(synced_end) = self.voters.synced(&self.term.voters, logged_end) else {
                // No majority has caught up with this term yet.
                return Ok(());
            };
            // A commit is never taken back, even if the voters report less.
            synced_end.max(self.stream.committed())
        } else {
            logged_end
        };
        // Under `quorum`, a majority has now caught up with this term. Every later record says so in its
        // headers, which tells an election that the record's events may have been acknowledged.
        self.has_majority = true;
        // This advances the stream's committed sequence.
        self.source.confirm(committed_end)?;
        Ok(())
    }

    /// Confirms the notes that have reached the log, which wakes the callers that saved them. Under `quorum`,
    /// a majority of the voters must have stored the notes first, so that no later leader lacks them.
    fn commit_notes(&mut self) {
        let Some(LoggedNotes { count, record }) = self.logged_notes else { return };
        if !self.node.is_quorum() || self.majority_has_record(record) {
            self.notes.confirm(count);
            self.logged_notes = None;
        } else if self.counts_only_once_stored() && self.stored_log < record {
            // The leader doesn't count towards the majority until its stored checkpoint covers `record`. So
            // store the checkpoint now, in the background.
            self.begin_storing();
        }
    }

    /// Whether a majority of the voters has this record, which has reached the log.
    fn majority_has_record(&self, record: u64) -> bool {
        // The leader has the record, but may count only with `stored_log`, the last record in the checkpoint
        // on its disk.
        let own_record = if self.counts_only_once_stored() { self.stored_log } else { record };
        self.voters.has_record(&self.term.voters, own_record, record)
    }

    /// Whether the leader counts towards a record's majority only once its stored checkpoint covers that
    /// record. That is so with three or more voters: after a crash, an election sees only that checkpoint.
    fn counts_only_once_stored(&self) -> bool {
        self.term.voters.len() >= MIN_QUORUM_VOTERS
    }

    /// Makes the stream refuse events while too many voters have full disks, and accept them again
    /// afterwards. The consumers' acks are still replicated, so that retention can make room.
    ///
    /// A disk is full if it has only its [reserve](crate::nats::room) left. Events are refused only under
    /// `quorum`, with at least three voters.
    pub(super) fn refuse_events_without_room(&mut self) {
        let voters = &self.term.voters;
        let is_leader_full = self.node.room.uses_reserve;
        // `needed_full` returns the voters with full disks. It returns none if they aren't needed, because
        // the voters that have room and keep up form a majority.
        let full = match self.node.is_quorum() && voters.len() >= MIN_QUORUM_VOTERS {
            true => self.voters.needed_full(voters, is_leader_full, self.isolation_timeout(), Instant::now()),
            false => Vec::new(),
        };
        if full != self.full_voters {
            self.full_voters = full;
            // With no full voters, `full_disks` is `None`, which ends the refusal.
            self.source.refuse_events(self.full_disks());
        }
    }

    /// Returns the reason for refusing events, if full disks make the leader refuse them.
    fn full_disks(&self) -> Option<String> {
        (!self.full_voters.is_empty()).then(|| {
            format!(
                "the disk is full on {}, so no events are accepted; let lagging groups and stages catch up, \
                 lower the retention, or free some space",
                self.full_voters.join(", ")
            )
        })
    }

    /// Whether JetStream has been unresponsive for so long that another node may have taken over.
    pub(super) fn is_isolated(&self) -> bool {
        self.contact.elapsed() > self.isolation_timeout()
    }

    /// Returns why no events can be acknowledged now, or `None` if they can. The first of these reasons wins:
    /// JetStream doesn't respond, replicas have diverged, or too few voters keep up.
    pub(super) fn obstacle(&self) -> Option<String> {
        let timeout = self.isolation_timeout();
        let now = Instant::now();
        if self.is_isolated() {
            let silent = || Error::nats("reach the log", "JetStream doesn't respond").to_string();
            return Some(self.last_error.clone().unwrap_or_else(silent));
        }
        if let Some(divergence) = &self.checkpoint.divergence {
            return Some(divergence.error(&self.node.name).to_string());
        }
        if !self.node.is_quorum() {
            return None;
        }
        let missing = self.voters.missing(&self.term.voters, timeout, now)?;
        Some(Error::NoQuorum { pipeline: self.node.name.clone(), missing }.to_string())
    }

    /// Hands over leadership if this node's disk has failed or its host isn't ready, provided that another
    /// node can take over.
    pub(super) fn check_fitness(&mut self) {
        // Call this before the early return, because it also updates `was_ready`, the last time at which this
        // node was seen to be ready.
        let unreadiness = self.lasting_unreadiness();
        let is_stepping_down = self.end.is_some();
        if is_stepping_down {
            return;
        }
        let reason = self.stream.unavailable().or_else(|| self.node.host.problem()).or(unreadiness);
        let Some(reason) = reason else { return };
        let Some(successor) = self.voters.successor(self.node.lease(), Instant::now()) else { return };
        self.node.host.log(&format!("this server hands over to `{successor}`: {reason}"));
        self.withdraw_as_candidate();
        // Step down. Pending events get up to four leases to reach the log, and this node then reopens the
        // stream as a standby.
        self.begin_end(Some(successor), self.node.lease() * 4, Next::Open);
    }

    /// Keeps this node from leading again for a while. A node with a full disk also stays unready until it
    /// has room, so that replicas with full disks don't keep handing over to each other.
    fn withdraw_as_candidate(&mut self) {
        self.node.set_unfit();
        // If the journal takes no events, mark the disk as full with `uses_reserve`. That is only a guess, so
        // `check_room` then looks at the disk, and clears the mark if there is room.
        if self.stream.unavailable().is_some() {
            self.node.room.uses_reserve = true;
        }
        self.node.check_room();
    }

    /// Returns why this node isn't ready, once that has lasted for a while. If the node is ready, this
    /// records the current time in `was_ready`.
    fn lasting_unreadiness(&mut self) -> Option<String> {
        let Some(reason) = self.node.readiness().reason() else {
            self.was_ready = Instant::now();
            return None;
        };
        // Wait a little before handing over. The application may be about to fail on the standbys for the
        // same reason, and they need time to report that.
        let has_waited = self.was_ready.elapsed() >= self.node.lease() * 2 / 3;
        has_waited.then_some(reason)
    }

    /// Does the periodic work on the voters, which includes planning their next change.
    pub(super) fn check_voters(&mut self) {
        let now = Instant::now();
        // Consumer groups normally save only the changes to their state. A replica of an earlier release
        // ignores those, so while there is one, groups must save their whole state.
        let has_earlier_version = self.voters.has_earlier_version(&self.term.voters, self.node.lease(), now);
        self.notes.save_whole_groups(has_earlier_version);
        self.plan_voter_change(now);
        // Sample the log's end. Later plans count a replica that has reached the sample as caught up.
        if now - self.recent.at >= self.node.lease() / 5 {
            self.recent = Sample { at: now, next: self.checkpoint.next };
        }
    }

    /// Sets `next_voters` if adding or removing a voter is due and allowed now. The leader's loop makes that
    /// change once no record is in flight.
    fn plan_voter_change(&mut self, now: Instant) {
        self.forget_stored_voter_change();
        let is_stepping_down = self.end.is_some();
        // `is_lost` means that a record may be lost, and that the leader has yet to read the log back.
        if self.awaits_last_voter_change() || is_stepping_down || self.is_lost {
            return;
        }
        // A new voter must have reached a recent end of the log.
        let recent_end = self.recent.next;
        let due_change = self.voters.change(&self.term.voters, recent_end, self.node.lease(), now);
        self.next_voters = due_change.filter(|voters| self.may_change_voters_to(voters));
    }

    /// Clears `voters_record`, the number of the record with the last change of the voters, once a majority
    /// has stored that record. This allows the next change.
    fn forget_stored_voter_change(&mut self) {
        if let Some(record) = self.voters_record
            && self.voters.has_record(&self.term.voters, self.stored_log, record)
        {
            self.voters_record = None;
        }
    }

    /// Whether the next voter change must wait until a majority has stored the last one.
    fn awaits_last_voter_change(&self) -> bool {
        let is_last_change_unstored = self.voters_record.is_some();
        // Two voters don't wait. Their majority includes both, so a failed voter could never be removed.
        is_last_change_unstored && self.term.voters.len() != 2
    }

    /// Whether the leader may make `voters` the new voters. Normally, a majority must have accepted its term
    /// first.
    fn may_change_voters_to(&self, voters: &Roster) -> bool {
        let is_established = self.checkpoint.is_ranked();
        // The exception is for two voters, if the other one fails before it accepts the term. This node may
        // then become the only voter, since it could have won the election alone. That doesn't apply to a
        // term that restarts the log instead of continuing it (`is_rebuild`).
        let may_continue_alone = voters.len() == 1 && !self.term.is_rebuild;
        is_established || may_continue_alone
    }

    /// Sends a heartbeat with the last record that JetStream has acknowledged.
    pub(super) async fn beat(&mut self) {
        self.beat_at(self.checkpoint.mark()).await;
    }

    /// Sends a heartbeat that names `record` as the log's last record.
    pub(super) async fn beat_at(&mut self, record: Mark) {
        // Send no heartbeats while cut off from JetStream. They would keep the standbys from taking over,
        // although this leader can't write.
        if !self.is_isolated() {
            let term = TermBeat {
                ballot: self.term.ballot,
                term: self.term.id,
                checksum: record.checksum,
                is_established: self.checkpoint.is_ranked(),
                is_serving: self.is_serving,
                committed: self.stream.committed(),
            };
            let beat =
                Beat { epoch: self.checkpoint.epoch(), log: record.number, next: self.checkpoint.next };
            self.node.rpc.beat(beat, term, self.checkpoint.divergence.as_ref()).await;
        }
    }

    /// Returns a warning if this leader serves, and some voters haven't kept up for a while.
    fn lapse_warning(&self) -> Option<String> {
        let lapsed = self.voters.lapsed(&self.term.voters, MAX_VOTER_LAPSE, Instant::now());
        if !self.is_serving || lapsed.is_empty() {
            return None;
        }
        let names = lapsed.join(", ");
        Some(format!("the replicas on {names} don't keep up; check these servers and their disks"))
    }

    /// Updates `is_serving` and the node's warnings, and publishes the status. A leader that can't
    /// acknowledge events reports itself as a standby, so that clients fail fast.
    pub(super) fn publish_status(&mut self) {
        let obstacle = self.obstacle();
        self.is_serving = self.has_begun && obstacle.is_none() && !self.has_handed_over;
        let serious_warning = self.update_warnings();
        let problem = obstacle.or_else(|| self.last_error.clone()).or(serious_warning);
        self.publish_role(problem);
    }

    /// Updates the node's warnings. Returns the first that also counts as a problem of the status: full
    /// disks, or a state that is too large to replicate.
    fn update_warnings(&mut self) -> Option<String> {
        let large_state = self.backlog.problem().map(|problem| problem.to_string());
        let lapse = self.lapse_warning();
        let full_disks = self.full_disks();
        self.node.warnings = [full_disks.clone(), large_state.clone(), lapse].into_iter().flatten().collect();
        full_disks.or(large_state)
    }

    /// Publishes this replica's status, which includes `problem`, and updates its response to election polls.
    /// The status names this node as the leader only while it serves.
    fn publish_role(&mut self, problem: Option<String>) {
        let leader = if self.is_serving { self.checkpoint.leader.as_ref() } else { None };
        // The sequence after the last replicated event. Under `quorum`, being in the log isn't enough.
        let next = if self.node.is_quorum() { self.stream.committed() } else { self.checkpoint.next };
        // "Attached" means that the log continues this replica's events, which is always so on the leader.
        let is_attached = true;
        let events_end = self.source.limit();
        // `show` updates the response to election polls.
        self.node.show(self.checkpoint, events_end, is_attached);
        self.node.publish_status(self.is_serving, |status| {
            status.role = if leader.is_some() { Role::Leader } else { Role::Standby };
            (status.leader, status.url) = leader.map(|it| (it.node.clone(), it.url.clone())).unzip();
            status.epoch = self.checkpoint.epoch();
            status.next = next;
            status.lag = 0;
            status.problem = problem;
        });
    }
}
