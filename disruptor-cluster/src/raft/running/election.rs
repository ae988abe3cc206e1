//! Finds a replica's leader, and asks openraft for an election if there is none.
//!
//! This decides only *when* a replica stands. As long as no voter forgets, openraft elects no replica that
//! lacks a committed entry. So a replica whose disk is in doubt never stands.
//!
//! To *stand* is to become a candidate. A *survey* asks the other replicas for their `Standing`: their vote,
//! their log, and whether they lead. A disk is *in doubt* if it may be an outdated copy, which has forgotten
//! votes or entries. A *history* is one Raft log of the group, from its founding on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::supervise::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::{Following, Replica, SUPERSEDED};
use crate::raft::decisions::election::{Step, decide};
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{Ballot, Members};
use crate::raft::transport::peers::Peer;

const SEARCH_DELAY: Duration = Duration::from_millis(5);
const MAX_SEARCH_DELAY: Duration = Duration::from_secs(1);

/// How long an election gets before the next one interrupts it.
const ELECTION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));

/// An election also gets the time for this many writes on the slowest disk, each with a round trip: one that
/// is running, the candidate's vote, a voter's, and the victory.
const WRITES_PER_ELECTION: u32 = 4;

const IN_DOUBT: &str = "this server's data directory is a copy, so it votes only once the other servers have \
                        a leader and a majority, or all of them respond with their data. If they or their \
                        data are lost for good, run `disruptor cluster recover`";

impl Replica {
    /// Looks for a leader and follows it, whenever this replica doesn't lead. Runs for as long as the replica
    /// does.
    pub(crate) async fn keep_following(self: Arc<Self>, node: Arc<Node>) {
        // When openraft starts, it renews the last leader's lease, and grants no votes until that lease ends.
        // The delay protects applications that serve reads based on a lease alone. This crate has no such
        // reads, so end the lease at once.
        self.end_lease().await;
        loop {
            self.wait_until(|| self.leading().is_none()).await;
            Search::new(&node, &self).run().await;
        }
    }

    /// Whether this replica leads, or has learned of an election's winner since its vote was `earlier`.
    fn has_leader_since(&self, earlier: Ballot) -> bool {
        if self.leading().is_some() {
            return true;
        }
        let vote = self.vote();
        // `is_won` means that a majority has granted the vote. That alone isn't enough, because `earlier` may
        // be the winning vote of the leader that this replica has lost.
        vote.is_won && vote != earlier
    }
}

/// What has come of a step of the search.
enum StepResult {
    /// The replica has followed a leader, and has lost it.
    HadLeader,
    /// The search goes on. `problem` says what stands in its way, if that is known.
    NoLeader { problem: Option<String> },
}

/// Which replica is expected to resume its leadership, after it has reopened for a change of settings.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReturningLeader {
    Nobody,
    ThisReplica,
    Another,
}

/// One search for a leader.
struct Search<'a> {
    node: &'a Node,
    replica: &'a Replica,
    survey_backoff: Backoff,
    /// How long to wait for the result of an election, in addition to the time for its writes.
    election_backoff: Backoff,
    /// Since when a majority could have elected a leader, and no candidate has got this replica's vote.
    electable_since: Instant,
    stood_at: Option<Instant>,
    /// How long messages queue on busy nodes.
    round_trip: Duration,
    connected_peers: watch::Receiver<BTreeMap<String, Arc<Peer>>>,
}

impl<'a> Search<'a> {
    /// Begins a search for the leader of `replica`.
    fn new(node: &'a Node, replica: &'a Replica) -> Self {
        Self {
            node,
            replica,
            // The delay between attempts grows to the larger of two limits. On a node with many Raft groups,
            // `idle_interval` is the larger one, so that the node doesn't wake too often.
            survey_backoff: Backoff::new(SEARCH_DELAY, MAX_SEARCH_DELAY.max(node.turns.idle_interval())),
            election_backoff: ELECTION_BACKOFF,
            electable_since: Instant::now(),
            stood_at: None,
            round_trip: Duration::ZERO,
            connected_peers: node.endpoint.peers.connected.subscribe(),
        }
    }

