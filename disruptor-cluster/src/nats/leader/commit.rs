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
//! replication state, which it *stores* in a file to survive a restart. `checkpoint.next` is the sequence
//! after the log's last event. The *host* is the application that uses the stream.

use std::time::Duration;

use tokio::time::Instant;

use super::{Leading, LoggedNotes, Sample};
use crate::Error;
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

    /// Whether the standby that sent `ack` has accepted a later term than this leader's. Ballots order the
    /// terms, but a different term with an equal ballot counts as later too.
    pub(super) fn reveals_later_term(&self, ack: &Ack) -> bool {
        ack.term != self.term.id && ack.ballot >= self.term.ballot
    }

    /// Records a standby's ack, which says what the standby has synced.
    pub(super) fn record_ack(&mut self, ack: Ack) {
        self.remember_divergence(&ack);
        self.voters.handle_ack(ack, self.checkpoint.next, self.checkpoint.last_record, Instant::now());
    }

    /// Adds the divergence that an ack reports, if any, to the checkpoint. A divergence means that two
    /// replicas have acknowledged different events. It stops all commits until an operator resolves it.
    fn remember_divergence(&mut self, ack: &Ack) {
        // A standby of an earlier release reports only the sequence at which it differs from this leader.
        let legacy_divergence = ack.diverges_at.map(|from| {
            let nodes = [ack.node.clone(), self.node.own_name().to_owned()];
            Divergence { nodes, from, ballot: ack.ballot }
        });
        let divergence = if ack.divergence.is_some() { &ack.divergence } else { &legacy_divergence };
        let has_changed = self.checkpoint.remember_divergence(divergence.as_ref());
        if has_changed {
            self.must_store_checkpoint = true;
        }
    }

    /// Commits the events and the notes that are ready. Starts serving once all events from earlier leaders
    /// are committed. Nothing is committed while the replicas have diverged.
    pub(super) async fn commit(&mut self) -> Result<(), Error> {
        if self.must_store_checkpoint {
            self.store_checkpoint().await?;
        }
        if self.checkpoint.divergence.is_some() {
            return Ok(());
        }
        if !self.is_term_established() {
            // This leader commits nothing until its term is established. Under `quorum`, a majority must
            // first accept the term, so that no earlier leader can commit any more.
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

    /// Whether this term is marked as established. On the term's own leader, "ranked" means just that.
    fn is_term_established(&self) -> bool {
        self.checkpoint.is_ranked_by_last_term()
    }

    /// Whether enough replicas have accepted this term. Only `quorum` needs any: a majority of the voters.
    fn is_term_accepted(&self) -> bool {
        !self.node.is_quorum() || self.voters.is_established(&self.term.voters)
    }

    /// Marks this term as established, because enough replicas have accepted it. Stores that in the
    /// checkpoint, and announces it to the standbys.
    async fn establish_term(&mut self) -> Result<(), Error> {
        tracing::debug!(pipeline = self.node.name, epoch = self.term.ballot.epoch, "the term is established");
        // This call is the mark: `is_term_established` checks that the replica's rank in elections is that of
        // this term. The checkpoint has no separate flag.
        self.checkpoint.rank_by_last_term();
        self.store_checkpoint().await?;
        self.beat().await;
        Ok(())
    }

    /// Whether this leader has yet to serve, isn't stepping down, and has committed all events from earlier
    /// leaders.
    fn may_begin_serving(&self) -> bool {
        let events_end_at_election = self.term.basis.end;
        !self.has_begun_serving
            && !self.is_stepping_down()
            && self.stream.committed() >= events_end_at_election
    }

    /// Makes the stream accept events, tells the host that it leads, and announces that in the status and in
    /// a heartbeat.
    async fn begin_serving(&mut self) {
        assert!(self.is_term_established() && self.checkpoint.is_leader(), "only an established term serves");
        self.has_begun_serving = true;
        self.stream.lead();
        self.node.host.lead();
        self.publish_status();
        // If an operator has asked to resolve a divergence in this replica's favour, that request is done.
        self.node.end_resolve_request();
        self.beat().await;
    }

    /// Commits the events that are in the log and, under `quorum`, on a majority of the voters.
    fn commit_events(&mut self) -> Result<(), Error> {
        let logged_end = self.checkpoint.next;
        let committed_end = if self.node.is_quorum() {
            let Some(end_on_majority) = self.voters.synced(&self.term.voters, logged_end) else {
                // No majority has caught up with this term yet.
                return Ok(());
            };
            // A commit is never taken back, even if the voters report less.
            end_on_majority.max(self.stream.committed())
        } else {
            logged_end
        };
        // Under `quorum`, this line is reached only if a majority has caught up with this term. Later log
        // records carry `has_majority`, so that an election knows that their events may have been
        // acknowledged.
        self.has_majority = true;
        // This advances the stream's committed sequence.
        self.source.confirm(committed_end)?;
        Ok(())
    }

    /// Confirms the notes (small saved values) that have reached the log, which wakes the callers that saved
    /// them. Under `quorum`, a majority of the voters must have the notes first, so that no later leader
    /// lacks them.
    fn commit_notes(&mut self) {
        let Some(LoggedNotes { count, record }) = self.uncommitted_notes else { return };
        // A replica that has the log record with the number `record` has the notes too.
        let is_replicated = !self.node.is_quorum() || self.majority_has_record(record);
        if is_replicated {
            self.notes.confirm(count);
            self.uncommitted_notes = None;
        } else if self.needs_stored_checkpoint_to_count() && self.stored_checkpoint_record < record {
            // The leader itself counts towards the majority only once its checkpoint on disk covers `record`.
            self.begin_storing_checkpoint();
        }
    }

    /// Whether a majority of the voters has the record with the number `record`, which is already in the log.
    fn majority_has_record(&self, record: u64) -> bool {
        // The leader is a voter too, and it wrote `record`. But if it needs a stored checkpoint, it counts as
        // having only the records that this checkpoint covers.
        let own_last_record =
            if self.needs_stored_checkpoint_to_count() { self.stored_checkpoint_record } else { record };
        self.voters.is_record_on_majority(&self.term.voters, own_last_record, record)
    }

    /// Whether the leader must store its checkpoint before it counts towards a log record's majority.
    fn needs_stored_checkpoint_to_count(&self) -> bool {
        // With three or more voters it must: after a crash, an election sees only the stored checkpoint.
        self.term.voters.len() >= MIN_QUORUM_VOTERS
    }

    /// Makes the stream refuse events for as long as too many voters have full disks. The consumers' acks are
    /// still replicated meanwhile, so that retention can make room.
    ///
    /// A disk is full if it has only its [reserve](crate::nats::room) left. Events are refused only under
    /// `quorum`, with at least three voters.
    pub(super) fn refuse_events_if_disks_are_full(&mut self) {
        let voters = &self.term.voters;
        let is_leader_full = self.node.room.uses_reserve;
        let needs_majority = self.node.is_quorum() && voters.len() >= MIN_QUORUM_VOTERS;
        let full_voters = if needs_majority {
            let timeout = self.isolation_timeout();
            self.voters.full_voters_needed_for_majority(voters, is_leader_full, timeout, Instant::now())
        } else {
            Vec::new()
        };
        if full_voters != self.full_voters {
            self.full_voters = full_voters;
            // With no full voters, the reason is `None`, which ends the refusal.
            self.source.refuse_events(self.refusal_reason());
        }
    }

    /// Returns the reason for refusing events, if full disks make the leader refuse them.
    fn refusal_reason(&self) -> Option<String> {
        if self.full_voters.is_empty() {
            return None;
        }
        Some(format!(
            "the disk is full on {}, so no events are accepted; let lagging groups and stages catch up, \
             lower the retention, or free some space",
            self.full_voters.join(", ")
        ))
    }

    /// Whether JetStream has been unresponsive for so long that another node may have taken over.
    pub(super) fn is_isolated(&self) -> bool {
        self.jetstream_responded_at.elapsed() > self.isolation_timeout()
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
    pub(super) fn hand_over_if_unfit(&mut self) {
        // Call this before the early return, because it also updates `last_ready_at`.
        let unreadiness = self.lasting_unreadiness();
        if self.is_stepping_down() {
            return;
        }
        let reason = self.stream.unavailable().or_else(|| self.node.host.problem()).or(unreadiness);
        let Some(reason) = reason else { return };
        let Some(successor) = self.voters.successor(self.node.lease(), Instant::now()) else { return };
        self.node.host.log(&format!("this server hands over to `{successor}`: {reason}"));
        self.withdraw_as_candidate();
        self.begin_handover_to(successor);
    }

    /// Keeps this node from leading again for a while.
    fn withdraw_as_candidate(&mut self) {
        self.node.set_unfit();
        // Replicas with full disks must not keep handing over to each other. So set `uses_reserve`, which
        // marks the disk as full, and keeps this node unready until it has room.
        if self.stream.unavailable().is_some() {
            self.node.room.uses_reserve = true;
        }
        // The stream may be unavailable for another reason. If the disk has room, this clears the flag again.
        self.node.stop_using_reserve_if_room();
    }

    /// Returns why this node isn't ready, once that has lasted for a while. If the node is ready, this
    /// records the current time in `last_ready_at`.
    fn lasting_unreadiness(&mut self) -> Option<String> {
        let Some(reason) = self.node.readiness().reason() else {
            self.last_ready_at = Instant::now();
            return None;
        };
        // Wait a little before handing over. The application may be about to fail on the standbys for the
        // same reason, and they need time to report that.
        let has_waited = self.last_ready_at.elapsed() >= self.node.lease() * 2 / 3;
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
        // Refresh `log_end_sample` now and then. A replica may become a voter only once it has all events
        // below `log_end_sample.next`.
        if now - self.log_end_sample.at >= self.node.lease() / 5 {
            self.log_end_sample = Sample { at: now, next: self.checkpoint.next };
        }
    }

    /// Plans to add or remove a voter, if that is due and allowed now. The leader's loop makes that change
    /// once no record is in flight.
    fn plan_voter_change(&mut self, now: Instant) {
        self.forget_stored_voter_change();
        if self.awaits_last_voter_change() || self.is_stepping_down() || self.must_read_log_back {
            return;
        }
        // `recent_end` is where the log's events ended a moment ago. A new voter must have got that far.
        let recent_end = self.log_end_sample.next;
        let due_change = self.voters.change(&self.term.voters, recent_end, self.node.lease(), now);
        self.planned_voters = due_change.filter(|voters| self.may_change_voters_to(voters));
    }

    /// Allows the next change of the voters, once a majority has stored the record with the last change.
    fn forget_stored_voter_change(&mut self) {
        if let Some(record) = self.pending_voters_record
            && self.voters.is_record_on_majority(&self.term.voters, self.stored_checkpoint_record, record)
        {
            self.pending_voters_record = None;
        }
    }

    /// Whether the next voter change must wait until a majority has stored the last one.
    fn awaits_last_voter_change(&self) -> bool {
        let is_last_change_unstored = self.pending_voters_record.is_some();
        // With exactly two voters, don't wait. A majority of two is both, so if the other voter has failed,
        // the wait would never end, and that voter could never be removed.
        is_last_change_unstored && self.term.voters.len() != 2
    }

    /// Whether the leader may replace the current voters with `new_voters`. Normally its term must be
    /// established first: a majority must have accepted the term.
    fn may_change_voters_to(&self, new_voters: &Roster) -> bool {
        // With two voters, the other voter may fail before it accepts the term. The term is then never
        // established. This node may still become the only voter, because it could have won the election
        // alone. An election that rebuilds the log needs every vote, so `is_rebuild` rules this out.
        let may_continue_alone = new_voters.len() == 1 && !self.term.is_rebuild;
        self.is_term_established() || may_continue_alone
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
                is_established: self.is_term_established(),
                is_serving: self.is_serving,
                committed: self.stream.committed(),
            };
            let beat = Beat {
                epoch: self.checkpoint.epoch(),
                last_record: record.number,
                next: self.checkpoint.next,
            };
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
        self.is_serving = self.has_begun_serving && obstacle.is_none() && !self.has_handed_over;
        let serious_warning = self.update_warnings();
        let problem = obstacle.or_else(|| self.last_error.clone()).or(serious_warning);
        self.publish_role(problem);
    }

    /// Updates the node's warnings. Returns the most serious one, if it should be the status's `problem`.
    fn update_warnings(&mut self) -> Option<String> {
        // A saved state may be too large to replicate.
        let large_state = self.backlog.problem().map(|problem| problem.to_string());
        // Some voters may be lagging. That is only a warning, and never the `problem`.
        let lapse = self.lapse_warning();
        let full_disks = self.refusal_reason();
        self.node.warnings = [full_disks.clone(), large_state.clone(), lapse].into_iter().flatten().collect();
        full_disks.or(large_state)
    }

    /// Publishes this replica's status, which includes `problem`, and updates its response to election polls.
    /// The status names this node as the leader only while it serves.
    fn publish_role(&mut self, problem: Option<String>) {
        let leader = if self.is_serving { self.checkpoint.leader.as_ref() } else { None };
        // Under `quorum`, an event counts as replicated once it is committed. Otherwise it counts once it is
        // in the log, whose events end at `checkpoint.next`.
        let replicated_end =
            if self.node.is_quorum() { self.stream.committed() } else { self.checkpoint.next };
        // "Attached" means that the log continues this replica's events, which is always so on the leader.
        let is_attached = true;
        let events_end = self.source.limit();
        self.node.publish_standing(self.checkpoint, events_end, is_attached);
        self.node.publish_status(self.is_serving, |status| {
            status.role = if leader.is_some() { Role::Leader } else { Role::Standby };
            status.leader = leader.map(|leader| leader.node.clone());
            status.url = leader.map(|leader| leader.url.clone());
            status.epoch = self.checkpoint.epoch();
            status.next = replicated_end;
            status.lag = 0;
            status.problem = problem;
        });
    }
}
