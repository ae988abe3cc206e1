//! What a replica without a leader does next.
//!
//! This decides only when a replica stands. openraft elects no replica that lacks a committed entry, as long
//! as no voter forgets its votes or entries. An outdated copy of a disk has forgotten some, so a replica
//! whose disk is in doubt never stands.

use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{Key, Members};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    Follow(&'a Standing),
    /// The replica's history has been replaced, or has never begun.
    Forget,
    Stand,
    /// No replica that responds has a log, so the group has yet to be founded.
    Found,
    /// Another replica is about to stand, or to notice that its leader is gone.
    Wait,
    /// Too few voters respond.
    Stuck,
}

/// Returns the next step of the replica `own`, given the `others` that respond.
///
/// A pipeline's leader must belong to this node's `cluster`. With `may_preempt`, `own` stands even if another
/// replica is a better candidate, or stands already.
pub(crate) fn decide<'a>(
    key: &Key,
    own: &Standing,
    members: &Members,
    others: &'a [Standing],
    cluster: Option<u64>,
    may_preempt: bool,
) -> Step<'a> {
    let leaders = || others.iter().filter(|it| it.is_leader);
    let of_cluster =
        leaders().filter(|it| it.history.is_some_and(|it| *key == Key::LIST || cluster == Some(it.cluster)));
    let latest_leader = of_cluster.max_by_key(|it| (it.history, it.vote));
    let mut histories = others.iter().filter_map(|it| it.history);
    let Some(history) = own.history else {
        // If the group exists, this replica can join it only through a leader.
        return latest_leader
            .map_or(if histories.next().is_some() { Step::Stuck } else { Step::Found }, Step::Follow);
    };
    if histories.any(|theirs| theirs.supersedes(history)) {
        return Step::Forget;
    }
    if let Some(leader) = leaders().filter(|it| it.history == own.history).max_by_key(|it| it.vote) {
        return Step::Follow(leader);
    }
    if !own.has_applied && latest_leader.is_some() {
        return Step::Forget;
    }
    // A founding member has no history until its first vote.
    let eligible = || {
        others.iter().chain([own]).filter(|it| !it.is_in_doubt && it.history.is_none_or(|it| it == history))
    };
    if !members.is_majority(|id| eligible().any(|it| it.replica == id)) {
        return Step::Stuck;
    }
    // A replica that still hears from a leader would refuse its vote.
    let leaderless = || eligible().filter(|it| !it.is_following);
    let can_win =
        own.is_voter && !own.is_in_doubt && members.is_majority(|id| leaderless().any(|it| it.replica == id));
    // A new election would depose a candidate. In a handover, that may still count as following.
    let has_candidate = eligible().any(|it| it.replica != own.replica && is_candidate(it, own));
    let best = leaderless()
        .filter(|it| it.is_voter)
        .max_by_key(|it| (it.last, it.is_ready, key.tie_breaker(it.member.disk)));
    let is_first_choice = !has_candidate && best.is_some_and(|best| best.replica == own.replica);
    if can_win && (may_preempt || is_first_choice) { Step::Stand } else { Step::Wait }
}

fn is_candidate(other: &Standing, own: &Standing) -> bool {
    // With a vote that `own` hasn't seen, it may even have won, and still be syncing before it says so.
    other.vote.leader == other.replica
        && (other.vote > own.vote || other.vote == own.vote && !other.vote.is_won)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Ballot, HistoryId, Id, Member};

    const HISTORY: HistoryId = HistoryId { cluster: 7, generation: 0, fork: 1 };

    fn voter(replica: u64, index: u64) -> Standing {
        let history = Some(HISTORY);
        let last = Some(Id { term: 1, leader: 1, index });
        Standing { replica, history, last, has_applied: true, is_voter: true, ..Standing::default() }
    }

    fn step<'a>(own: &Standing, others: &'a [Standing], may_preempt: bool) -> Step<'a> {
        let members = Members::of_voters((1..=3).map(|id| (id, Member::default())).collect());
        decide(&Key::new("orders", 1), own, &members, others, Some(7), may_preempt)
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
    fn a_replica_in_doubt_leaves_the_election_to_the_others() {
        let copy = Standing { is_in_doubt: true, ..voter(1, 6) };
        assert_eq!(step(&copy, &[voter(2, 5), voter(3, 4)], true), Step::Wait);
        assert_eq!(step(&copy, &[voter(3, 4)], true), Step::Stuck);
        assert_eq!(step(&voter(2, 5), &[copy, voter(3, 4)], false), Step::Stand);
    }

    #[test]
    fn a_candidate_gets_time_to_win_before_a_better_replica_stands() {
        let vote = Ballot { term: 2, leader: 2, is_won: false };
        let own = Standing { vote, ..voter(1, 5) };
        let candidate = [Standing { vote, ..voter(2, 4) }];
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
        let own = voter(1, 5);
        let blank = Standing::default();
        assert_eq!(step(&own, &leader(HistoryId { generation: 1, ..HISTORY }), false), Step::Forget);
        for other in [HistoryId { fork: 2, ..HISTORY }, HistoryId { cluster: 8, generation: 1, fork: 1 }] {
            assert_eq!(step(&own, &leader(other), false), Step::Stuck);
        }
        assert_eq!(step(&blank, &leader(HistoryId { cluster: 8, ..HISTORY }), false), Step::Stuck);
        assert!(matches!(step(&blank, &leader(HISTORY), false), Step::Follow(_)));
        assert_eq!((step(&blank, &[voter(2, 0)], true), step(&blank, &[], true)), (Step::Stuck, Step::Found));
    }
}
