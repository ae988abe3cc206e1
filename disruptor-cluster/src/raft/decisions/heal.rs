//! What a damaged replica needs, and whether the others can do without its vote.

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
    pub(crate) is_at_end: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// The disk has failed only for a while.
    Nothing,
    Cut,
    /// The events or dead letters below this sequence.
    Patch(Sequence),
    Files(String),
    LastResort,
}

/// Returns what would repair a damaged part.
///
/// `lost` is `None` if the part has no journal, or its journal has no gap.
pub(crate) fn decide(part: &Part, lost: Option<Lost>, checkpoint: &Checkpoint) -> Need {
    // The log has the events from this sequence on. Without an applied entry, the stream may have events that
    // no log has brought.
    let log_start = if checkpoint.applied.last.is_some() { Some(checkpoint.applied.next) } else { None };
    match (part, lost) {
        (Part::Consumer(name), _) => Need::Files(name.clone()),
        (Part::Timers, _) => Need::LastResort,
        (_, None) => Need::Nothing,
        (Part::Events, Some(lost)) => match log_start {
            // The log still has every event that a cut removes.
            Some(log_start) if lost.events.start >= log_start => Need::Cut,
            // No event follows the gap, so the journal must be filled up to where the log takes over.
            Some(log_start) if lost.is_at_end => Need::Patch(log_start),
            _ => Need::Patch(lost.events.end),
        },
        // No later letter shows whether another replica has numbered its letters alike.
        (Part::DeadLetters, Some(lost)) if lost.is_at_end && !lost.events.is_empty() => Need::LastResort,
        (Part::DeadLetters, Some(lost)) => Need::Patch(lost.events.end),
    }
}

/// Whether a damaged replica with the history `own` may give up its data and its vote. It may if one of the
/// `others` is a ready leader of the same history or of one that replaces it, and that leader has a majority
/// among the `others`.
pub(crate) fn is_dispensable(own: Option<History>, others: &[Standing]) -> bool {
    let continues_own_history = |leader: &Standing| {
        own.zip(leader.history).is_none_or(|(own, theirs)| theirs == own || theirs.supersedes(own))
    };
    let has_majority = |leader: &Standing| {
        let voters = others.iter().filter(|it| it.is_voter && it.history == leader.history);
        2 * voters.count() > leader.voters
    };
    others.iter().any(|it| it.is_leader && it.is_ready && continues_own_history(it) && has_majority(it))
}

/// Whether both batches have the dead letter with this number, with the same payload. The times aren't
/// compared, because each replica gives a dead letter its own time.
pub(crate) fn is_same_letter(own: &Batch, theirs: &Batch, number: Sequence) -> bool {
    let payload = |batch: &Batch| Some(Event::decode(number, batch.get(number)?)?.payload().to_vec());
    payload(own).is_some_and(|own| Some(own) == payload(theirs))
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
}
