//! Finds a replica's leader, and asks openraft for an election if there is none. `decisions/election.rs` says
//! when.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::supervise::Backoff;
use tokio::time::{Instant, sleep, timeout};

use super::node::Node;
use super::replica::{Following, Replica, SUPERSEDED};
use crate::raft::decisions::election::{Step, decide};
use crate::raft::formats::message::Rpc;
use crate::raft::formats::types::{Ballot, Key};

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
    /// Looks for a leader and follows it, whenever this replica doesn't lead.
    pub(crate) async fn keep_following(self: Arc<Self>, node: Arc<Node>) {
        // When openraft starts, it renews the last leader's lease, to protect reads that rely on a lease
        // alone. There are none here.
        self.end_lease().await;
        loop {
            self.wait_until(|| self.leading().is_none()).await;
            self.search(&node).await;
        }
    }

    /// Whether a later election than that of `earlier` has a winner.
    pub(super) fn has_winner_since(&self, earlier: Ballot) -> bool {
        let vote = self.vote();
        vote.is_won && vote != earlier
    }

    /// Surveys the other replicas and takes one step, until this one leads, has followed a leader and lost
    /// it, or is no longer in doubt.
    async fn search(&self, node: &Node) {
        let lease = self.endpoint.settings.lease;
        let mut survey_backoff = Backoff::new(SEARCH_DELAY, MAX_SEARCH_DELAY.max(self.turns.idle_interval()));
        let mut election_backoff = ELECTION_BACKOFF;
        // Since when a majority could have elected a leader, and no candidate has got this replica's vote.
        let mut electable_since = Instant::now();
        let mut stood_at = None::<Instant>;
        // How long messages queue on busy nodes. It rises at once, and falls slowly.
        let mut round_trip = Duration::ZERO;
        let mut peers = self.endpoint.peers.connected.subscribe();
        let began_in_doubt = self.is_in_doubt();
        let mut is_first = true;
        loop {
            peers.mark_unchanged();
            let vote = self.vote();
            let asked_at = Instant::now();
            let survey = Rpc::Survey { is_first: std::mem::take(&mut is_first) };
            let others = self.endpoint.survey_with(&self.key, self.history(), survey).await;
            let own = self.standing();
            let members = self.members();
            if own.is_leader {
                return self.set_following(Following::Nobody { reason: None });
            }
            if began_in_doubt && !own.is_in_doubt {
                // The copy may lack the last entries, so a better candidate must get its chance. In this
                // search, the election is overdue by now. A new one prompts the others, and waits for them.
                return;
            }
            if own.vote != vote {
                continue;
            }
            // A survey that has given up on a silent node says nothing about the others.
            if asked_at.elapsed() < lease {
                round_trip = asked_at.elapsed().max(round_trip / 2);
            }
            let write_time = others.iter().map(|it| it.write_time).fold(own.write_time, Duration::max);
            let election_time = WRITES_PER_ELECTION * (write_time + round_trip);
            // A leader that has stepped down only to reopen gets the next election.
            let returning =
                node.returning_leaders.awaited(&self.endpoint, &self.key).filter(|it| it.term >= vote.term);
            let returns = returning.is_some_and(|it| it.disk == own.member.disk);
            let may_preempt = returns || electable_since.elapsed() >= lease + election_time;
            let mut step = decide(&self.key, &own, &members, &others, node.cluster_id(), may_preempt);
            let mut fence = None;
            if let Step::Follow(leader) = step
                && self.key == Key::LIST
                && self.endpoint.is_at_own_site(leader.member.disk)
            {
                node.allow_elections();
            } else if matches!(step, Step::Stand | Step::Wait)
                && let Err(reason) = node.check_may_elect(&self.key, &own, &others)
            {
                step = Step::Wait;
                fence = Some(reason.to_string());
            }
            tracing::debug!(node = own.member.name, group = self.key.name, ?step, "no leader is known");
            let reason = match step {
                // `decide` never lets it stand, either.
                _ if own.is_in_doubt => Some(IN_DOUBT.to_owned()),
                Step::Follow(leader) => match Box::pin(self.follow(leader)).await {
                    Ok(true) => return,
                    followed => followed.err().map(|error| error.to_string()),
                },
                Step::Forget => {
                    self.order(SUPERSEDED);
                    return std::future::pending().await;
                }
                Step::Found => {
                    let all = [std::slice::from_ref(&own), &others].concat();
                    Box::pin(self.found(node, all, electable_since.elapsed()))
                        .await
                        .err()
                        .map(|it| it.to_string())
                }
                Step::Stuck => {
                    electable_since = Instant::now();
                    Some(self.describe_unavailability(&members, &others))
                }
                Step::Stand | Step::Wait => fence,
            };
            self.set_following(Following::Nobody { reason });
            // Another candidate may need this replica's vote. After a new vote, the lease is a new leader's.
            if matches!(step, Step::Stand | Step::Wait | Step::Stuck) && self.vote() == vote {
                self.end_lease().await;
            }
            let elected = self.wait_until(|| self.leading().is_some() || self.has_winner_since(vote));
            let with_pre_vote = true;
            if step == Step::Stand
                && (returns || returning.is_none())
                && stood_at.is_none_or(|at| at.elapsed() >= election_time)
                && self.raft.trigger().elect(with_pre_vote).await.is_ok()
            {
                tracing::info!(
                    node = own.member.name,
                    group = self.key.name,
                    term = vote.term + 1,
                    "standing"
                );
                stood_at = Some(Instant::now());
                let _ = timeout(election_backoff.next_delay() + election_time, elected).await;
                continue;
            }
            let mut reports = self.report.subscribe();
            tokio::select! {
                biased;
                () = elected => {}
                () = self.survey_request.notified() => {}
                _ = peers.changed() => survey_backoff.reset(),
                // It may then be the best candidate, for which the others wait.
                _ = reports.wait_for(|report| report.is_ready), if !own.is_ready => {}
                () = sleep(survey_backoff.next_delay()) => {}
            }
            // The candidate that has got its vote may be about to win.
            if self.vote() != vote {
                electable_since = Instant::now();
            }
        }
    }
}