    /// Searches for a leader. Each round *surveys* the other replicas, which means to ask for their state,
    /// and then takes one step. Returns once this replica leads, has followed a leader and lost it, or is no
    /// longer in doubt.
    async fn run(&mut self) {
        let replica = self.replica;
        // With `is_first`, a survey also prompts the other replicas to look for a leader.
        let mut is_first = true;
        let began_in_doubt = replica.is_in_doubt();
        loop {
            // A change of the peers ends the wait between surveys. Forget the changes so far, because the
            // survey below covers them.
            self.connected_peers.mark_unchanged();
            let vote = replica.vote();
            let asked_at = Instant::now();
            let others = replica.endpoint.survey(&replica.key, replica.history(), is_first).await;
            is_first = false;
            let own = replica.standing();
            let members = replica.members();
            if own.is_leader {
                // Clear the problem that the search has reported, if any.
                return replica.set_following(Following::Nobody { reason: None });
            }
            if began_in_doubt && !own.is_in_doubt {
                // The copy may lack the last entries, so a better candidate must get its chance. In this
                // search, the election is overdue by now. A new one prompts the others, and waits for them.
                return;
            }
            // The survey is outdated if the replica has voted meanwhile.
            if own.vote != vote {
                continue;
            }
            self.update_round_trip(asked_at.elapsed());
            let election_time = self.election_time(&own, &others);
            let step = self.choose_step(&own, &members, &others, election_time);
            tracing::debug!(node = own.member.name, group = replica.key.name, ?step, "no leader is known");
            match self.take_step(&step, &own, &members, &others).await {
                StepResult::HadLeader => return,
                StepResult::NoLeader { problem } => {
                    replica.set_following(Following::Nobody { reason: problem });
                }
            }
            self.stand_or_wait(step, &own, election_time).await;
        }
    }

    /// Carries out one step of the search for a leader. `Stand` (start an election) and `Wait` are left to
    /// `stand_or_wait`. `own` and `others` are the states of this replica and of those that have responded.
    async fn take_step(
        &mut self,
        step: &Step<'_>,
        own: &Standing,
        members: &Members,
        others: &[Standing],
    ) -> StepResult {
        let replica = self.replica;
        // This replica's disk may be an outdated copy, so the replica must stay out of Raft. It won't start
        // an election in `stand_or_wait` either, because `decide` never returns `Stand` for it.
        if own.is_in_doubt {
            return StepResult::NoLeader { problem: Some(IN_DOUBT.to_owned()) };
        }
        match *step {
            // `follow` returns only when the replica stops following `leader`. `false` means that `leader`
            // never replied, for example, or turned out to be a former leader.
            Step::Follow(leader) => match Box::pin(replica.follow(leader)).await {
                Ok(true) => StepResult::HadLeader,
                Ok(false) => StepResult::NoLeader { problem: None },
                Err(error) => StepResult::NoLeader { problem: Some(error.to_string()) },
            },
            Step::Forget => {
                // This replica's Raft log must give way to another one. `SUPERSEDED` reopens the replica with
                // an empty log. That cancels this task, so just wait.
                replica.order(SUPERSEDED);
                std::future::pending().await
            }
            Step::Found => {
                // No replica that responds has a log, so the group has yet to be founded. `found` creates the
                // group if that is up to this replica. The next survey shows whether the group exists.
                let waited = self.electable_since.elapsed();
                let founded =
                    Box::pin(replica.found(self.node, [std::slice::from_ref(own), others].concat(), waited))
                        .await;
                StepResult::NoLeader { problem: founded.err().map(|error| error.to_string()) }
            }
            Step::Stuck => {
                // Too few voters respond, so no leader can be elected yet. Restart `electable_since`, so that
                // `choose_step` doesn't count the election as overdue.
                self.electable_since = Instant::now();
                StepResult::NoLeader { problem: Some(replica.describe_unavailability(members, others)) }
            }
            Step::Stand | Step::Wait => StepResult::NoLeader { problem: None },
        }
    }

    /// Starts an election if `step` is `Stand`, and waits for its result. Otherwise waits until it is time to
    /// ask the other replicas again. `own` is this replica's state at the time when `step` was chosen.
    async fn stand_or_wait(&mut self, step: Step<'_>, own: &Standing, election_time: Duration) {
        let replica = self.replica;
        // openraft grants no votes while the last leader's lease lasts, so end that lease if there is no
        // leader. Do so even if this replica is `Stuck` with too few voters in reach, because another
        // candidate may need its vote.
        let has_found_no_leader = matches!(step, Step::Stand | Step::Wait | Step::Stuck);
        // If the vote has changed meanwhile, the lease may belong to a new leader, so leave it alone.
        if has_found_no_leader && replica.vote() == own.vote {
            replica.end_lease().await;
        }
        let with_pre_vote = true;
        if step == Step::Stand && replica.raft.trigger().elect(with_pre_vote).await.is_ok() {
            self.await_election(own, election_time).await;
        } else {
            self.await_news(own).await;
        }
    }

