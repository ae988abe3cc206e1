//! Finds a replica's leader, and asks openraft for an election if there is none.
//!
//! This decides only *when* a replica stands. Whatever it decides, openraft elects no replica that lacks a
//! committed entry.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::supervise::Backoff;
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, sleep, timeout};

use super::replica::{Following, Order, Replica, SUPERSEDED};
use crate::raft::formats::message::{Call, Reply, Standing};
use crate::raft::formats::types::{Key, Members};
use crate::raft::storage::store::Repair;
use crate::raft::transport::peers::Peer;

const SEARCH_DELAY: Duration = Duration::from_millis(5);
const MAX_SEARCH_DELAY: Duration = Duration::from_secs(1);

/// How long a follower waits for a commit, before it asks for one.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an election gets before the next one interrupts it.
const ELECTION_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));

/// An election also gets the time for this many writes on the slowest disk, each with a round trip: one that is
/// running, the candidate's vote, a voter's, and the victory.
const WRITES_PER_ELECTION: u32 = 4;

#[derive(Debug, PartialEq, Eq)]
enum Step<'a> {
    Follow(&'a Standing),
    /// The replica's history has been replaced, or has never begun.
    Forget,
    Stand,
    /// No replica that responds has a log.
    Found,
    /// Another replica is about to stand, or to notice that its leader is gone.
    Wait,
    /// Too few voters respond.
    Stuck,
}

/// `cluster` is the cluster that the group must belong to, unless the group is the one that defines it.
fn decide<'a>(
    key: &Key,
    (own, members): (&Standing, &Members),
    others: &'a [Standing],
    cluster: Option<u64>,
    is_overdue: bool,
) -> Step<'a> {
    let belongs =
        |it: &&Standing| it.history.is_some_and(|it| *key == Key::REGISTRY || Some(it.cluster) == cluster);
    let leaders = || others.iter().filter(|it| it.is_leader);
    let latest = leaders().filter(belongs).max_by_key(|it| (it.history, it.vote));
    let Some(history) = own.history else {
        let has_log = others.iter().any(|it| it.history.is_some());
        return latest.map_or(if has_log { Step::Stuck } else { Step::Found }, Step::Follow);
    };
    if others.iter().filter_map(|it| it.history).any(|theirs| theirs.supersedes(history)) {
        return Step::Forget;
    }
    if let Some(leader) = leaders().filter(|it| it.history == own.history).max_by_key(|it| it.vote) {
        return Step::Follow(leader);
    }
    if !own.has_applied && latest.is_some() {
        return Step::Forget;
    }
    // A founding member has no history until its first vote.
    let fellows = || {
        others.iter().chain([own]).filter(|it| !it.is_in_doubt && it.history.is_none_or(|it| it == history))
    };
    if !members.is_majority(|id| fellows().any(|it| it.replica == id)) {
        return Step::Stuck;
    }
    let free = || fellows().filter(|it| !it.is_following);
    let best =
        free().filter(|it| it.is_voter).max_by_key(|it| (it.last, it.is_ready, key.rank(it.member.disk)));
    let is_best = best.is_some_and(|best| best.replica == own.replica);
    let can_win = own.is_voter && members.is_majority(|id| free().any(|it| it.replica == id));
    // A second candidate would depose the first, for example the successor in a handover. A winner remains a
    // candidate until it has synced its victory. A former leader's victory is known, so nobody waits for it.
    let is_candidate = |it: &Standing| {
        it.vote.leader == it.replica && (it.vote > own.vote || it.vote == own.vote && !it.vote.is_won)
    };
    // A successor may not have noticed yet that it follows nobody.
    let has_candidate = fellows().any(|it| it.replica != own.replica && is_candidate(it));
    if can_win && (is_best && !has_candidate || is_overdue) { Step::Stand } else { Step::Wait }
}

impl Replica {
    /// Runs for as long as the replica does.
    pub(crate) async fn keep_following(self: Arc<Self>) {
        // At its start, openraft renews the last leader's lease for the sake of lease reads, which we don't
        // use.
        self.end_lease().await;
        loop {
            self.wait_until(|| self.leading().is_none()).await;
            self.search().await;
        }
    }

