//! Which gap a damaged replica must fill, and whether the others can do without its vote.

use std::ops::Range;

use disruptor_engine::Sequence;

use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{Applied, HistoryId};

/// Returns the sequence up to which other replicas must fill a gap in the events. Returns `None` if Raft's
/// log still has the `lost` events, and all later ones. `is_at_end` says that nothing intact follows the gap.
pub(crate) fn fill_end(lost: Range<Sequence>, is_at_end: bool, checkpoint: &Applied) -> Option<Sequence> {
    // Before the first entry is applied, the events may date from before the log.
    if checkpoint.last.is_none() {
        return Some(lost.end);
    }
    // The journal may have lost more than it can tell, so fill it up to where the log takes over.
    (lost.start < checkpoint.next).then_some(if is_at_end { checkpoint.next } else { lost.end })
}

/// Whether the `others` can go on without a damaged replica, so that it may give up its data and its vote.
/// `own` is that replica's history (the id of its Raft log).
///
/// The `others` must include a leader that:
/// - is ready to serve
/// - has the history `own`, or a later one
/// - has a majority of its voters among the `others`
pub(crate) fn is_dispensable(own: Option<HistoryId>, others: &[Standing]) -> bool {
    let continues = |leader: &Standing| {
        leader.history.zip(own).is_none_or(|(theirs, own)| theirs == own || theirs.supersedes(own))
    };
    others.iter().any(|it| it.is_leader && it.is_ready && continues(it) && has_majority(it, others))
}

/// Whether one of `replicas` leads, and can go on leading with only these replicas.
///
/// A claim to lead isn't enough, because a leader that has lost its majority steps down only after seconds.
pub(crate) fn has_leader_with_majority(replicas: &[Standing]) -> bool {
    replicas.iter().any(|it| it.is_leader && has_majority(it, replicas))
}

/// Whether more than half of the leader's voters are among `replicas`, share its history, and can vote.
fn has_majority(leader: &Standing, replicas: &[Standing]) -> bool {
    // A replica whose disk may be an outdated copy (`is_in_doubt`) refuses all messages of Raft.
    let can_vote = |it: &&Standing| it.is_voter && !it.is_in_doubt && it.history == leader.history;
    2 * replicas.iter().filter(can_vote).count() > leader.voters
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::Id;

    #[test]
    fn only_events_that_the_log_still_has_are_cut_off_without_another_copy() {
        let applied =
            Applied { last: Some(Id { term: 1, leader: 1, index: 5 }), next: 10, ..Applied::default() };
        assert_eq!(fill_end(10..12, true, &applied), None);
        assert_eq!(fill_end(9..9, true, &applied), Some(10));
        assert_eq!(fill_end(3..5, false, &applied), Some(5));
        assert_eq!(fill_end(10..12, true, &Applied::default()), Some(12));
    }

    #[test]
    fn a_replica_gives_up_its_vote_only_for_an_intact_leader_whose_majority_is_not_in_doubt() {
        let history = Some(HistoryId::begin(1, 0));
        let voter = Standing { history, is_voter: true, is_ready: true, voters: 3, ..Standing::default() };
        let leader = Standing { is_leader: true, ..voter.clone() };
        assert!(is_dispensable(history, &[leader.clone(), voter.clone()]));
        assert!(!is_dispensable(history, std::slice::from_ref(&leader)));
        assert!(!is_dispensable(history, &[voter.clone(), voter.clone()]));
        assert!(!is_dispensable(history, &[Standing { is_ready: false, ..leader.clone() }, voter.clone()]));
        assert!(!is_dispensable(Some(HistoryId::begin(2, 0)), &[leader.clone(), voter.clone()]));

        let copy = Standing { is_in_doubt: true, ..voter.clone() };
        assert!(has_leader_with_majority(&[leader.clone(), voter]));
        assert!(!has_leader_with_majority(std::slice::from_ref(&leader)));
        let with_copy = [leader, copy];
        assert!(!has_leader_with_majority(&with_copy));
        assert!(!is_dispensable(history, &with_copy));
    }
}