    /// Updates the estimate `round_trip`. `survey_time` is how long it took to ask the other replicas for
    /// their state. The estimate rises at once, but falls by at most half per call.
    fn update_round_trip(&mut self, survey_time: Duration) {
        // A survey gives up on a silent node after `lease`. A timeout says nothing about the other nodes.
        let has_timed_out = survey_time >= self.node.endpoint.settings.lease;
        if !has_timed_out {
            self.round_trip = survey_time.max(self.round_trip / 2);
        }
    }

    /// Returns how long the writes and messages of an election take, judging by the last survey.
    fn election_time(&self, own: &Standing, others: &[Standing]) -> Duration {
        let slowest = others.iter().map(|it| it.write_time).fold(own.write_time, Duration::max);
        WRITES_PER_ELECTION * (slowest + self.round_trip)
    }

    /// Chooses the next step of the search for a leader. `election_time` is an election's estimated duration.
    fn choose_step<'s>(
        &self,
        own: &Standing,
        members: &Members,
        others: &'s [Standing],
        election_time: Duration,
    ) -> Step<'s> {
        let Self { node, replica, .. } = *self;
        let returning = self.returning_leader(own);
        // Normally only the best candidate *stands*, which means to start an election. This replica may stand
        // anyway if it is expected to resume its own leadership, or if the election is overdue.
        let ignores_other_candidates = returning == ReturningLeader::ThisReplica
            || self.electable_since.elapsed() >= node.endpoint.settings.lease + election_time;
        match decide(&replica.key, own, members, others, node.cluster_id(), ignores_other_candidates) {
            // Don't interrupt this replica's own last election.
            Step::Stand if self.is_still_electing(election_time) => Step::Wait,
            // Leave the election to the replica that is expected to resume its leadership.
            Step::Stand if returning == ReturningLeader::Another => Step::Wait,
            step => step,
        }
    }

    /// Returns which replica, if any, is a *returning* leader: one that has stepped down only to reopen with
    /// new settings. The other replicas leave the next election to that leader.
    fn returning_leader(&self, own: &Standing) -> ReturningLeader {
        match self.node.returning_leaders.awaited(&self.node.endpoint, &self.replica.key) {
            None => ReturningLeader::Nobody,
            // A later term has begun since `leader` stepped down, so nobody waits for its return any more.
            Some(leader) if leader.term < own.vote.term => ReturningLeader::Nobody,
            Some(leader) if leader.disk == own.member.disk => ReturningLeader::ThisReplica,
            Some(_) => ReturningLeader::Another,
        }
    }

    /// Whether the last election that this replica has started may still be running. `election_time` is the
    /// latest estimate of an election's duration. The estimate may have grown since that election began.
    fn is_still_electing(&self, election_time: Duration) -> bool {
        self.stood_at.is_some_and(|at| at.elapsed() < election_time)
    }

    /// Waits for the result of the election in which this replica stands.
    async fn await_election(&mut self, own: &Standing, election_time: Duration) {
        let replica = self.replica;
        let term = own.vote.term + 1;
        tracing::info!(node = own.member.name, group = replica.key.name, term, "standing");
        self.stood_at = Some(Instant::now());
        let elected = replica.wait_until(|| replica.has_leader_since(own.vote));
        let _ = timeout(self.election_backoff.next_delay() + election_time, elected).await;
    }

    /// Waits until something has changed that makes it worth asking the other replicas again, or until the
    /// backoff has passed. `own` is this replica's state when it last asked them.
    async fn await_news(&mut self, own: &Standing) {
        let replica = self.replica;
        let vote = own.vote;
        let mut reports = replica.report.subscribe();
        tokio::select! {
            biased;
            () = replica.wait_until(|| replica.has_leader_since(vote)) => {}
            () = replica.survey_request.notified() => {}
            _ = self.connected_peers.changed() => self.survey_backoff.reset(),
            // This replica becomes ready to serve as the leader. It may then be the best candidate, and the
            // others would wait for it to start the election.
            _ = reports.wait_for(|report| report.is_ready), if !own.is_ready => {}
            () = sleep(self.survey_backoff.next_delay()) => {}
        }
        // If the replica has voted meanwhile, the candidate that got its vote may be about to win. Restart
        // `electable_since`, so that `choose_step` gives that candidate time.
        if replica.vote() != vote {
            self.electable_since = Instant::now();
        }
    }
}
