//! The leader's loop: what it may do next, and what it waits for.
//!
//! The leader writes *records* to the *log*, which is the stream's copy in JetStream. A record is *in flight*
//! until JetStream acknowledges it. It is *lost* (`is_lost`) if it was rejected or got no response, and the
//! leader must then read the log to see what was written. The *backlog* has the unsent updates of the
//! consumers: their positions, states and notes.
//!
//! A *term* is one node's time as the leader, and *ballots* order the terms. A term has one or more *epochs*:
//! a new one begins after a lost record, and when the voters change.

use async_nats::Subscriber;
use futures_util::StreamExt;
use tokio::time::Instant;

use super::events::OVERHEAD_BYTES;
use super::flights::first_response;
use super::storing::finished;
use super::{LEADER_CHECK_INTERVAL, Leading, recovery};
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
    Chunks,
    /// Nothing, because a job waits until no record is in flight or lost.
    Draining,
    /// Nothing is in flight or lost, so the waiting job can run.
    Drained,
}

impl Leading<'_> {
    /// Sends records and commits events until the leadership ends. Returns whether the node then reopens the
    /// stream or stops.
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
            // Refuse new events while too many voters have a full disk.
            self.refuse_events_without_room();
            if self.is_lost {
                let still_leads = self.recover().await?;
                if !still_leads {
                    return Ok(self.after_end());
                }
            }
            self.commit().await?;
            // This does nothing unless a step-down has begun. It returns true if the leader gives up on an
            // orderly handover.
            let must_step_down_now = self.hand_over().await;
            if must_step_down_now {
                return Ok(self.after_end());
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
            // No new events may be sent. `handle_next` still sends the remaining chunks, and handles the
            // responses to the records in flight.
            Phase::Chunks | Phase::Draining => false,
            Phase::Drained => {
                self.run_waiting_job().await;
                return Ok(None);
            }
        };
        self.handle_next(inboxes, may_send_events).await
    }

    /// Returns what this leader may send now.
    fn phase(&self) -> Phase {
        // `event_parts` has the unsent chunks of events that were too large for one record.
        if !self.event_parts.is_empty() {
            return Phase::Chunks;
        }
        // Two jobs are safe only while no record is in flight. One is the *leader check*, which moves the
        // log's leadership away from the local NATS server. The other is a change of the voters.
        let is_job_waiting = self.is_leader_check_due() || self.next_voters.is_some();
        if !is_job_waiting {
            return Phase::Open;
        }
        if self.flights.is_empty() && !self.is_lost { Phase::Drained } else { Phase::Draining }
    }

    /// Whether it is time to check which NATS server leads the log.
    fn is_leader_check_due(&self) -> bool {
        Instant::now() >= self.next_leader_check
    }

    /// Waits for one thing to do, and does it. If that ends the leadership, returns what this node does next.
    /// `may_send` says whether new events may be sent to the log now.
    async fn handle_next(&mut self, inboxes: &mut Inboxes, may_send: bool) -> Result<Option<Next>, Error> {
        let next_tick = self.next_tick();
        let may_send_chunk = !self.event_parts.is_empty() && self.has_room();
        // A step-down has begun (`end`), and the closed stream has been read to its end (`has_all`). Commands
        // that arrive from then on stay queued until this node is a standby.
        let is_handover_ending = self.end.is_some() && self.has_all;
        // The less obvious branches:
        // - `ready(())` completes at once, so a chunk is sent whenever one may be.
        // - `notes.wait` completes when a note is saved. `gather` adds the unsent updates to the backlog.
        // - `finished` completes when the checkpoint has been stored in the background.
        // - `probed` has the answer to an idle leader's check that the log is intact.
        // - `asks` has the standbys' requests.
        tokio::select! {
            response = first_response(&mut self.flights), if !self.is_lost => {
                return Ok(self.handle_publish_ack(response).await);
            }
            has_events = self.source.wait(), if may_send => {
                if has_events? {
                    self.send_events().await?;
                } else {
                    // The stream is closed, and was read to its end.
                    self.has_all = true;
                    self.gather()?;
                }
            }
            () = std::future::ready(()), if may_send_chunk => self.send_event_part().await,
            Some(ack) = inboxes.acks.next() => return Ok(self.handle_standby_ack(&ack)),
            () = tokio::time::sleep_until(next_tick) => self.tick().await?,
            () = self.notes.wait(self.gathered_notes), if self.may_gather() => self.gather()?,
            stored = finished(&mut self.storing) => self.stored_log = stored?,
            is_intact = recovery::probed(&mut self.probe) => self.take_probe(is_intact),
            Some(beat) = inboxes.beats.next() => return Ok(self.handle_beat(&beat)),
            Some(ask) = inboxes.asks.next() => self.respond(ask).await?,
            command = self.node.commands.recv(), if !is_handover_ending => {
                return Ok(self.handle_command(command));
            }
        }
        Ok(None)
    }

    /// Records how far a standby has got. If its ack reveals a later term, this node must step down, and the
    /// result says what it does next.
    fn handle_standby_ack(&mut self, message: &async_nats::Message) -> Option<Next> {
        let reveals_later_term = Ack::decode(&message.payload).is_some_and(|ack| !self.handle_ack(ack));
        if reveals_later_term { Some(self.after_end()) } else { None }
    }

    /// Handles a leader's heartbeat. If it comes from a later term, this node must step down, and the result
    /// says what it does next. An idle leader has no other way to notice that another node has taken over.
    fn handle_beat(&mut self, message: &async_nats::Message) -> Option<Next> {
        let Heartbeat { beat, term, .. } = self.node.rpc.read_beat(message)?;
        match term {
            Some(term) if term.ballot > self.term.ballot => return Some(self.after_end()),
            Some(_) => {}
            // A leader that runs an earlier release sends no term, so only the log can show who leads. If its
            // epoch is later, setting `is_lost` makes this node read the log.
            None => self.is_lost |= beat.epoch > self.checkpoint.epoch(),
        }
        None
    }

    /// Handles a command. If that ends the leadership at once, returns what this node does next. `command` is
    /// `None` if the channel is closed.
    fn handle_command(&mut self, command: Option<Command>) -> Option<Next> {
        let Some(command) = command else { return Some(Next::Stop) };
        // No command names the leader that takes over.
        let successor = None;
        match command {
            // This node already leads. A scrub could check only the checkpoint, which is rewritten anyway.
            Command::Promote(_) | Command::Scrub => {}
            Command::Stop(limit) | Command::Restart(limit) => self.begin_end(successor, limit, Next::Stop),
            Command::Leave(limit) => {
                // Step down, and reopen the stream as a standby. The node remembers the request, so that it
                // then leaves the voters.
                self.node.handle_command(Some(command));
                self.begin_end(successor, limit, Next::Open);
            }
            Command::Resolve(_) => {
                // An operator makes this replica's history authoritative. Step down at once. The node
                // remembers the request, and carries it out as a standby.
                self.node.handle_command(Some(command));
                return Some(self.after_end());
            }
        }
        None
    }

    /// Runs the job that has waited until no record is in flight: the check of which NATS server leads the
    /// log if that is due, and otherwise the change of the voters.
    async fn run_waiting_job(&mut self) {
        if self.is_leader_check_due() {
            self.keep_log_leader_away().await;
        } else {
            // A change of the voters takes a new epoch.
            self.begin_epoch().await;
        }
    }

    /// JetStream replicates the log among the NATS servers, and one of them leads it. If that is the local
    /// NATS server, this moves the leadership to another. Otherwise, one machine failure would take down both
    /// the pipeline's leader and the log's leader.
    async fn keep_log_leader_away(&mut self) {
        let timeout = self.beat_interval();
        self.next_leader_check = Instant::now() + LEADER_CHECK_INTERVAL;
        if let Some(server) = self.node.cluster.nearest_server() {
            // If this fails, the next check retries.
            let _ = tokio::time::timeout(timeout, self.log.keep_away_from(&server)).await;
        }
    }
}
