//! A replica that doesn't lead: what it shows, and what it asks its leader for.
//!
//! The *host* is the application that uses the replicated stream. A *run* lasts from the opening of the
//! replica's files to their closing, and a *turn* is one round of its loop. `wishes` are an operator's open
//! requests, each with its deadline.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::Sequence;
use tokio::time::Instant;

use super::run::{Run, Woken};
use super::{Group, Next};
use crate::raft::formats::message::Call;
use crate::raft::running::replica::{Following, Replica};
use crate::raft::running::turns::TURN_INTERVAL;
use crate::replication::Status;

/// A leader that has just been dialled needs some time to dial back.
const MAX_UNREACHED_TIME: Duration = Duration::from_secs(2);

/// How often a replica that wants to lead asks for a handover.
const HANDOVER_INTERVAL: Duration = TURN_INTERVAL.saturating_mul(5);

/// The sequences after the last committed events.
#[derive(Clone, Copy)]
struct Ends {
    /// On this replica.
    committed: Sequence,
    /// On the leader, when this replica last heard from one.
    leader: Option<Sequence>,
}

impl Ends {
    /// Returns how many events are known to exist beyond the committed ones: in the snapshot that is being
    /// installed, in this replica's log, or on the leader.
    fn lag(self, snapshot_end: Option<Sequence>, log_end: Option<Sequence>) -> u64 {
        let known_ends = [snapshot_end, log_end, self.leader].into_iter().flatten();
        let furthest_end = known_ends.max().unwrap_or(0);
        // Sequences are signed, and this replica may be ahead of all known ends.
        (furthest_end - self.committed).max(0) as u64
    }
}

/// What a follower remembers of its contact with the leader, from one turn of its loop to the next.
struct Contact {
    /// When it last asked for a handover.
    asked_at: Option<Instant>,
    /// The last time at which the leader could connect to this replica, or there was no leader.
    reached_at: Instant,
    /// This outlasts the connection to the leader, so that losing the leader doesn't reset the lag.
    leader_end: Option<Sequence>,
}

impl Contact {
    /// Records what the leader has reported: the end of its events, and whether it can connect to this
    /// replica.
    fn update(&mut self, leader: &Following) {
        if let Some(end) = leader.end() {
            self.leader_end = Some(end);
        }
        let counts_as_reached = match leader.view() {
            Some(view) => view.is_reached,
            // There is no leader that could fail to connect.
            None => true,
        };
        if counts_as_reached {
            self.reached_at = Instant::now();
        }
    }
}

/// Adds the leader to a follower's status, or else the reason why there is none. `status.epoch` must be the
/// term of the follower's own vote.
fn add_leader(status: &mut Status, leader: Following) {
    match leader {
        // The replica has voted in a later term, so this leader is a former one.
        Following::Leader { term, .. } if term < status.epoch => {}
        Following::Leader { member, term, url, .. } => {
            status.epoch = term;
            status.leader = Some(member.name);
            status.url = Some(url);
        }
        // A problem that the status already has takes precedence.
        Following::Nobody { .. } if status.problem.is_some() => {}
        Following::Nobody { reason } => status.problem = reason,
    }
}

impl Group {
    /// Runs until the replica must stop or be opened again, and leads whenever Raft elects it.
    pub(super) async fn follow_or_lead(&mut self, run: &mut Run<'_>) -> io::Result<Next> {
        let replica = Arc::clone(&run.replica);
        let mut following = replica.following.subscribe();
        let mut contact = Contact { asked_at: None, reached_at: Instant::now(), leader_end: None };
        loop {
            // The `host` is the application that uses the stream. If that comes from NATS, it can't get
            // the stream until the replica belongs to a Raft group. So offer the stream on every pass.
            self.offer_stream_to_host(run).await;
            if let Some(vote) = replica.leading() {
                assert!(self.host_has_stream, "a leader has a history, so its host has the stream");
                match Box::pin(self.lead(run, vote)).await? {
                    Some(next) => return Ok(next),
                    // The replica never served as the leader, so it can follow without being reopened.
                    None => continue,
                }
            }
            // Clear any reason for refusing events that was set while this replica led. A standby's stream
            // refuses events anyway, and with the right reason.
            run.refuse_events(None);
            let leader = following.borrow_and_update().clone();
            let committed = run.store.stream.committed();
            if self.must_stop(&leader) {
                return Ok(Next::Stop);
            }
            self.take_follower_turn(run, leader, committed, &mut contact).await?;
            tokio::select! {
                biased;
                woken = self.wait(run) => if let Woken::End(next) = woken { return next },
                _ = following.changed() => {}
            }
        }
    }

