//! From which replica a history begins. Founding, converting, restoring and recovering all choose the
//! [`best`] one. They differ only in who must have responded: a recovery does without the lost nodes.

use std::cmp::Reverse;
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
    /// This many more nodes must respond. If none, the events that the stream should have are lost.
    LacksResponses(usize),
    /// Only an operator can choose a replica, for this reason.
    Undecidable(String),
}

/// Returns what the first of `all` does next to found its group. None of them has a log.
pub(crate) fn decide(key: &Key, all: &[Standing], census: Census) -> Step {
    let best = best(key, all).expect("this replica is one");
    if census.expects_events && !best.has_contents() {
        return Step::LacksResponses(census.all_nodes.saturating_sub(all.len()));
    }
    let needed = match best.past {
        Past::Local => 1,
        // Any node may have the only copy of an event. Those on NATS may not all have joined the list yet.
        Past::Nats(_) => census.all_nodes.max(census.expected),
        _ if best.has_contents() => census.all_nodes,
        _ => census.min_founders,
    };
    if all.len() < needed {
        Step::LacksResponses(needed - all.len())
    } else if let Err(reason) = check_best(key, all, best, needed) {
        Step::Undecidable(reason)
    } else if best.replica != all[0].replica {
        Step::Wait
    } else if best.has_contents() {
        Step::Alone
    } else if all.len() < census.connected && census.waited < PATIENCE {
        Step::Wait
    } else {
        Step::Together
    }
}

/// Returns the replica that has lost the least. All nodes choose the same one.
pub(crate) fn best<'a>(key: &Key, all: &'a [Standing]) -> Option<&'a Standing> {
    let tie_breaker = |it: &Standing| (key.tie_breaker(it.member.disk), Reverse(it.replica));
    if comes_from_nats(all) {
        // The rank decides. A deposed leader may have more events, which were never committed.
        return all.iter().max_by_key(|it| (it.past, tie_breaker(it)));
    }
    let candidates = || all.iter().filter(|it| is_of_latest_generation(it, all));
    let committed = candidates().map(|it| it.committed).max()?;
    // A replica without a log may have more committed events than any log, so those come first. Next, as in
    // an election, the log with the later last entry wins, even over a longer one. A remote standby is
    // chosen only if it has more.
    candidates().max_by_key(|it| {
        (it.end >= committed, it.last, it.past, it.end, it.history.is_some(), it.is_voter, tie_breaker(it))
    })
}

/// Fails if another replica may have acknowledged events that `best` lacks. `nodes` counts all nodes that may
/// have a replica.
pub(crate) fn check_best(key: &Key, all: &[Standing], best: &Standing, nodes: usize) -> Result<(), String> {
    let advice =
        format!("run `disruptor cluster resolve {}` on the server whose events you want to keep", key.name);
    // Each event that was acknowledged on NATS is on one of a majority, and `best` ranks at least as high.
    let ranked = all.iter().filter(|it| matches!(it.past, Past::Nats(rank) if rank.is_from_term()));
    if ranked.count() <= nodes / 2 && all.iter().any(|it| it.may_exceed_on_nats(best)) {
        return Err(format!(
            "no replica is known to have all events from NATS, because the replicas have diverged, or some \
             are damaged; {advice}"
        ));
    }
    // The extra events of a replica that has lost its checkpoint may have been dropped by a recovery. Those
    // of the list don't matter, because the servers import the pipelines that it lacks.
    let is_unplaced = |it: &&Standing| it.generation().is_none() && !is_of_latest_generation(it, all);
    match all.iter().filter(is_unplaced).find(|it| it.end > best.end) {
        Some(longer) if *key != Key::LIST => Err(format!(
            "{key} ends at {} on `{}`, and at {} on `{}`, whose replica doesn't know which history it belongs \
             to; {advice}, and then repeat this",
            best.end, best.member.name, longer.end, longer.member.name
        )),
        _ => Ok(()),
    }
}

fn is_of_latest_generation(replica: &Standing, all: &[Standing]) -> bool {
    let latest = all.iter().filter_map(Standing::generation).max();
    // A replica that has lost its checkpoint must be of generation 0, if there is no other.
    replica.generation() == latest || replica.past == Past::Nothing && latest == Some(0)
}

