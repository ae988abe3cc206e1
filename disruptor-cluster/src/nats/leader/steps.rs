//! The leader's loop: what it may do next, and what it waits for.
//!
//! The leader writes *records* to the *log*, which is the stream's copy in JetStream. A record is *in flight*
//! until JetStream acknowledges it. It is *lost* if it was rejected or got no response, and the leader must
//! then read the log to see what was written. The *backlog* has the unsent updates of the consumers: their
//! positions, states and notes.
//!
//! A *term* is one node's time as the leader, and *ballots* order the terms. A term has one or more *epochs*:
//! a new one begins after a lost record, and when the voters change.

use async_nats::Subscriber;
use futures_util::StreamExt;
use tokio::time::Instant;

use super::events::OVERHEAD_BYTES;
use super::flights::first_response;
use super::storing::wait_for_store;
use super::{LOG_LEADER_CHECK_INTERVAL, Leading, recovery};
use crate::Error;
use crate::nats::node::Next;
use crate::nats::rpc::{Ack, Heartbeat};
use crate::replication::Command;

/// The messages from the other replicas.
struct Inboxes {
    asks: Subscriber,
    beats: Subscriber,
    acks: Subscriber,
}

/// What a leader may send at the moment.
enum Phase {
    /// The backlog and new events.
    Open,
    /// Only the remaining chunks of a large record of events. No other record may come between them.
    SendingChunks,
    /// Nothing, because a job waits until no record is in flight or lost.
    Draining,
    /// Nothing is in flight or lost, so the waiting job can run.
    Drained,
}

