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
    pub(crate) all_nodes: usize,
    /// How many founders an empty group needs.
    pub(crate) min_founders: usize,
    pub(crate) connected: usize,
    /// How many nodes the settings name as peers.
    pub(crate) named_in_settings: usize,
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

/// Returns what the replica `own` does next to begin its group's log. `others` are the replicas that have
/// responded to it, and none has a log.
pub(crate) fn decide(key: &Key, own: &Standing, others: &[Standing], census: Census) -> Step {
    let responded = others.len() + 1;
    let best = best_replica(key, own, others);
    // The pipeline is known to have had events, but no replica that has responded can show that it has them.
    // So wait for the other nodes. If none is missing, the caller reports the events as lost.
    if census.expects_events && best.past == Past::Nothing {
        return Step::LacksResponses(census.all_nodes.saturating_sub(responded));
    }
    let needed = needed_responses(best, census);
    if responded < needed {
        return Step::LacksResponses(needed - responded);
    }
    if may_lack_events_from_nats(best, own, others, needed) {
        return Step::Undecidable;
    }
    // Only the best replica begins the log.
    if best.replica != own.replica {
        return Step::Wait;
    }
    // This replica is the best. If its stream has contents, it is the only founder, and the others copy them.
    if best.has_contents() {
        return Step::Alone;
    }
    // All are empty. Connected nodes get some time to open their replicas, so that they begin as voters too.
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
/// NATS. Each replica has a *rank* from the elections on NATS, and `best` has the highest. `nodes` counts all
/// nodes, whether or not they have responded.
fn may_lack_events_from_nats(best: &Standing, own: &Standing, others: &[Standing], nodes: usize) -> bool {
    let replicas = || others.iter().chain([own]);
    // A rank is reliable if it comes from a term in which the replica had caught up with the leader.
    let has_reliable_rank =
        |replica: &&Standing| matches!(replica.past, Past::Nats(rank) if rank.is_from_term());
    if replicas().filter(has_reliable_rank).count() >= majority(nodes) {
        // Each acknowledged event is on some replica of this majority, and none of them outranks `best`.
        return false;
    }
    // A replica whose rank is unreliable may have events that `best` lacks. For example, if its
    // `replica.json` is lost, its rank is gone but its events aren't.
    replicas().any(|replica| replica.may_exceed_on_nats(best))
}

/// Returns how many nodes must respond before `best` may begin the log. That depends on where its events come
/// from.
fn needed_responses(best: &Standing, census: Census) -> usize {
    match best.past {
        // The stream wasn't replicated, so no other node has its events.
        Past::Local => 1,
        // If the stream was replicated, any node may have the only copy of an acknowledged event, so all must
        // respond. If it was replicated through NATS, that includes every node that the settings name.
        Past::Nats(_) => census.all_nodes.max(census.named_in_settings),
        Past::Raft(_) => census.all_nodes,
        // The replica has events, but has lost the checkpoint that said where they come from.
        Past::Nothing if best.has_contents() => census.all_nodes,
        // All replicas that have responded are empty.
        Past::Nothing => census.min_founders,
    }
}

/// Returns the generation with which a pipeline's group is founded, which is usually 0.
///
/// The exception is a group that an operator's recovery has begun, with a generation above 0. The list of
/// pipelines records no founding for that group, so the group is founded anew if all its replicas lose their
/// logs. A lost server may still come back with the recovery's log. The new log must supersede the
/// recovery's log, and so takes the next generation.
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
            all_nodes: 2,
            min_founders: 2,
            connected: 2,
            named_in_settings: 2,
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
            all_nodes: 3,
            min_founders: 2,
            connected: 2,
            named_in_settings: 3,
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
