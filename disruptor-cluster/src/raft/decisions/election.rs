//! What a replica without a leader does next.
//!
//! A replica *stands* when it starts an election as a candidate. It first surveys the other replicas of its
//! Raft *group*, and each responds with its state, a `Standing`. A *history* is the id of a Raft log.
//! Replicas of different histories never exchange votes or entries.
//!
//! This decides only *when* a replica stands. openraft elects no replica that lacks a committed entry, as
//! long as no voter forgets its votes or entries. A disk is *in doubt* if it may be an outdated copy, which
//! has forgotten some. So a replica with such a disk never stands.

use std::cmp::Ordering;

use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{History, Key, Members};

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

/// Returns the next step of the replica `own` in the Raft group `key`. `others` are the replicas that have
/// reported their state.
///
/// - `cluster` is the id of this node's cluster, to which a pipeline's leader must belong.
/// - With `ignores_other_candidates`, `own` starts an election even if another replica is a better candidate,
///   or has already started one.
pub(crate) fn decide<'a>(
    key: &Key,
    own: &Standing,
    members: &Members,
    others: &'a [Standing],
    cluster: Option<u64>,
    ignores_other_candidates: bool,
) -> Step<'a> {
    let cluster_leader = latest_leader_of_cluster(key, others, cluster);
    // A `history` is the id of a Raft log. A replica has none until it joins the group.
    let Some(history) = own.history else { return decide_without_history(cluster_leader, others) };
    // An operator has chosen another replica's history to replace this one.
    if others.iter().filter_map(|it| it.history).any(|theirs| theirs.supersedes(history)) {
        return Step::Forget;
    }
    if let Some(leader) = latest_leader_of_history(others, history) {
        return Step::Follow(leader);
    }
    // Nobody leads this replica's history. If the replica has applied no entry yet, it gives that history up
    // in favour of one that has a leader.
    let has_leader_in_other_history = cluster_leader.is_some();
    if !own.has_applied && has_leader_in_other_history {
        return Step::Forget;
    }
    decide_election(key, own, history, members, others, ignores_other_candidates)
}

/// Returns the latest leader of the Raft group `key` among the `others`.
fn latest_leader_of_cluster<'a>(
    key: &Key,
    others: &'a [Standing],
    cluster: Option<u64>,
) -> Option<&'a Standing> {
    // A pipeline's leader must belong to `cluster`. The group `Key::LIST`, which replicates the list of
    // pipelines, accepts a leader from any cluster.
    let is_list = *key == Key::LIST;
    let is_acceptable = |history: History| is_list || cluster == Some(history.cluster);
    let leaders = others.iter().filter(|other| other.is_leader && other.history.is_some_and(is_acceptable));
    // Several replicas can claim to lead. Prefer the latest Raft log (`history`), then the latest vote.
    leaders.max_by_key(|leader| (leader.history, leader.vote))
}

/// Returns the leader of this history that has the latest vote.
fn latest_leader_of_history(others: &[Standing], history: History) -> Option<&Standing> {
    others.iter().filter(|it| it.is_leader && it.history == Some(history)).max_by_key(|it| it.vote)
}

/// Returns the next step of a replica that hasn't joined a group yet.
fn decide_without_history<'a>(leader: Option<&'a Standing>, others: &[Standing]) -> Step<'a> {
    let has_log = others.iter().any(|it| it.history.is_some());
    match leader {
        Some(leader) => Step::Follow(leader),
        // The group exists, but has no leader through which this replica could join.
        None if has_log => Step::Stuck,
        // No replica that responds has a log, so the group has yet to be founded.
        None => Step::Found,
    }
}