    fn set_following(&self, following: Following) {
        self.following.send_if_modified(|known| std::mem::replace(known, following.clone()) != following);
    }

    /// Returns once the replica leads, or has had a leader and lost it.
    async fn search(self: &Arc<Self>) {
        let mut backoff = Backoff::new(SEARCH_DELAY, MAX_SEARCH_DELAY.max(self.node.idle_interval()));
        let (mut elections, mut since, mut is_first) = (ELECTION_BACKOFF, Instant::now(), true);
        let mut stood_at = None::<Instant>;
        let mut round_trip = Duration::ZERO;
        let mut peers = self.node.peers.connected.subscribe();
        loop {
            peers.mark_unchanged();
            let (vote, asked_at) = (self.vote(), Instant::now());
            let others = self.survey(std::mem::take(&mut is_first)).await;
            let (own, members) = (self.standing(), self.members());
            if own.is_leader {
                return self.set_following(Following::Nobody(None));
            }
            if own.vote != vote {
                continue;
            }
            // Unless a node was silent, the survey shows how long messages queue on busy nodes.
            let survey_time = asked_at.elapsed();
            if survey_time < self.node.settings.lease {
                round_trip = survey_time.max(round_trip / 2);
            }
            let slowest = others.iter().map(|it| it.write_time).fold(own.write_time, Duration::max);
            let writes = WRITES_PER_ELECTION * (slowest + round_trip);
            let returning = self.returning().filter(|leader| leader.term >= vote.term);
            let returns = returning.is_some_and(|leader| leader.disk == own.member.disk);
            let is_overdue = returns || since.elapsed() >= self.node.settings.lease + writes;
            let mut step = decide(&self.key, (&own, &members), &others, self.node.cluster_id(), is_overdue);
            // The nodes may have turned out slower than they seemed when this replica stood.
            let is_electing = stood_at.is_some_and(|at| at.elapsed() < writes);
            if step == Step::Stand && (is_electing || returning.is_some() && !returns) {
                step = Step::Wait;
            }
            tracing::debug!(node = own.member.name, group = self.key.name, ?step, "no leader is known");
            let problem = match step {
                _ if own.is_in_doubt => Some(self.describe_doubt()),
                Step::Follow(leader) => match Box::pin(self.follow(leader)).await {
                    Ok(true) => return,
                    Ok(false) => None,
                    Err(error) => Some(error.to_string()),
                },
                Step::Forget => {
                    self.order(SUPERSEDED);
                    return std::future::pending().await;
                }
                Step::Found => {
                    Box::pin(self.found(&own, &others, since.elapsed())).await.err().map(|it| it.to_string())
                }
                Step::Stuck => {
                    since = Instant::now();
                    Some(self.describe_absence(&members, &others))
                }
                Step::Stand | Step::Wait => None,
            };
            self.set_following(Following::Nobody(problem));
            // A replica that reaches too few voters itself may still have the vote that another one needs.
            if matches!(step, Step::Stand | Step::Wait | Step::Stuck) && self.vote() == vote {
                self.end_lease().await;
            }
            let has_leader =
                || self.leading().is_some() || Some(self.vote()).is_some_and(|it| it.is_won && it != vote);
            if step == Step::Stand && self.raft.trigger().elect(true).await.is_ok() {
                tracing::info!(
                    node = own.member.name,
                    group = self.key.name,
                    term = vote.term + 1,
                    "standing"
                );
                stood_at = Some(Instant::now());
                let _ = timeout(elections.next_delay() + writes, self.wait_until(has_leader)).await;
                continue;
            }
            tokio::select! {
                biased;
                () = self.wait_until(has_leader) => {}
                () = self.has_company.notified() => {}
                _ = peers.changed() => backoff.reset(),
                () = sleep(backoff.next_delay()) => {}
            }
            // A vote for a candidate that is about to win needs time, too.
            if self.vote() != vote {
                since = Instant::now();
            }
        }
    }