/// Whether some replica's events come from NATS, none knows of a history, and none has other events.
pub(crate) fn comes_from_nats(all: &[Standing]) -> bool {
    let is_from_nats = |it: &Standing| matches!(it.past, Past::Nats(_));
    let is_other =
        |it: &Standing| it.known_history().is_some() || it.last.is_some() || !is_from_nats(it) && it.end > 0;
    all.iter().any(is_from_nats) && !all.iter().any(is_other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{HistoryId, Id};
    use crate::replication::replica_file::ReplicaFile;

    const CENSUS: Census = Census {
        all_nodes: 3,
        min_founders: 2,
        connected: 2,
        expected: 3,
        expects_events: false,
        waited: Duration::ZERO,
    };

    fn replica(replica: u64, past: Past, committed: i64) -> Standing {
        Standing { replica, past, committed, end: committed, ..Standing::default() }
    }

    #[test]
    fn a_replica_that_was_catching_up_on_nats_holds_up_no_founding_unless_it_is_longer() {
        let census = Census { all_nodes: 2, expected: 2, expects_events: true, ..CENSUS };
        let from_nats = |id, epoch, committed| {
            let file = serde_json::json!({ "log_id": 1, "leader": { "epoch": epoch, "instance": 1 } });
            let file: ReplicaFile = serde_json::from_value(file).expect("valid");
            let rank = file.nats_rank().expect("it has had a leader").ending_at(committed);
            replica(id, Past::Nats(rank), committed)
        };
        let ranked = from_nats(1, 7, 100);
        let step_beside = |unranked_end| {
            decide(&Key::new("orders", 1), &[ranked.clone(), from_nats(2, 0, unranked_end)], census)
        };
        assert_eq!(step_beside(100), Step::Alone);
        assert!(matches!(step_beside(101), Step::Undecidable(_)));
    }

    #[test]
    fn an_empty_group_needs_a_majority_and_one_with_a_past_needs_everyone() {
        let step = |own: &Standing, others: &[Standing], census| {
            decide(&Key::LIST, &[std::slice::from_ref(own), others].concat(), census)
        };
        let blank = replica(1, Past::Nothing, 0);
        let local = replica(2, Past::Local, 0);
        let others = [replica(3, Past::Nothing, 0)];
        let past = Past::Raft(HistoryId::begin(1, 0));
        assert_eq!(
            (step(&blank, &[], CENSUS), step(&blank, &others, CENSUS)),
            (Step::LacksResponses(1), Step::Together)
        );
        assert_eq!(step(&blank, &others, Census { connected: 3, ..CENSUS }), Step::Wait);
        assert_eq!(step(&blank, &others, Census { expects_events: true, ..CENSUS }), Step::LacksResponses(1));
        assert_eq!(
            (step(&local, &[], CENSUS), step(&blank, std::slice::from_ref(&local), CENSUS)),
            (Step::Alone, Step::Wait)
        );
        let forgetful = replica(6, Past::Nothing, 9);
        assert_eq!(step(&forgetful, &others, CENSUS), Step::LacksResponses(1));
        assert_eq!(step(&forgetful, &[blank.clone(), replica(7, Past::Nothing, 8)], CENSUS), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &others, CENSUS), Step::LacksResponses(1));
        assert_eq!(step(&replica(4, past, 9), &[blank.clone(), replica(5, past, 8)], CENSUS), Step::Alone);
        assert_eq!(step(&replica(4, past, 9), &[blank, replica(5, past, 10)], CENSUS), Step::Wait);
    }

    #[test]
    fn the_best_survivor_has_every_committed_event_and_then_the_latest_log() {
        let history = Some(HistoryId::begin(1, 0));
        let logged = |replica, term, end| Standing {
            replica,
            history,
            last: Some(Id { term, leader: 1, index: 9 }),
            end,
            ..Standing::default()
        };
        let restored = |committed| replica(3, history.map_or(Past::Nothing, Past::Raft), committed);
        let chosen = |committed| {
            best(&Key::LIST, &[logged(1, 1, 50), logged(2, 2, 40), restored(committed)]).map(|it| it.replica)
        };
        assert_eq!([40, 45, 60].map(chosen), [Some(2), Some(1), Some(3)]);
    }

    #[test]
    fn a_longer_replica_without_a_checkpoint_wins_in_the_first_generation_and_is_named_in_later_ones() {
        let choose = |generation, forgetful_end| {
            let intact = Standing {
                replica: 1,
                history: Some(HistoryId::begin(1, generation)),
                last: Some(Id { term: 1, leader: 1, index: 9 }),
                committed: 10,
                end: 10,
                ..Standing::default()
            };
            let forgetful = replica(2, Past::Nothing, forgetful_end);
            let all = [intact, forgetful];
            let best = best(&Key::LIST, &all).expect("there are two");
            (best.replica, check_best(&Key::new("orders", 1), &all, best, 2).is_ok())
        };
        assert_eq!([choose(0, 10), choose(1, 10)], [(1, true); 2]);
        assert_eq!(choose(0, 50), (2, true));
        assert_eq!(choose(1, 50), (1, false));
    }
}