/// Decides whether the replica `own` starts an election (`Stand`), given that its `history` has no leader.
fn decide_election(
    key: &Key,
    own: &Standing,
    history: History,
    members: &Members,
    others: &[Standing],
    ignores_other_candidates: bool,
) -> Step<'static> {
    let eligible = others.iter().chain([own]).filter(|it| is_eligible(it, history));
    if !are_majority(members, eligible.clone()) {
        return Step::Stuck;
    }
    // A candidate votes for itself, so it must be allowed to vote. `is_in_doubt` forbids voting: the
    // replica's disk may be an outdated copy that has forgotten votes.
    if !own.is_voter || own.is_in_doubt {
        return Step::Wait;
    }
    // A replica that still hears from a leader would refuse to vote, so wait until a majority has no leader.
    let leaderless = eligible.clone().filter(|it| !it.is_following);
    if !are_majority(members, leaderless.clone()) {
        return Step::Wait;
    }
    if ignores_other_candidates {
        return Step::Stand;
    }
    // Wait if another replica is a candidate already, because a new election would depose that candidate.
    // Search all of `eligible`, and not only `leaderless`: in a handover, the successor may be a candidate
    // and still report `is_following`.
    let mut eligible_others = eligible.filter(|it| it.replica != own.replica);
    if eligible_others.any(|it| is_candidate(it, own)) {
        return Step::Wait;
    }
    // The best candidate has the latest log entry. In a tie, one that is ready to serve wins.
    let voters = leaderless.filter(|it| it.is_voter);
    let best = voters.max_by_key(|it| (it.last, it.is_ready, key.tie_breaker(it.member.disk)));
    if best.is_some_and(|best| best.replica == own.replica) { Step::Stand } else { Step::Wait }
}

/// Whether a replica may take part in an election of this history.
fn is_eligible(replica: &Standing, history: History) -> bool {
    // A replica without a history counts too, because a founding member has none until its first vote.
    !replica.is_in_doubt && replica.history.is_none_or(|theirs| theirs == history)
}

/// Whether these replicas include a majority of the voters.
fn are_majority<'a>(members: &Members, replicas: impl Iterator<Item = &'a Standing> + Clone) -> bool {
    members.is_majority(|id| replicas.clone().any(|it| it.replica == id))
}

/// Whether the replica `own` should regard `other` as a candidate in a running election.
fn is_candidate(other: &Standing, own: &Standing) -> bool {
    // `vote.leader` is the replica that got the vote, whether or not it has won.
    let votes_for_itself = other.vote.leader == other.replica;
    if !votes_for_itself {
        return false;
    }
    match other.vote.cmp(&own.vote) {
        // `own` hasn't seen this vote yet. `other` may even have won already, and still be syncing to its
        // disk before it tells the other replicas. So it counts as a candidate either way.
        Ordering::Greater => true,
        // Both know the same vote. If it was won, that election is over, and `other` is a former leader.
        Ordering::Equal => !other.vote.is_won,
        Ordering::Less => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Ballot, Id, Member};

    const HISTORY: History = History { cluster: 7, generation: 0, fork: 1 };

    fn voter(replica: u64, index: u64) -> Standing {
        let history = Some(HISTORY);
        let last = Some(Id { term: 1, leader: 1, index });
        Standing { replica, history, last, has_applied: true, is_voter: true, ..Standing::default() }
    }

    fn step<'a>(own: &Standing, others: &'a [Standing], ignores_other_candidates: bool) -> Step<'a> {
        let members = Members::of_voters((1..=3).map(|id| (id, Member::default())).collect());
        decide(&Key::new("orders", 1), own, &members, others, Some(7), ignores_other_candidates)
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
        assert_eq!(step(&own, &leader(History { generation: 1, ..HISTORY }), false), Step::Forget);
        for other in [History { fork: 2, ..HISTORY }, History { cluster: 8, generation: 1, fork: 1 }] {
            assert_eq!(step(&own, &leader(other), false), Step::Stuck);
        }
        assert_eq!(step(&blank, &leader(History { cluster: 8, ..HISTORY }), false), Step::Stuck);
        assert!(matches!(step(&blank, &leader(HISTORY), false), Step::Follow(_)));
        assert_eq!((step(&blank, &[voter(2, 0)], true), step(&blank, &[], true)), (Step::Stuck, Step::Found));
    }
}