    /// Makes openraft grant votes again, by a transfer from the last leader to itself. That changes nothing
    /// else, so after a false alarm the leader's next append renews the lease.
    async fn end_lease(&self) {
        let vote = self.vote();
        if vote.is_won && vote.leader != self.id {
            // It fails only if openraft has stopped, which ends the run.
            let _ = self
                .raft
                .handle_transfer_leader(TransferLeaderRequest::new(vote.into(), vote.leader, None))
                .await;
        }
    }

    /// Returns once the log has had entries or has lacked events for a while, and has heard of no commit. A leader
    /// announces each commit only once, so a broken connection or a restart can lose the last one.
    async fn miss_commit(&self) {
        let log = &self.machine.log;
        loop {
            let committed = log.state().committed;
            let own_end = self.machine.stream.committed();
            let lacks_events =
                matches!(*self.following.borrow(), Following::Leader { end, .. } if end > own_end);
            if committed >= log.state().last() && !lacks_events {
                log.activity()[3].notified().await;
                continue;
            }
            sleep(COMMIT_TIMEOUT).await;
            if log.state().committed == committed {
                return;
            }
        }
    }

    /// Keeps the leader's end current while this replica is behind. An earlier release refuses the call.
    async fn track_end(&self, leader: &Peer) -> std::convert::Infallible {
        while let Ok(Reply::Sequence(latest)) = self.call(leader, Call::WatchLag(self.id)).await {
            self.following.send_modify(|following| {
                if let Following::Leader { end, .. } = following {
                    *end = latest;
                }
            });
        }
        std::future::pending().await
    }

    /// Watches a leader until it is gone. Returns whether it has ever replied.
    async fn follow(&self, leader: &Standing) -> io::Result<bool> {
        let Ok(peer) = self.node.peers.get(leader.member.disk) else { return Ok(false) };
        if let Some(history) = leader.history.filter(|_| self.history().is_none()) {
            // Even a replica of the same history may have gone on alone, as a restored copy of its only voter.
            if self.machine.stream.committed() > 0
                && !self.origin(peer.member.disk, leader.history).await?.continues(&self.machine).await?
            {
                self.order(Order::Reopen(Repair::Restart(0)));
                return std::future::pending().await;
            }
            self.machine.log.adopt(history);
        }
        let (mut reports, mut known) = (self.report.subscribe(), None);
        let is_replaced = || Some(self.vote()).is_some_and(|vote| vote.is_won && vote > leader.vote);
        let mut tracking = std::pin::pin!(self.track_end(&peer));
        loop {
            let report = reports.borrow_and_update().clone();
            let reply = tokio::select! {
                biased;
                reply = self.call(&peer, Call::Watch(report, known)) => reply,
                () = self.wait_until(|| is_replaced() && known.is_some() || self.leading().is_some()) => break,
                _ = reports.changed() => continue,
                never = &mut tracking => match never {},
                () = self.miss_commit(), if known.is_some() => {
                    // The leader greets a new follower with its commit.
                    known = None;
                    continue;
                }
            };
            let Ok(Reply::View(view, end)) = reply else { break };
            known = Some(view);
            self.set_following(Following::Leader {
                member: peer.member.clone(),
                term: leader.vote.term,
                url: peer.url.clone(),
                view,
                end,
            });
            // A former leader may not know yet that it is one.
            if is_replaced() {
                known = None;
                break;
            }
        }
        if known.is_some() && self.vote().leader == leader.replica {
            self.end_lease().await;
        }
        self.set_following(Following::Nobody(None));
        Ok(known.is_some())
    }

    pub(crate) fn describe_absence(&self, members: &Members, others: &[Standing]) -> String {
        let own = self.history();
        if let Some(rival) = others.iter().find(|it| it.is_leader && own.is_some() && it.history != own) {
            return format!(
                "`{}` has another history, because it belongs to another cluster or was resolved at the same time; \
                 check `peers`, and run `disruptor cluster resolve` on the server whose events you want to keep",
                rival.member.name
            );
        }
        let is_here = |id| id == self.id || others.iter().any(|it| it.replica == id && !it.is_in_doubt);
        let missing: Vec<_> =
            members.voting().filter(|(id, _)| !is_here(*id)).map(|(_, it)| &*it.name).collect();
        let missing = if missing.is_empty() { "the other servers".to_owned() } else { missing.join(", ") };
        format!(
            "{}; check that {missing} run, can be reached, and have their data and free disk space. If a majority \
             is lost for good, run `disruptor cluster recover`",
            self.node.with_causes("too few replicas respond".to_owned())
        )
    }