    /// Checks how fit the follower is to lead, acts on an operator's wishes, and publishes the status.
    /// `committed` is the sequence after the follower's last committed event.
    async fn take_follower_turn(
        &mut self,
        run: &mut Run<'_>,
        leader: Following,
        committed: Sequence,
        contact: &mut Contact,
    ) -> io::Result<()> {
        let has_caught_up = leader.end().is_some_and(|end| committed >= end);
        self.tell_host_once_restored(run, has_caught_up).await;
        let fitness = self.assess_and_report_fitness(run)?;

        // While an operator's request is open, run the loop at its faster rate.
        if self.wishes.promote.is_some() || self.wishes.leave.is_some() || self.wishes.resolve.is_some() {
            run.hurry();
        }
        if fitness.is_ready() {
            self.ask_for_handover(&run.replica, &mut contact.asked_at);
        }

        contact.update(&leader);
        let problem = self.worst_problem(&run.replica, fitness.problem, contact.reached_at);
        self.show_following(run, leader, Ends { committed, leader: contact.leader_end }, problem);
        Ok(())
    }

    /// Returns the most serious problem of this follower, if any. `own_problem` concerns the replica's
    /// application or disk. `reached_at` is when the leader last counted as able to connect to this replica.
    fn worst_problem(
        &self,
        replica: &Replica,
        own_problem: Option<String>,
        reached_at: Instant,
    ) -> Option<String> {
        // A rival is a second, conflicting Raft log of the cluster's list of pipelines. If the rival
        // prevails, this server must take no events.
        if let Some(rival) = replica.rival(&self.node)
            && rival.prevails
        {
            return Some(rival.alert);
        }
        own_problem.or_else(|| self.describe_unreached(reached_at))
    }

    /// Whether the replica was told to stop, or has finished leaving. Leaving ends once the leader has
    /// removed the replica, or at the deadline.
    fn must_stop(&self, leader: &Following) -> bool {
        let is_removed = leader.view().is_some_and(|view| !view.is_member);
        let has_left = self.wishes.leave.is_some_and(|until| Instant::now() >= until || is_removed);
        has_left || self.wishes.stop.is_some()
    }

    /// Asks the leader to hand over to this replica, if an operator has asked to promote it and the deadline
    /// hasn't passed. The leader ignores a request that comes too early, so it is repeated every
    /// `HANDOVER_INTERVAL`.
    fn ask_for_handover(&self, replica: &Replica, asked_at: &mut Option<Instant>) {
        let wants_to_lead = self.wishes.promote.is_some_and(|until| Instant::now() < until);
        if !wants_to_lead {
            return;
        }
        let has_just_asked = asked_at.is_some_and(|at| at.elapsed() < HANDOVER_INTERVAL);
        if !has_just_asked && let Ok(leader) = replica.leader() {
            *asked_at = Some(Instant::now());
            // `call` queues the request at once. Only the future of the reply is dropped.
            drop(replica.call(&leader, Call::HandOver(replica.id)));
        }
    }

    /// Returns a problem to report if the leader has been unable to connect to this replica for
    /// `MAX_UNREACHED_TIME`. `reached_at` is the last time at which no such failure was known.
    fn describe_unreached(&self, reached_at: Instant) -> Option<String> {
        if reached_at.elapsed() < MAX_UNREACHED_TIME {
            return None;
        }
        let address = &self.node.endpoint.address;
        Some(format!("the leader can't connect to this server at {address}; check `peers` and the firewall"))
    }

    /// Publishes the status of a follower, and whether it counts as available.
    fn show_following(&mut self, run: &Run<'_>, leader: Following, ends: Ends, problem: Option<String>) {
        let replica = &run.replica;
        let snapshot_end = replica.machine.state().copying_up_to;
        let log_end = replica.machine.log.state().events_end();
        let lag = ends.lag(snapshot_end, log_end);
        let epoch = replica.vote().term;
        let mut status = Status { epoch, next: ends.committed, lag, problem, ..Status::default() };
        let leader_view = leader.view();
        add_leader(&mut status, leader);

        // `add_leader` sets `status.leader` only for a current leader, and not for one of an earlier term.
        let has_current_leader = status.leader.is_some();
        let is_member_under_serving_leader =
            has_current_leader && leader_view.is_some_and(|view| view.is_serving && view.is_member);
        let is_voter = replica.members().is_voter(replica.id);
        let is_installing_snapshot = snapshot_end.is_some();
        let is_available =
            is_member_under_serving_leader && is_voter && !is_installing_snapshot && status.problem.is_none();
        let warning = None;
        self.show_details(run, warning);
        self.publish_status(is_available, |old| *old = status);
    }
}