impl Leading<'_> {
    /// Sends records and commits events until the leadership ends. Returns what the node does next: reopen
    /// the stream, or stop.
    pub(super) async fn run(&mut self) -> Result<Next, Error> {
        let mut inboxes = Inboxes {
            asks: self.node.rpc.subscribe_asks().await?,
            beats: self.node.rpc.subscribe_beats().await?,
            acks: self.node.rpc.subscribe_acks().await?,
        };
        // Announce this leader with a first heartbeat.
        self.beat().await;
        loop {
            // Each event must fit into one NATS message. Set the limit in every iteration, because NATS may
            // restart with a different maximum message size.
            self.source.limit_event_size(self.max_message_bytes().saturating_sub(OVERHEAD_BYTES));
            self.refuse_events_if_disks_are_full();
            if self.must_read_log_back {
                let still_leads = self.recover().await?;
                if !still_leads {
                    return Ok(self.next_after_step_down());
                }
            }
            self.commit().await?;
            if let Some(next) = self.continue_any_step_down().await {
                return Ok(next);
            }
            if let Some(next) = self.take_step(&mut inboxes).await? {
                return Ok(next);
            }
        }
    }

    /// Does the next piece of work that the current phase allows. If that ends the leadership, returns what
    /// this node does next.
    async fn take_step(&mut self, inboxes: &mut Inboxes) -> Result<Option<Next>, Error> {
        let may_send_events = match self.phase() {
            Phase::Open => {
                // Send only one record of the backlog per step, so that events keep flowing while a
                // consumer's large state is sent.
                self.send_backlog_record().await?;
                self.commit_gathered_notes().await?;
                self.may_send_events()
            }
            Phase::SendingChunks | Phase::Draining => false,
            // A job, such as a change of the voters, has waited until no record is in flight. It can run now.
            Phase::Drained => {
                self.run_waiting_job().await;
                return Ok(None);
            }
        };
        self.handle_next(inboxes, may_send_events).await
    }

    /// Returns what this leader may send now.
    fn phase(&self) -> Phase {
        if !self.unsent_chunks.is_empty() {
            return Phase::SendingChunks;
        }
        // Two jobs must wait until no record is in flight: checking which NATS server leads the log, and
        // changing the voters.
        let is_job_waiting = self.is_log_leader_check_due() || self.planned_voters.is_some();
        if !is_job_waiting {
            return Phase::Open;
        }
        if self.have_all_records_arrived() { Phase::Drained } else { Phase::Draining }
    }

    /// Whether it is time to check which NATS server leads the log.
    fn is_log_leader_check_due(&self) -> bool {
        Instant::now() >= self.next_log_leader_check
    }

    /// Waits for one thing to do, and does it. If that ends the leadership, returns what this node does next.
    /// `may_send` says whether new events may be sent to the log now.
    async fn handle_next(&mut self, inboxes: &mut Inboxes, may_send: bool) -> Result<Option<Next>, Error> {
        let next_tick = self.next_tick();
        let may_send_chunk = !self.unsent_chunks.is_empty() && self.may_send_record();
        // A step-down is almost over once the stream is exhausted. From then on, leave commands queued, so
        // that this node handles them as a standby.
        let is_step_down_ending = self.is_stepping_down() && self.is_stream_exhausted;
        tokio::select! {
            // JetStream has responded to a record that was in flight.
            response = first_response(&mut self.flights), if !self.must_read_log_back => {
                return Ok(self.handle_publish_ack(response).await);
            }
            has_events = self.source.wait(), if may_send => {
                if has_events? {
                    self.send_events().await?;
                } else {
                    // The stream is closed, and was read to its end.
                    self.is_stream_exhausted = true;
                    self.gather_updates()?;
                }
            }
            // The next chunk of a large record has nothing to wait for.
            () = std::future::ready(()), if may_send_chunk => self.send_next_chunk().await,
            Some(ack) = inboxes.acks.next() => return Ok(self.handle_standby_ack(&ack)),
            () = tokio::time::sleep_until(next_tick) => self.tick().await?,
            // A new note was saved in the stream.
            () = self.notes.wait(self.gathered_note_count), if self.may_gather_updates() => {
                self.gather_updates()?;
            }
            record = wait_for_store(&mut self.storing) => self.stored_checkpoint_record = record?,
            is_log_intact = recovery::wait_for_probe(&mut self.probe) => self.finish_probe(is_log_intact),
            Some(beat) = inboxes.beats.next() => return Ok(self.handle_beat(&beat)),
            Some(request) = inboxes.asks.next() => self.respond(request).await?,
            command = self.node.commands.recv(), if !is_step_down_ending => {
                return Ok(self.handle_command(command));
            }
        }
        Ok(None)
    }

    /// Records how far a standby has got. If its ack reveals a later term, this node must step down, and the
    /// result says what it does next.
    fn handle_standby_ack(&mut self, message: &async_nats::Message) -> Option<Next> {
        let ack = Ack::decode(&message.payload)?;
        let must_step_down = self.reveals_later_term(&ack);
        self.record_ack(ack);
        if must_step_down { Some(self.next_after_step_down()) } else { None }
    }

    /// Handles a leader's heartbeat. If the heartbeat has a later term, this node must step down, and the
    /// result says what it does next. Without heartbeats, an idle leader wouldn't notice a takeover.
    fn handle_beat(&mut self, message: &async_nats::Message) -> Option<Next> {
        let Heartbeat { beat, term, .. } = self.node.rpc.read_beat(message)?;
        let Some(term) = term else {
            // The sender runs an earlier release, which sends no term. A later epoch suggests that it has
            // taken over, but only the log can confirm that.
            if beat.epoch > self.checkpoint.epoch() {
                self.must_read_log_back = true;
            }
            return None;
        };
        if term.ballot > self.term.ballot { Some(self.next_after_step_down()) } else { None }
    }

    /// Handles a command. If that ends the leadership at once, returns what this node does next. `command` is
    /// `None` if the channel is closed.
    fn handle_command(&mut self, command: Option<Command>) -> Option<Next> {
        let Some(command) = command else { return Some(Next::Stop) };
        let any_successor = None;
        match command {
            // `Promote` is pointless on the leader. `Scrub` could look for damage only in the checkpoint,
            // which the leader rewrites anyway.
            Command::Promote(_) | Command::Scrub => {}
            Command::Stop(limit) => self.begin_step_down(any_successor, limit, Next::Stop),
            Command::Restart(limit) => {
                // A handover to this node itself makes the standbys wait for its return.
                let successor = Some(self.node.own_name().to_owned());
                self.begin_step_down(successor, limit, Next::Stop);
            }
            Command::Leave(limit) => {
                // The node remembers the request, and leaves the voters once it is a standby.
                self.node.handle_command(Some(command));
                self.begin_step_down(any_successor, limit, Next::Open);
            }
            Command::Resolve(_) => {
                // An operator makes this replica's history authoritative. Step down at once. The node
                // remembers the request, and carries it out as a standby.
                self.node.handle_command(Some(command));
                return Some(self.next_after_step_down());
            }
        }
        None
    }

    /// Runs one of the two jobs that must wait until no record is in flight.
    async fn run_waiting_job(&mut self) {
        if self.is_log_leader_check_due() {
            self.keep_log_leader_away().await;
        } else {
            // The other job is to change the voters. That is done by beginning a new epoch.
            self.begin_epoch().await;
        }
    }

    /// Keeps the local NATS server from leading JetStream's replicas of the log. Otherwise one machine's
    /// failure would take down two leaders at once: the pipeline's, which is this node, and the log's.
    async fn keep_log_leader_away(&mut self) {
        let timeout = self.beat_interval();
        self.next_log_leader_check = Instant::now() + LOG_LEADER_CHECK_INTERVAL;
        if let Some(server) = self.node.cluster.nearest_server() {
            // If this fails, the next check retries.
            let _ = tokio::time::timeout(timeout, self.log.keep_away_from(&server)).await;
        }
    }
}
