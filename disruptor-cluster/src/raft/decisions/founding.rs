//! Which replicas begin a group's log. The replica with the best past founds it, once every node that could
//! have a better one has responded.
//!
//! A *group* is the Raft group of one stream. To *found* it is to begin its log, and the *founders* are its
//! first voters. A replica's *past* says where the contents of its stream come from. From worst to best, that
//! is nowhere, an unreplicated stream, replication through NATS, or an earlier Raft log.

use std::time::Duration;

use crate::raft::formats::message::{Past, Standing};
use crate::raft::formats::types::Key;
use crate::replication::checkpoint::term::majority;

/// How long a new group waits for nodes that are connected, but haven't opened their replicas.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);

/// What is known about the nodes, counting this one.
#[derive(Clone, Copy)]
pub(crate) struct Census {
    /// How many nodes there are, and how many of them must be founders of an empty group.
    pub(crate) all: usize,
    pub(crate) needed: usize,
    pub(crate) connected: usize,
    /// How many nodes the settings name as peers.
    pub(crate) named: usize,
    /// Whether some node is known to have events of this stream.
    pub(crate) expects_events: bool,
    pub(crate) waited: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// This replica begins alone with its stream, which the others then copy.
    Alone,
    /// All replicas that respond begin as voters.
    Together,
    Wait,
    /// This many more nodes must respond.
    Lacks(usize),
    /// The replicas come from NATS, and only an operator can tell which of them to keep.
    Undecidable,
}

/// Returns what the replica `own` does next to begin its group's log. `others` are the replicas that have
/// responded to it, and none has a log.
pub(crate) fn decide(key: &Key, own: &Standing, others: &[Standing], census: Census) -> Step {
    let present = others.len() + 1;
    let best = best_replica(key, own, others);
    // The pipeline is known to have had events, but no replica that has responded can show that it has them.
    // So wait for the other nodes. If there are none, `Lacks(0)` makes the caller report the events as lost.
    if census.expects_events && best.past == Past::Nothing {
        return Step::Lacks(census.all.saturating_sub(present));
    }
    let needed = needed_responses(best, census);
    if present < needed {
        return Step::Lacks(needed - present);
    }
    if may_lack_events_from_nats(best, own, others, needed) {
        return Step::Undecidable;
    }
    // Only the best replica begins the log.
    if best.replica != own.replica {
        return Step::Wait;
    }
    // This replica is the best. If its stream has contents, it is the only founder, and the others copy them.
    if best.has_past() {
        return Step::Alone;
    }
    // All are empty. Connected nodes get some time to open their replicas, so that they begin as voters too.
    if present >= census.connected || census.waited >= PATIENCE { Step::Together } else { Step::Wait }
}

/// Returns the replica with the best past, and among those the one with the most events. `key.rank` breaks
/// ties: it is a pseudo-random number for each node, and all nodes compute the same numbers.
fn best_replica<'a>(key: &Key, own: &'a Standing, others: &'a [Standing]) -> &'a Standing {
    let all = others.iter().chain([own]);
    all.max_by_key(|it| (it.past, it.committed, key.rank(it.member.disk))).unwrap_or(own)
}

/// Whether a replica that comes from NATS may have acknowledged events that `best` lacks.
///
/// Such replicas are ordered by their ranks. A rank is reliable (`is_from_term`) if the replica had caught up
/// with a leader's term, and can still show that. If a majority of the `nodes` have reliable ranks, `best`
/// lacks nothing: each acknowledged event is on one of them, and `best` has the highest rank.
fn may_lack_events_from_nats(best: &Standing, own: &Standing, others: &[Standing], nodes: usize) -> bool {
    let all = || others.iter().chain([own]);
    let has_rank = |it: &&Standing| matches!(it.past, Past::Nats(rank) if rank.is_from_term());
    let has_ranked_majority = all().filter(has_rank).count() >= majority(nodes);
    // Otherwise a replica without a reliable rank may have more, as when it has lost its `replica.json`.
    !has_ranked_majority && all().any(|it| it.may_exceed_on_nats(best))
}

