//! A standby copies the log into its local stream, and reports to the leader what it has synced to disk.
//!
//! The *log* is a stream in JetStream, whose numbered *records* the leader writes. The leader *announces* its
//! last record in heartbeats (*beats*), and the standby answers with *acks*. A standby is *detached* if the
//! log doesn't continue its records. It must then *join*, which is to catch up directly from the leader. The
//! *host* is the application that uses the stream.
//!
//! A *term* begins when a leader is elected. It has a random id, and a *ballot* by which terms are ordered.
//! It is *established* once a majority has accepted it. An *epoch* is a run of records within a term. A
//! replica's *rank* in elections is the ballot of the last established term that it has caught up with.
//!
//! `self.copy` writes to the local stream. Its *checkpoint* has the term, the rank, and how far the replica
//! is: the number of its `last_record`, and `next`, the sequence after its last event.
//!
//! An ack is a promise, so the events and the checkpoint's [`Promises`] are on the disk before it is sent.
//!
//! | module | purpose |
//! |---|---|
//! | `read` | gets records from the log, or catches up from the leader |
//! | `takeover` | becomes the leader |

mod read;
mod takeover;

use std::time::Duration;

use async_nats::Subscriber;
use disruptor_engine::replica::Source;
use disruptor_engine::{Sequence, Stream};
use futures_util::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::connection::presence::ExitWatch;
use super::copy::StreamCopy;
use super::log::Log;
use super::node::{Next, Node};
use super::recent::Recent;
use super::rpc::{Ack, Ask, Beat, Heartbeat, RETRY_DELAY, TermBeat};
use super::stamp::Mark;
use crate::Error;
use crate::replication::checkpoint::NatsCheckpoint;
use crate::replication::checkpoint::term::{Ballot, Divergence, Term, majority};
use read::MAX_CONCURRENT_READS;
use takeover::Takeover;

/// How often the checkpoint is stored.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// A standby whose messages are later than this, and than the lease, doesn't know its lag.
const MAX_MESSAGE_DELAY: Duration = Duration::from_secs(1);

const LATE_MESSAGES: &str = "messages from NATS arrive late, so this replica may be further behind than its \
                             lag says; check this server's link to NATS";

/// A standby's state.
struct Standby<'a> {
    node: &'a mut Node,
    log: &'a Log,
    copy: StreamCopy<'a>,
    takeover: Takeover,
    /// Watches the process of the node that the log names as the leader.
    leader_exit: Option<ExitWatch>,
    /// Records received directly from the leader. The standby subscribes only while it is caught up, because
    /// on a slow link these records would delay the older records that it needs.
    record_cache: Option<Recent>,
    /// Whether to ask JetStream for the log's last record. This is needed when there may be records that no
    /// heartbeat has announced.
    must_check_log: bool,
    /// Whether the log doesn't continue this replica's history. If so, the replica can only catch up directly
    /// from a leader.
    is_detached: bool,
    /// Whether a detached replica may catch up from the leader now. It must wait after a failed attempt or a
    /// divergence.
    may_catch_up: bool,
    catch_up_failed_at: Option<Instant>,
    /// Whether the replica has caught up from the leader since it last checked the log.
    has_just_caught_up: bool,
    /// Whether the checkpoint's voters come from the log's end or from the leader's snapshot. The stored ones
    /// and those of earlier records may be outdated.
    knows_current_voters: bool,
    diverged: Option<Diverged>,
    /// How many records to request at once. After an error, this restarts at one, because the link may be
    /// slow. It grows by one with each round.
    concurrent_reads: usize,
    /// The last record that is known to be written, with its checksum if a leader has announced it.
    announced_record: Mark,
    /// The last heartbeat from a leader that this replica may follow.
    last_beat: Option<Heard>,
    /// The sequence after the last event that the leader has announced.
    announced_events_end: Sequence,
    /// Whether a heartbeat has arrived since the last ack, and that ack's time and content.
    has_unacked_beat: bool,
    acked_at: Instant,
    last_ack: Ack,
    problem: Option<String>,
    opened_at: Instant,
    /// When the checkpoint was stored, and what it promised.
    stored_at: Instant,
    stored_promises: Promises,
    /// Whether records have arrived since the checkpoint was stored.
    has_unstored_changes: bool,
    /// Whether the checkpoint must be stored before the next ack. An election compares checkpoints, so they
    /// must cover every note that the replica has confirmed.
    must_store_before_ack: bool,
}

