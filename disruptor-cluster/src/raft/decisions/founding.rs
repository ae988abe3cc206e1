//! Which replicas begin a group's log. The replica with the best past founds it, once every node that could
//! have a better one has responded.
//!
//! A *group* is the Raft group of one stream. To *found* it is to begin its log, and the *founders* are its
//! first voters. A replica's *past* says where the contents of its stream come from. From worst to best, that
//! is nowhere, an unreplicated stream, replication through NATS, or an earlier Raft log.

use std::time::Duration;

use crate::raft::formats::message::{Past, Standing};
use crate::raft::formats::types::Key;

/// How long a new group waits for nodes that are connected, but haven't opened their replicas.
pub(crate) const PATIENCE: Duration = Duration::from_secs(1);

/// What is known about the nodes, counting this one.
#[derive(Clone, Copy)]
pub(crate) struct Census {
    pub(crate) all_nodes: usize,
    /// How many founders an empty group needs.
    pub(crate) min_founders: usize,
    pub(crate) connected: usize,
    /// How many nodes the settings expect, or last voted on NATS if that is more.
    pub(crate) expected: usize,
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
    LacksResponses(usize),
    /// The replicas come from NATS, and only an operator can tell which of them to keep.
    Undecidable,
}

/// Returns what the replica `own` does next to begin its group's Raft log. `others` are the replicas that
/// have responded to `own`. None of them has a log yet.
pub(crate) fn decide(key: &Key, own: &Standing, others: &[Standing], census: Census) -> Step {
    let responded = others.len() + 1;
    let best = best_replica(key, own, others);
    // The stream is known to have had events, but even `best` has no record of them (`past`). So wait for the
    // remaining nodes. `LacksResponses(0)` means that none remain, and that the events count as lost.
    if census.expects_events && best.past == Past::Nothing {
        return Step::LacksResponses(census.all_nodes.saturating_sub(responded));
    }
    let needed = needed_responses(best, census);
    if responded < needed {
        return Step::LacksResponses(needed - responded);
    }
    // This check matters only if `best` was replicated through NATS, and then `needed` counts all nodes.
    if may_lack_events_from_nats(best, own, others, needed) {
        return Step::Undecidable;
    }
    // Only the best replica begins the log.
    if best.replica != own.replica {
        return Step::Wait;
    }
    // `own` is the best. If its stream has contents, it begins alone, and the other replicas copy the stream.
    if best.has_contents() {
        return Step::Alone;
    }
    // All replicas are empty. A node may be connected, but not have opened its replica yet. Give such a node
    // some time to respond, so that it begins as a voter too.
    let awaits_connected_nodes = responded < census.connected && census.waited < PATIENCE;
    if awaits_connected_nodes { Step::Wait } else { Step::Together }
}

/// Returns the replica that should begin the log. The replicas are ranked first by where their events come
/// from (`past`), and then by how many events they have committed.
fn best_replica<'a>(key: &Key, own: &'a Standing, others: &'a [Standing]) -> &'a Standing {
    let all = others.iter().chain([own]);
    all.max_by_key(|it| (it.past, it.committed, key.tie_breaker(it.member.disk))).unwrap_or(own)
}

/// Whether `best` may lack events that another replica acknowledged while the stream was replicated through
/// NATS. `nodes` counts all nodes, whether or not they have responded.
fn may_lack_events_from_nats(best: &Standing, own: &Standing, others: &[Standing], nodes: usize) -> bool {
    let replicas = || others.iter().chain([own]);
    // A replica's `rank` says how up to date it is, and `best` has the highest. A rank is reliable only if
    // the replica had caught up with the leader of some term.
    let has_reliable_rank =
        |replica: &&Standing| matches!(replica.past, Past::Nats(rank) if rank.is_from_term());
    if replicas().filter(has_reliable_rank).count() > nodes / 2 {
        // Each acknowledged event is on some replica of this majority. `best` ranks at least as high as that
        // replica, and so has the event too.
        return false;
    }
    // A replica whose rank is unreliable may have events that `best` lacks. For example, a replica that loses
    // the file `replica.json` loses its rank, but keeps its events.
    replicas().any(|replica| replica.may_exceed_on_nats(best))
}

/// Returns how many nodes must respond before `best` may begin the log. That depends on where its events come
/// from.
fn needed_responses(best: &Standing, census: Census) -> usize {
    match best.past {
        // The stream wasn't replicated, so no other node has its events.
        Past::Local => 1,
        // If the stream was replicated, any node may have the only copy of an acknowledged event, so all must
        // respond. Those of a cluster on NATS may not all have joined the list yet.
        Past::Nats(_) => census.all_nodes.max(census.expected),
        Past::Raft(_) => census.all_nodes,
        // The replica has events, but has lost the checkpoint that said where they come from.
        Past::Nothing if best.has_contents() => census.all_nodes,
        // All replicas that have responded are empty.
        Past::Nothing => census.min_founders,
    }
}

/// Returns the generation of the Raft log that a pipeline's group is about to begin, which is usually 0. A
/// log with a higher generation supersedes one with a lower generation.
pub(crate) fn founding_generation(own: &Standing, others: &[Standing]) -> u64 {
    let latest = others.iter().chain([own]).filter_map(Standing::generation).max();
    match latest {
        None | Some(0) => 0,
        // An operator's recovery began a log with this generation. The list of pipelines doesn't record that
        // log, so the group begins anew once all its replicas have lost their logs. But a lost server may
        // still come back with the recovery's log, and the new log must supersede it.
        Some(recovered) => recovered + 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::History;
    use crate::replication::replica_file::ReplicaFile;

    #[test]
    fn a_replica_that_was_catching_up_on_nats_holds_up_no_founding_unless_it_is_longer() {
        let census = Census {
            all_nodes: 2,
            min_founders: 2,
            connected: 2,
            expected: 2,
            expects_events: true,
            waited: Duration::ZERO,
        };
        let replica = |replica, epoch, committed| {
            let file = serde_json::json!({ "log_id": 1, "leader": { "epoch": epoch, "instance": 1 } });
            let file: ReplicaFile = serde_json::from_value(file).expect("valid");
            let rank = file.nats_rank().expect("it has had a leader").ending_at(committed);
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
            all_nodes: 3,
            min_founders: 2,
            connected: 2,
            expected: 3,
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
            (Step::LacksResponses(1), Step::Together)
        );
        assert_eq!(step(&blank, &others, Census { connected: 3, ..census }), Step::Wait);
        assert_eq!(step(&blank, &others, Census { expects_events: true, ..census }), Step::LacksResponses(1));
        assert_eq!(
            (step(&local, &[], census), step(&blank, std::slice::from_ref(&local), census)),
            (Step::Alone, Step::Wait)
        );
        let forgetful = replica(6, Past::Nothing, 9);
        assert_eq!(step(&forgetful, &others, census), Step::LacksResponses(1));
        assert_eq!(step(&forgetful, &[blank.clone(), replica(7, Past::Nothing, 8)], census), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &others, census), Step::LacksResponses(1));
        assert_eq!(step(&replica(4, past, 9), &[blank.clone(), replica(5, past, 8)], census), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &[blank, replica(5, past, 10)], census), Step::Wait);
    }
}