/// Returns how many nodes must respond before `best` may begin the log. That depends on where its events come
/// from.
fn needed_responses(best: &Standing, census: Census) -> usize {
    match best.past {
        // The stream wasn't replicated, so no other node has its events.
        Past::Local => 1,
        // If the stream was replicated, any node may have the only copy of an acknowledged event, so all must
        // respond. If it was replicated through NATS, that includes every node that the settings name.
        Past::Nats(_) => census.all.max(census.named),
        Past::Raft(_) => census.all,
        // The replica has events, but has lost the checkpoint that said where they come from.
        Past::Nothing if best.has_past() => census.all,
        // All replicas that have responded are empty, so the usual number of founders is enough.
        Past::Nothing => census.needed,
    }
}

/// Returns the generation with which a pipeline's group is founded, which is usually 0.
///
/// A group that a recovery has begun, as during a migration, has no founding in the list. So it is founded if
/// all its replicas lose their logs. That history must replace the one of the recovery, which a lost server
/// may still have.
pub(crate) fn founding_generation(own: &Standing, others: &[Standing]) -> u64 {
    let latest = others.iter().chain([own]).filter_map(Standing::generation).max();
    match latest {
        None | Some(0) => 0,
        Some(recovered) => recovered + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::History;
    use crate::replication::checkpoint::NatsCheckpoint;
    use crate::replication::checkpoint::term::Leader;

    #[test]
    fn a_replica_that_was_catching_up_on_nats_holds_up_no_founding_unless_it_is_longer() {
        let census = Census {
            all: 2,
            needed: 2,
            connected: 2,
            named: 2,
            expects_events: true,
            waited: Duration::ZERO,
        };
        let replica = |replica, epoch, committed| {
            let leader = Leader { epoch, node: String::new(), instance: 1, url: String::new(), next: 0 };
            let checkpoint = NatsCheckpoint { leader: Some(leader), ..NatsCheckpoint::default() };
            let rank = checkpoint.nats_rank().expect("it has had a leader").ending_at(committed);
            Standing { replica, past: Past::Nats(rank), committed, ..Standing::default() }
        };
        let ranked = replica(1, 7, 100);
        let step_beside =
            |unranked_end| decide(&Key::REGISTRY, &ranked, &[replica(2, 0, unranked_end)], census);
        assert_eq!(step_beside(100), Step::Alone);
        assert_eq!(step_beside(101), Step::Undecidable);
    }

    #[test]
    fn an_empty_group_needs_a_majority_and_one_with_a_past_needs_everyone() {
        let census = Census {
            all: 3,
            needed: 2,
            connected: 2,
            named: 3,
            expects_events: false,
            waited: Duration::ZERO,
        };
        let replica = |replica, past, committed| Standing { replica, past, committed, ..Standing::default() };
        let step = |own: &Standing, others: &[Standing], census| decide(&Key::REGISTRY, own, others, census);
        let blank = replica(1, Past::Nothing, 0);
        let local = replica(2, Past::Local, 0);
        let others = [replica(3, Past::Nothing, 0)];
        let past = Past::Raft(History::begin(1, 0));
        assert_eq!(
            (step(&blank, &[], census), step(&blank, &others, census)),
            (Step::Lacks(1), Step::Together)
        );
        assert_eq!(step(&blank, &others, Census { connected: 3, ..census }), Step::Wait);
        assert_eq!(step(&blank, &others, Census { expects_events: true, ..census }), Step::Lacks(1));
        assert_eq!(
            (step(&local, &[], census), step(&blank, std::slice::from_ref(&local), census)),
            (Step::Alone, Step::Wait)
        );
        let forgetful = replica(6, Past::Nothing, 9);
        assert_eq!(step(&forgetful, &others, census), Step::Lacks(1));
        assert_eq!(step(&forgetful, &[blank.clone(), replica(7, Past::Nothing, 8)], census), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &others, census), Step::Lacks(1));
        assert_eq!(step(&replica(4, past, 9), &[blank.clone(), replica(5, past, 8)], census), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &[blank, replica(5, past, 10)], census), Step::Wait);
    }
}