/// The fields of the checkpoint that must be synced to disk before they are reported to the leader.
#[derive(PartialEq, Eq)]
struct Promises {
    epoch: u64,
    term: u64,
    rank: Ballot,
}

/// Returns the fields of the checkpoint that must be on the disk before an ack reports them to the leader.
fn promises(checkpoint: &NatsCheckpoint) -> Promises {
    Promises { epoch: checkpoint.epoch(), term: checkpoint.term_id(), rank: checkpoint.rank() }
}

/// A term whose acknowledged events differ from this replica's.
#[derive(Clone, Copy)]
struct Diverged {
    term: u64,
    /// The first sequence that differs.
    from: Sequence,
}

/// The arrival of a heartbeat.
#[derive(Clone, Copy)]
struct Heard {
    at: Instant,
    term_beat: Option<TermBeat>,
}

/// What a standby does after an attempt to read.
enum AfterRead {
    /// It reports its progress.
    Report,
    /// It reads again, because NATS has failed.
    Retry,
    /// It stops following the log, and the node does this next.
    End(Next),
}

/// Waits until the leader's `has_exited` changes. Never returns if no leader is watched.
async fn exit_changed(watch: &mut Option<ExitWatch>) {
    match watch {
        Some(watch) => watch.changed().await,
        None => std::future::pending().await,
    }
}

impl Node {
    /// Runs this node as a standby, until it must lead, stop, or reopen its stream, for example to truncate
    /// it. The result says which.
    pub(super) async fn follow(
        &mut self,
        log: &Log,
        stream: &Stream,
        source: &mut Source,
        checkpoint: &mut NatsCheckpoint,
    ) -> Result<Next, Error> {
        let now = Instant::now();
        let copy = StreamCopy::new(stream, source, checkpoint, self.is_quorum())?;
        let mut standby = Standby {
            takeover: Takeover::new(copy.checkpoint, self.own_name()),
            leader_exit: None,
            node: self,
            log,
            record_cache: None,
            must_check_log: true,
            is_detached: copy.checkpoint.needs_snapshot,
            may_catch_up: true,
            catch_up_failed_at: None,
            has_just_caught_up: false,
            knows_current_voters: false,
            diverged: None,
            concurrent_reads: MAX_CONCURRENT_READS,
            announced_record: Mark::default(),
            last_beat: None,
            announced_events_end: 0,
            has_unacked_beat: false,
            acked_at: now,
            last_ack: Ack::default(),
            problem: None,
            opened_at: now,
            stored_at: now,
            stored_promises: promises(copy.checkpoint),
            has_unstored_changes: false,
            must_store_before_ack: false,
            copy,
        };
        let result = standby.run().await;
        // Store the checkpoint even if `run` has failed. If both fail, return the error of `run`.
        let stored = standby.store();
        // When stopping, ignore a failure to store the checkpoint. Otherwise a full disk would prevent the
        // node from stopping.
        match result? {
            Next::Stop => Ok(Next::Stop),
            next => stored.map(|()| next),
        }
    }
}