    fn describe_doubt(&self) -> String {
        "this server's data directory is a copy, so it votes only once the other servers have a leader, or all \
         of them respond. If they are lost for good, run `disruptor cluster recover`"
            .to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Ballot, History, Id, Member};

    const HISTORY: History = History { cluster: 7, generation: 0, fork: 1 };

    fn voter(replica: u64, index: u64) -> Standing {
        let (history, last) = (Some(HISTORY), Some(Id { term: 1, leader: 1, index }));
        Standing { replica, history, last, has_applied: true, is_voter: true, ..Standing::default() }
    }

    fn step<'a>(own: &Standing, others: &'a [Standing], is_overdue: bool) -> Step<'a> {
        let members = Members::of_voters((1..=3).map(|id| (id, Member::default())).collect());
        decide(&Key::new("orders", 1), (own, &members), others, Some(7), is_overdue)
    }

    #[test]
    fn the_longest_log_stands_first_and_only_with_a_majority() {
        assert_eq!(step(&voter(1, 5), &[voter(2, 4)], false), Step::Stand);
        assert_eq!(step(&voter(2, 4), &[voter(1, 5)], false), Step::Wait);
        assert_eq!(step(&voter(2, 4), &[voter(1, 5)], true), Step::Stand);
        assert_eq!(step(&voter(1, 5), &[Standing { is_following: true, ..voter(2, 4) }], true), Step::Wait);
        for useless in [voter(9, 4), Standing { is_in_doubt: true, ..voter(2, 4) }] {
            assert_eq!(step(&voter(1, 5), &[useless], true), Step::Stuck);
        }
    }

    #[test]
    fn a_candidate_gets_time_to_win_before_a_better_replica_stands() {
        let vote = Ballot { term: 2, leader: 2, is_won: false };
        let (own, candidate) = (Standing { vote, ..voter(1, 5) }, [Standing { vote, ..voter(2, 4) }]);
        assert_eq!((step(&own, &candidate, false), step(&own, &candidate, true)), (Step::Wait, Step::Stand));
        let winner = [Standing { vote: Ballot { is_won: true, ..vote }, ..voter(2, 4) }];
        assert_eq!(step(&own, &winner, false), Step::Wait);
        let successor = Standing { vote, is_following: true, ..voter(2, 4) };
        assert_eq!(step(&own, &[successor, voter(3, 4)], false), Step::Wait);
        assert_eq!(step(&Standing { vote: winner[0].vote, ..voter(1, 5) }, &winner, false), Step::Stand);
        let later = Standing { vote: Ballot { term: 3, leader: 3, is_won: true }, ..own };
        assert_eq!(step(&later, &candidate, false), Step::Stand);
    }

    #[test]
    fn only_a_later_generation_of_the_same_cluster_replaces_a_history() {
        let leader = |history| [Standing { is_leader: true, history: Some(history), ..voter(2, 0) }];
        let (own, blank) = (voter(1, 5), Standing::default());
        assert_eq!(step(&own, &leader(History { generation: 1, ..HISTORY }), false), Step::Forget);
        for other in [History { fork: 2, ..HISTORY }, History { cluster: 8, generation: 1, fork: 1 }] {
            assert_eq!(step(&own, &leader(other), false), Step::Stuck);
        }
        assert_eq!(step(&blank, &leader(History { cluster: 8, ..HISTORY }), false), Step::Stuck);
        assert!(matches!(step(&blank, &leader(HISTORY), false), Step::Follow(_)));
        assert_eq!((step(&blank, &[voter(2, 0)], true), step(&blank, &[], true)), (Step::Stuck, Step::Found));
    }
}
