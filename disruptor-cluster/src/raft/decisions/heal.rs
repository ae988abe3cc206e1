//! What a damaged replica needs, and whether the others can do without its vote.
//!
//! A `History` is the id of a Raft log, and not a list of events. Replicas with different histories never
//! exchange votes or entries. A `Standing` is what a replica reports about itself.

use std::ops::Range;

use disruptor_engine::replica::Batch;
use disruptor_engine::{Event, Sequence};

use crate::raft::formats::checkpoint::Checkpoint;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::History;
use crate::replication::repair::Part;

/// The gap in a journal.
pub(crate) struct Lost {
    pub(crate) events: Range<Sequence>,
    /// Whether nothing intact follows the gap.
    pub(crate) is_at_end: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// No repair, because the disk has failed only for a while.
    Nothing,
    /// Cut the journal off at its gap. Raft's log then brings the events back.
    Cut,
    /// Fill the gap with another replica's events or dead letters, up to this sequence.
    Patch(Sequence),
    /// Copy the files of the consumer with this name from another replica.
    Files(String),
    /// No copy can repair the part. The replica must give up the damaged data, and its vote until it has
    /// caught up.
    LastResort,
}

/// Returns what would repair a damaged part.
///
/// `lost` is `None` if the part has no journal, or its journal has no gap.
pub(crate) fn decide(part: &Part, lost: Option<Lost>, checkpoint: &Checkpoint) -> Need {
    match (part, lost) {
        (Part::Consumer(name), _) => Need::Files(name.clone()),
        (Part::Timers, _) => Need::LastResort,
        (Part::Events, Some(lost)) => need_for_events(&lost, checkpoint),
        (Part::DeadLetters, Some(lost)) => need_for_dead_letters(&lost),
        (Part::Events | Part::DeadLetters, None) => Need::Nothing,
    }
}

/// Returns what would repair a gap in the journal of events:
///
/// - `Cut` ends the journal at the gap. Raft's log then brings the lost events back.
/// - `Patch(end)` fills the gap up to `end` from another replica.
fn need_for_events(lost: &Lost, checkpoint: &Checkpoint) -> Need {
    // If no log entry was applied yet, the stream's events may never have been in Raft's log. For example,
    // they may date from before the stream was replicated. So don't cut.
    if checkpoint.applied.last.is_none() {
        return Need::Patch(lost.events.end);
    }
    // Raft's log can bring back the events from this sequence on. Earlier ones must come from a journal.
    let log_start = checkpoint.applied.next;
    if lost.events.start >= log_start {
        Need::Cut
    } else if lost.is_at_end {
        // Nothing intact follows the gap, so events after `lost.events` might be lost too. Fill the journal
        // up to where the log takes over.
        Need::Patch(log_start)
    } else {
        Need::Patch(lost.events.end)
    }
}

/// Returns what would repair a gap in the journal of dead letters.
fn need_for_dead_letters(lost: &Lost) -> Need {
    // In this journal, the "events" are the letters.
    let lost_letters = &lost.events;
    let has_lost_last_letters = lost.is_at_end && !lost_letters.is_empty();
    if has_lost_last_letters {
        // Each replica numbers its own letters, so a patch must come from a replica with the same numbers.
        // Finding one takes a comparison of the letter after the gap. Here there is no such letter.
        return Need::LastResort;
    }
    Need::Patch(lost_letters.end)
}

/// Whether the `others` can go on without a damaged replica, so that it may give up its data and its vote.
/// `own` is that replica's history (the id of its Raft log).
///
/// The `others` must include a leader that:
/// - is ready to serve
/// - has the history `own`, or a later one
/// - has a majority of its voters among the `others`
pub(crate) fn is_dispensable(own: Option<History>, others: &[Standing]) -> bool {
    let mut ready_leaders = others.iter().filter(|it| it.is_leader && it.is_ready);
    ready_leaders.any(|leader| continues_history(leader, own) && has_majority(leader, others))
}

/// Whether the leader's history is `own`, or a later generation that an operator has begun in its place. Also
/// true if either side has no history yet.
fn continues_history(leader: &Standing, own: Option<History>) -> bool {
    let (Some(theirs), Some(own)) = (leader.history, own) else { return true };
    theirs == own || theirs.supersedes(own)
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

/// Whether both batches have the dead letter with this number, with the same payload. The times aren't
/// compared, because each replica gives a dead letter its own time.
pub(crate) fn is_same_letter(own: &Batch, theirs: &Batch, number: Sequence) -> bool {
    let payload_in = |batch: &Batch| {
        let letter = Event::decode(number, batch.get(number)?)?;
        Some(letter.payload().to_vec())
    };
    let Some(own_payload) = payload_in(own) else { return false };
    payload_in(theirs) == Some(own_payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Applied, Id};

    #[test]
    fn only_events_that_the_log_still_has_are_cut_off_without_another_copy() {
        let last = Some(Id { term: 1, leader: 1, index: 5 });
        let applied =
            Checkpoint { applied: Applied { last, next: 10, ..Applied::default() }, ..Checkpoint::default() };
        let need = |events, is_at_end, checkpoint| {
            decide(&Part::Events, Some(Lost { events, is_at_end }), checkpoint)
        };
        assert_eq!(need(10..12, true, &applied), Need::Cut);
        assert_eq!(need(9..9, true, &applied), Need::Patch(10));
        assert_eq!(need(3..5, false, &applied), Need::Patch(5));
        assert_eq!(need(10..12, true, &Checkpoint::default()), Need::Patch(12));
    }

    #[test]
    fn a_replica_gives_up_its_vote_only_for_an_intact_leader_with_a_majority() {
        let history = Some(History::begin(1, 0));
        let voter = Standing { history, is_voter: true, is_ready: true, voters: 3, ..Standing::default() };
        let leader = Standing { is_leader: true, ..voter.clone() };
        assert!(is_dispensable(history, &[leader.clone(), voter.clone()]));
        assert!(!is_dispensable(history, std::slice::from_ref(&leader)));
        assert!(!is_dispensable(history, &[voter.clone(), voter.clone()]));
        assert!(!is_dispensable(history, &[Standing { is_ready: false, ..leader.clone() }, voter.clone()]));
        assert!(!is_dispensable(Some(History::begin(2, 0)), &[leader, voter]));
    }

    #[test]
    fn a_leader_has_no_majority_by_its_claim_or_with_a_voter_in_doubt() {
        let history = Some(History::begin(1, 0));
        let voter = Standing { history, is_voter: true, is_ready: true, voters: 3, ..Standing::default() };
        let leader = Standing { is_leader: true, ..voter.clone() };
        let copy = Standing { is_in_doubt: true, ..voter.clone() };
        assert!(has_leader_with_majority(&[leader.clone(), voter]));
        assert!(!has_leader_with_majority(std::slice::from_ref(&leader)));
        let with_copy = [leader, copy];
        assert!(!has_leader_with_majority(&with_copy));
        assert!(!is_dispensable(history, &with_copy));
    }
}