impl Standby<'_> {
    /// Reads the log and acknowledges it, until this node must lead, stop or reopen its stream. The result
    /// says which.
    async fn run(&mut self) -> Result<Next, Error> {
        let mut beats = self.node.rpc.subscribe_beats().await?;
        let events_end = self.copy.replica.next_sequence();
        let is_attached = !self.is_detached;
        self.node.publish_standing(self.copy.checkpoint, events_end, is_attached);
        loop {
            self.handle_beats(&mut beats).await;
            if self.has_more_to_read() {
                match self.attempt_read().await? {
                    AfterRead::Report => {}
                    AfterRead::Retry => continue,
                    AfterRead::End(next) => return Ok(next),
                }
            }
            self.watch_leader();
            self.sync_and_report().await?;
            if self.may_leave() {
                return Ok(Next::Stop);
            }
            self.fail_if_host_stays_unfit()?;
            if self.decide_to_reopen() {
                return Ok(Next::Open);
            }
            if let Some(next) = self.handle_next_input(&mut beats).await? {
                return Ok(next);
            }
        }
    }

    /// Reads the next records or takes a step of catching up, and handles the errors that a standby survives.
    async fn attempt_read(&mut self) -> Result<AfterRead, Error> {
        // Publish the status before the read too, so that a slow disk shows as lag. Right after a read, the
        // replica may have every event that the last heartbeat announced. The lag is then 0 on any disk.
        self.publish_status();
        match self.read_next().await {
            Ok(None) => Ok(AfterRead::Report),
            Ok(Some(next)) => Ok(AfterRead::End(next)),
            Err(Error::Log) => {
                // The log doesn't continue this replica's records, so the replica must catch up from the
                // leader.
                self.detach();
                Ok(AfterRead::Report)
            }
            Err(error @ Error::Nats { .. }) => {
                let must_stop = self.pause(&error).await;
                Ok(if must_stop { AfterRead::End(Next::Stop) } else { AfterRead::Retry })
            }
            Err(error) => Err(error),
        }
    }

    /// Decides whether to reopen the stream: to repair damage, or because a full disk has room again.
    fn decide_to_reopen(&mut self) -> bool {
        // Reopen only once this replica has caught up with a leader that accepts events.
        let has_caught_up =
            !self.has_more_to_read() && self.beat_of_accepted_term().is_some_and(|beat| beat.is_serving);
        if !has_caught_up {
            return false;
        }
        // A stream that was opened on a full disk may write into the reserve, the space that normally stays
        // free. Only reopening the stream takes that permission away.
        let has_room_again = self.node.stop_using_reserve_if_room();
        has_room_again || self.node.healing.is_due_on_standby()
    }

    /// Waits for a command, a heartbeat or the time to take over, and handles it. Returns `Next::Lead` if
    /// this node has won an election, `Next::Stop` if it must stop, and `None` if it remains a standby.
    async fn handle_next_input(&mut self, beats: &mut Subscriber) -> Result<Option<Next>, Error> {
        let election_at = self.next_election_at();
        // Return by this time even if nothing happens, so that `run` repeats its checks and reports.
        let next_check = Instant::now() + self.node.lease() / 5;
        tokio::select! {
            // The order of the branches matters:
            // - Commands come before heartbeats, because a busy leader's heartbeats would starve them.
            // - Heartbeats come before `election_at`, so that reading one late doesn't trigger an election.
            biased;
            command = self.node.commands.recv() => {
                let must_stop = self.node.handle_command(command);
                if must_stop {
                    return Ok(Some(Next::Stop));
                }
                self.ask_for_handover_if_wanted().await;
            }
            beat = beats.next() => match beat {
                Some(beat) => self.handle_beat(&beat).await,
                None => *beats = self.node.rpc.subscribe_beats().await?,
            },
            // The leader's process may have exited before announcing its last records, so check the log.
            () = exit_changed(&mut self.leader_exit) => self.must_check_log = true,
            // Don't wait while there is something to read.
            () = std::future::ready(()), if self.has_more_to_read() => {}
            () = tokio::time::sleep_until(election_at) => return self.attempt_takeover().await,
            () = tokio::time::sleep_until(next_check) => {}
        }
        Ok(None)
    }

    /// Tries to become the leader, and pauses if NATS or the log fails. Returns `Next::Lead` if this node has
    /// won, `Next::Stop` if it must stop, and `None` if it remains a standby.
    async fn attempt_takeover(&mut self) -> Result<Option<Next>, Error> {
        match self.take_over().await {
            Ok(has_won) => Ok(has_won.then_some(Next::Lead)),
            Err(error @ (Error::Nats { .. } | Error::Log)) => {
                let must_stop = self.pause(&error).await;
                Ok(must_stop.then_some(Next::Stop))
            }
            Err(error) => Err(error),
        }
    }

    /// Watches the current leader's process, for a fast failover when it exits.
    fn watch_leader(&mut self) {
        // With `async` consistency, a failover after a false alarm would lose acknowledged events, so the
        // standby waits for the lease to expire. But a leader that is reopening its replica has written all
        // its events to the log.
        let is_false_alarm_harmless = self.copy.is_quorum || self.leader_returns_by().is_some();
        let node_to_watch = match &self.copy.checkpoint.leader {
            Some(leader) if is_false_alarm_harmless && leader.node != self.node.own_name() => {
                Some(leader.node.as_str())
            }
            _ => None,
        };
        let watched_node = self.leader_exit.as_ref().map(|watch| watch.node.as_str());
        if watched_node != node_to_watch {
            self.leader_exit = node_to_watch.map(|node| self.node.cluster.presence.watch(node));
        }
    }

    /// Returns the leader's name if its process has exited.
    fn exited_leader(&self) -> Option<&str> {
        self.leader_exit.as_ref().filter(|watch| watch.has_exited()).map(|watch| watch.node.as_str())
    }

    /// Whether this node was told to leave the cluster, and may stop now.
    fn may_leave(&self) -> bool {
        let Some(deadline) = self.node.leave_deadline else { return false };
        // A voter waits for the leader to remove it from the voters, but only until `deadline`.
        !self.may_be_needed_as_voter() || Instant::now() >= deadline
    }

    /// Whether this node is one of several voters, or might be one without knowing it.
    fn may_be_needed_as_voter(&self) -> bool {
        let voters = self.copy.checkpoint.voters();
        let is_one_of_several = voters.len() > 1 && voters.has_name(self.node.own_name());
        // An outdated `voters` can lack this node, for example if the node became a voter before its disk was
        // emptied.
        is_one_of_several || !self.knows_current_voters
    }

    /// Fails if the host, the application that uses the stream, still reports a problem two leases after the
    /// stream was opened. The failure makes the node reopen the stream, and give it to the host again.
    fn fail_if_host_stays_unfit(&self) -> Result<(), Error> {
        if self.node.leave_deadline.is_some() {
            return Ok(());
        }
        match self.node.host.problem() {
            Some(reason) if self.opened_at.elapsed() >= self.node.lease() * 2 => Err(Error::Unfit { reason }),
            _ => Ok(()),
        }
    }

    /// Handles all pending heartbeats at once, so that they don't pile up while this replica is reading the
    /// log.
    async fn handle_beats(&mut self, beats: &mut Subscriber) {
        // Without `unconstrained`, tokio would hand out only 128 heartbeats at a time. With a slow disk, more
        // than that arrive during one read, and the lag would be measured against ever older heartbeats.
        while let Some(Some(beat)) = tokio::task::unconstrained(beats.next()).now_or_never() {
            self.handle_beat(&beat).await;
        }
    }

    /// Handles a heartbeat. If its leader is one that this replica may follow, this notes how far the log has
    /// got, restarts the election timeout, and repeats a pending request for a handover.
    async fn handle_beat(&mut self, message: &async_nats::Message) {
        let Some(Heartbeat { beat, term, divergence }) = self.node.rpc.read_beat(message) else { return };
        self.note_divergence(divergence.as_ref());
        // Acknowledge every heartbeat, even one from a former leader. The ack tells that node that a later
        // term has begun.
        self.has_unacked_beat = true;
        if !self.may_follow(beat, term) {
            return;
        }
        self.allow_catch_up(term);
        if self.restarts_election_timeout(term) {
            self.takeover.restart_timeout();
        }
        self.record_beat(beat, term);
        self.ask_for_handover_if_wanted().await;
    }

    /// Records in the checkpoint that two replicas have acknowledged different events, if that is news.
    fn note_divergence(&mut self, divergence: Option<&Divergence>) {
        let has_checkpoint_changed = self.copy.checkpoint.remember_divergence(divergence);
        self.must_store_before_ack |= has_checkpoint_changed;
    }

    /// Whether a heartbeat comes from the term that this replica has accepted, or from a later one.
    fn may_follow(&self, beat: Beat, term_beat: Option<TermBeat>) -> bool {
        let checkpoint = &self.copy.checkpoint;
        // Earlier versions send no term, so only the epochs can be compared.
        let Some(term_beat) = term_beat else { return beat.epoch >= checkpoint.epoch() };
        let is_accepted_term = term_beat.term == checkpoint.term_id();
        let is_later_term = term_beat.ballot > checkpoint.accepted_ballot();
        is_accepted_term || is_later_term
    }

    /// Sets `may_catch_up` after a heartbeat, if an attempt to catch up from its sender could succeed.
    fn allow_catch_up(&mut self, term_beat: Option<TermBeat>) {
        // Earlier versions send no term, which counts as term 0.
        let leaders_term = term_beat.map_or(0, |beat| beat.term);
        // `diverged` names a term whose leader has acknowledged other events than this replica has.
        let differs_from_leader = self.diverged.is_some_and(|diverged| diverged.term == leaders_term);
        if differs_from_leader {
            return;
        }
        // A divergence that was found in another term doesn't apply to this leader.
        self.diverged = None;
        let has_just_failed = self.catch_up_failed_at.is_some_and(|time| time.elapsed() < RETRY_DELAY);
        if !has_just_failed {
            self.may_catch_up = true;
        }
    }

    /// Whether a heartbeat of this term restarts the election timeout.
    fn restarts_election_timeout(&self, term: Option<TermBeat>) -> bool {
        // Earlier versions send no term.
        let Some(beat) = term else { return true };
        if !self.is_detached {
            return true;
        }
        // This replica is detached: it can't follow the log. It may have to reject the sender's term, and
        // stand for election itself. So the heartbeat delays that election only in these two cases.
        let is_accepted_by_majority = beat.is_established;
        let is_accepted_by_this_replica = beat.term == self.copy.checkpoint.term_id();
        is_accepted_by_majority || is_accepted_by_this_replica
    }

    /// Records that the leader was heard, and how far its log has got.
    fn record_beat(&mut self, beat: Beat, term: Option<TermBeat>) {
        // A later record may be known already, for example from asking JetStream directly.
        if beat.last_record >= self.announced_record.number {
            let checksum = term.and_then(|term| term.checksum);
            self.announced_record = Mark { number: beat.last_record, checksum };
        }
        self.last_beat = Some(Heard { at: Instant::now(), term_beat: term });
        self.announced_events_end = beat.next;
        if self.is_detached {
            return;
        }
        // A leader of a later epoch normally has at least as many records as this replica. If it has fewer,
        // the log in JetStream may have been lost, and rebuilt from the leader's replica.
        let checkpoint = &self.copy.checkpoint;
        let log_seems_rebuilt = beat.epoch > checkpoint.epoch() && beat.last_record < checkpoint.last_record;
        self.must_check_log |= log_seems_rebuilt;
        self.problem = None;
    }

    /// Whether a check of the log, a step of catching up, or a read of records is due.
    fn has_more_to_read(&self) -> bool {
        if self.must_check_log {
            return true;
        }
        if self.is_detached {
            // A detached replica can't read the log. It can only catch up from the leader.
            return self.may_catch_up;
        }
        self.announced_record.number > self.copy.checkpoint.last_record
    }

    /// Stops reading the log, because it doesn't continue this replica's history.
    fn detach(&mut self) {
        tracing::debug!(pipeline = self.node.name, "the log doesn't continue this replica's history");
        self.is_detached = true;
        self.knows_current_voters = false;
        self.must_check_log = false;
        // Dropping the cache ends its subscription to the leader's new records.
        self.record_cache = None;
        // Catch up from the leader, unless its acknowledged events are known to differ from this replica's.
        self.may_catch_up = self.diverged.is_none();
        // Forget any election that this node has won according to that log.
        self.takeover.has_won = false;
    }

    /// Returns the term's fields from the last heartbeat, or `None` unless that heartbeat belongs to the term
    /// that this replica has accepted.
    fn beat_of_accepted_term(&self) -> Option<TermBeat> {
        self.last_beat?.term_beat.filter(|beat| beat.term == self.copy.checkpoint.term_id())
    }

    /// Waits for the disk, and then reports this replica's progress to the leader, readers and operators.
    async fn sync_and_report(&mut self) -> Result<(), Error> {
        self.prepare_ack()?;
        self.report_progress().await?;
        // `prepare_ack` stores the checkpoint only if the ack depends on it. Other changes are stored here,
        // after the ack, and at most once in each interval.
        let is_checkpoint_due = self.has_unstored_changes && self.stored_at.elapsed() >= CHECKPOINT_INTERVAL;
        if is_checkpoint_due {
            self.store()?;
        }
        Ok(())
    }

    /// Syncs to disk everything that the next ack reports to the leader.
    fn prepare_ack(&mut self) -> Result<(), Error> {
        self.copy.sync()?;
        if self.has_caught_up_with_term() {
            // Elections rank a replica by the last term that it has caught up with.
            self.copy.checkpoint.rank_by_last_term();
        }
        // `promises` returns the checkpoint's fields that must be on disk before an ack reports them.
        let have_promises_changed = promises(self.copy.checkpoint) != self.stored_promises;
        if self.must_store_before_ack || have_promises_changed {
            self.store()?;
        }
        Ok(())
    }

    /// Whether this replica has caught up with the last term that it has accepted.
    fn has_caught_up_with_term(&self) -> bool {
        let checkpoint = &self.copy.checkpoint;
        let majority_has_accepted = self.beat_of_accepted_term().is_some_and(|beat| beat.is_established);
        // `basis.end` is the sequence after the events that the term's leader had when it was elected.
        let has_events = checkpoint.term.as_ref().is_some_and(|term| checkpoint.next >= term.basis.end);
        majority_has_accepted && !self.is_detached && has_events
    }

    /// Reports how far this replica is to everyone who depends on that.
    async fn report_progress(&mut self) -> Result<(), Error> {
        let is_attached = !self.is_detached;
        let events_end = self.copy.replica.next_sequence();
        // `standing` is what this replica tells the others in an election.
        let standing = self.node.publish_standing(self.copy.checkpoint, events_end, is_attached);
        self.release_to_readers()?;
        let is_at_end_of_log = is_attached && !self.has_more_to_read();
        if is_at_end_of_log && self.copy.checkpoint.leader.is_some() {
            // The replica has applied every record that the leader has announced. So its voters are current,
            // and it is restored: it has the notes and saved states that belong to its events.
            self.knows_current_voters = true;
            self.node.tell_host_restored();
        }
        self.acknowledge(standing.can_lead).await;
        self.publish_status();
        Ok(())
    }

    /// Sends the leader an ack with this replica's progress, if the ack has changed or is due again.
    async fn acknowledge(&mut self, can_lead: bool) {
        let checkpoint = &self.copy.checkpoint;
        // Report `next` only if this replica still follows the log, and has every event that the leader had
        // when elected. `is_ranked_by_last_term` implies the latter.
        let has_caught_up = checkpoint.is_ranked_by_last_term() && !self.is_detached;
        let ack = Ack {
            node: self.node.own_name().to_owned(),
            ballot: checkpoint.accepted_ballot(),
            term: checkpoint.term_id(),
            last_record: checkpoint.last_record,
            next: has_caught_up.then_some(checkpoint.next),
            can_lead,
            is_leaving: self.node.leave_deadline.is_some(),
            diverges_at: self.diverged.map(|diverged| diverged.from),
            instance: Some(checkpoint.instance),
            is_incomplete: !self.node.host.is_complete(),
            divergence: checkpoint.divergence.clone(),
            uses_reserve: self.node.room.uses_reserve,
        };
        // Repeat an unchanged ack only after a heartbeat, and at most ten times per lease.
        let is_repeat_due = self.has_unacked_beat && self.acked_at.elapsed() >= self.node.lease() / 10;
        if ack != self.last_ack || is_repeat_due {
            self.node.rpc.ack(&ack).await;
            self.acked_at = Instant::now();
            self.last_ack = ack;
            self.has_unacked_beat = false;
        }
    }

    /// Lets readers see more of this replica's events. Does nothing while the log doesn't continue this
    /// replica's history.
    fn release_to_readers(&mut self) -> Result<(), Error> {
        if self.is_detached {
            return Ok(());
        }
        // `readable_end` can move back, for example when a new term begins. The `max` keeps the acknowledged
        // events visible.
        let acknowledged_end = self.copy.acknowledged_end();
        let end = self.readable_end().max(acknowledged_end);
        Ok(self.copy.source.confirm(end)?)
    }

    /// Returns the sequence after the events that readers may see. Under `quorum`, those are the events that
    /// are known to be committed, which no failover can lose. Otherwise they are all events that were read
    /// from the log.
    fn readable_end(&self) -> Sequence {
        let checkpoint = &self.copy.checkpoint;
        if !self.copy.is_quorum {
            return checkpoint.next;
        }
        // Leaders of earlier versions have no term, and announce no commits.
        let Some(term) = &checkpoint.term else { return checkpoint.next };
        if self.forms_majority_with_leader(term) {
            // The leader and this replica both have these events, and are a majority. So the events are
            // committed, even if the leader hasn't announced that.
            return checkpoint.next;
        }
        let announced = self.beat_of_accepted_term().map_or(0, |beat| beat.committed);
        announced.min(checkpoint.next)
    }

    /// Whether this replica and the leader alone are a majority of the voters of `term`.
    fn forms_majority_with_leader(&self, term: &Term) -> bool {
        let checkpoint = &self.copy.checkpoint;
        let Some(leader) = &checkpoint.leader else { return false };
        // A vote belongs to a node's name and its `instance`, the id of its directory. So a node whose disk
        // was emptied has no vote.
        let both_vote = term.voters.gives_vote_to(&leader.node, Some(leader.instance))
            && term.voters.gives_vote_to(self.node.own_name(), Some(checkpoint.instance));
        let two_suffice = majority(term.voters.len()) <= 2;
        // This replica counts only once a majority has accepted `term`, and the replica has caught up.
        let has_caught_up = checkpoint.is_ranked_by_last_term();
        let leader_is_another_node = !checkpoint.is_leader();
        both_vote && two_suffice && has_caught_up && leader_is_another_node
    }

    /// Asks the leader to hand over to this node, if a promotion was requested. The request is repeated with
    /// each heartbeat, because messages can be lost.
    async fn ask_for_handover_if_wanted(&mut self) {
        if !self.is_detached && self.node.wants_to_lead() {
            self.node.rpc.notify(&Ask::Handover { to: self.node.own_name().to_owned() }).await;
        }
    }

    /// Waits before retrying after a problem. The retry checks the log first, and begins with one record at a
    /// time, because the link may be slow. Returns whether the node should stop.
    async fn pause(&mut self, problem: &Error) -> bool {
        self.must_check_log = true;
        self.concurrent_reads = 1;
        self.record_cache = None;
        self.node.pause(problem).await
    }

    /// Syncs the events, and then stores the consumers' positions and the checkpoint.
    fn store(&mut self) -> Result<(), Error> {
        // Sync the events first. Otherwise, a crash could lose events that the stored checkpoint covers.
        self.copy.sync()?;
        self.copy.replica.store()?;
        self.copy.checkpoint.write(self.node.directory())?;
        self.stored_at = Instant::now();
        self.stored_promises = promises(self.copy.checkpoint);
        self.has_unstored_changes = false;
        self.must_store_before_ack = false;
        Ok(())
    }

    /// Returns the problem that the status shows. If there are several, the first one found here wins.
    fn describe_problem(&self) -> Option<String> {
        let checkpoint = &self.copy.checkpoint;
        if let Some(reason) = self.node.host.problem() {
            return Some(Error::Unfit { reason }.to_string());
        }
        if let Some(divergence) = &checkpoint.divergence {
            return Some(divergence.error(&self.node.name).to_string());
        }
        if let Some(problem) = &self.problem {
            return Some(problem.clone());
        }
        let term = checkpoint.term.as_ref()?;
        // If this node's disk was emptied, its replica has a new `instance`, but the vote still belongs to
        // the old one. Report that as a problem, so that a rolling restart waits until this replica votes.
        // Restarting the next node any sooner could leave no majority.
        if self.copy.is_quorum
            && term.voters.has_other_instance_for(self.node.own_name(), checkpoint.instance)
        {
            return Some("this new replica isn't a voter yet".to_owned());
        }
        None
    }

    /// Returns when the last heartbeat arrived, if it is recent and comes from a leader that serves. A leader
    /// serves if it accepts events.
    fn serving_leader_heard_at(&self) -> Option<Instant> {
        let Heard { at, term_beat } = self.last_beat?;
        let is_recent = at.elapsed() <= self.node.lease();
        let is_serving = match term_beat {
            Some(beat) => beat.is_serving && beat.term == self.copy.checkpoint.term_id(),
            // A leader of an earlier version sends no term, and counts as serving.
            None => true,
        };
        if is_recent && is_serving { Some(at) } else { None }
    }

    /// Publishes this standby's status: its leader, its lag, any problem, and whether it is available.
    fn publish_status(&mut self) {
        let events_end = self.events_end_for_status();
        let mut problem = self.describe_problem();
        // `heard_at` is `None` unless a leader that accepts events was heard within the last lease.
        let heard_at = self.serving_leader_heard_at();
        if let Some(at) = heard_at {
            // If NATS delivers late, even the newest heartbeat is old. Then `lag` below may be too small.
            if self.are_messages_late() && problem.is_none() {
                problem = Some(LATE_MESSAGES.to_owned());
            }
            self.node.status_publisher.details.send_modify(|it| it.leader_heard_at = Some(at.into_std()));
        }
        let checkpoint = &self.copy.checkpoint;
        let leader = if self.is_named_leader_outdated() { None } else { checkpoint.leader.as_ref() };
        let leader_runs = leader.is_some() && self.exited_leader().is_none();
        let is_available = problem.is_none() && heard_at.is_some() && leader_runs;
        let lag = (self.announced_events_end - checkpoint.next).max(0) as u64;
        self.node.publish_status(is_available, |status| {
            status.leader = leader.map(|leader| leader.node.clone());
            status.url = leader.map(|leader| leader.url.clone());
            status.epoch = checkpoint.epoch();
            status.next = events_end;
            status.lag = lag;
            status.problem = problem;
        });
    }

    /// Returns the sequence after the last event that was read from the log. With `quorum` consistency, only
    /// events that are known to be acknowledged count.
    fn events_end_for_status(&self) -> Sequence {
        let read_end = self.copy.checkpoint.next;
        if !self.copy.is_quorum {
            return read_end;
        }
        self.copy.acknowledged_end().min(read_end)
    }

    /// Whether messages from NATS take so long that this standby doesn't know its lag.
    fn are_messages_late(&self) -> bool {
        self.node.cluster.echo.delay() > MAX_MESSAGE_DELAY.max(self.node.lease())
    }

    /// Whether the node that the log names as the leader no longer leads.
    fn is_named_leader_outdated(&self) -> bool {
        // After a former leader restarts as a standby, the log still names it.
        let leader = self.copy.checkpoint.leader.as_ref();
        let names_this_standby = leader.is_some_and(|it| it.node == self.node.own_name());
        // The log also keeps naming a leader that is gone, until another one is elected.
        self.is_leader_gone() || names_this_standby
    }
}
