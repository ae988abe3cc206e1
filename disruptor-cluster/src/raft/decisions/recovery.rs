//! Which replica continues a group that has lost its majority.
//!
//! A *group* is a Raft group: the replicas of one stream. A `Standing` is what one surviving replica reports
//! about itself. Its `history` is an id that names its Raft log, `last` is the id of that log's last entry,
//! `end` is the sequence after its last event, and `past` says where its stream's events come from.

use std::collections::BTreeSet;

use super::heal::has_leader_with_majority;
use crate::raft::formats::message::{Past, Standing};

/// Whether the group has a leader. This is false if no replica leads, and also if replicas lead in different
/// histories, that is, in separate Raft logs.
pub(crate) fn is_led(all: &[Standing]) -> bool {
    let led: BTreeSet<_> = all.iter().filter(|it| it.is_leader).map(|it| it.history).collect();
    led.len() == 1
}

/// Whether the group has a leader (see `is_led`), and a majority of that leader's voters is among `all`.
pub(crate) fn is_led_with_majority(all: &[Standing]) -> bool {
    is_led(all) && has_leader_with_majority(all)
}

/// Whether a replica's events belong to the latest generation that any of `all` knows. A new generation
/// begins whenever an operator makes one replica authoritative.
fn is_of_latest_generation(replica: &Standing, all: &[Standing]) -> bool {
    let latest = all.iter().filter_map(Standing::generation).max();
    if replica.generation() == latest {
        return true;
    }
    // A replica that has lost its checkpoint doesn't know its generation. If the latest generation is 0, the
    // replica must belong to that one, because there is no other.
    let has_forgotten_generation = replica.past == Past::Nothing;
    let is_first_generation = latest == Some(0);
    has_forgotten_generation && is_first_generation
}

/// Whether the group has yet to be founded after NATS: some replica's events come from NATS, no replica knows
/// of a Raft log, and no replica has events from elsewhere.
pub(crate) fn comes_from_nats(all: &[Standing]) -> bool {
    let is_from_nats = |it: &Standing| matches!(it.past, Past::Nats(_));
    let has_log = all.iter().any(|it| it.known_history().is_some() || it.last.is_some());
    let has_other_events = all.iter().any(|it| !is_from_nats(it) && it.end > 0);
    all.iter().any(is_from_nats) && !has_log && !has_other_events
}

/// Returns the replica that should continue a group that has lost its majority: the one that has lost the
/// least.
pub(crate) fn best_survivor(all: &[Standing]) -> Option<&Standing> {
    if comes_from_nats(all) {
        // The group comes from NATS, so `past` holds each replica's rank in the elections on NATS. The
        // replica with the highest rank has everything that was acknowledged. The number of events alone
        // can't decide: a deposed leader may have extra events that were never committed.
        return all.iter().max_by_key(|it| it.past);
    }
    // Leave out the replicas whose events an operator may have replaced, by starting a later generation.
    let candidates = || all.iter().filter(|it| is_of_latest_generation(it, all));
    let max_committed = candidates().map(|it| it.committed).max()?;
    candidates().max_by_key(|it| {
        (
            // First, prefer a replica that has every event that any candidate has committed. Comparing logs
            // isn't enough: a replica without a log may have more committed events than any log.
            it.end >= max_committed,
            // Next, as in an election, prefer the log with the later last entry, even over a longer log.
            it.last,
            // Break ties by where the events come from, then by their number, and then in favour of a replica
            // that has joined a group.
            it.past,
            it.end,
            it.history.is_some(),
        )
    })
}

/// Looks for a replica that has more events than `best`, but whose generation is unknown, so that
/// `best_survivor` has left it out.
///
/// Its extra events may have been acknowledged, or a later generation may have replaced them. Only an
/// operator can tell which.
pub(crate) fn longer_of_unknown_generation<'a>(all: &'a [Standing], best: &Standing) -> Option<&'a Standing> {
    let is_left_out = |it: &Standing| it.generation().is_none() && !is_of_latest_generation(it, all);
    all.iter().find(|it| is_left_out(it) && it.end > best.end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{History, Id};

    #[test]
    fn the_best_survivor_has_every_committed_event_and_then_the_latest_log() {
        let history = Some(History::begin(1, 0));
        let logged = |replica, term, end| Standing {
            replica,
            history,
            last: Some(Id { term, leader: 1, index: 9 }),
            end,
            ..Standing::default()
        };
        let restored = |committed| Standing {
            replica: 3,
            past: history.map_or(Past::Nothing, Past::Raft),
            committed,
            end: committed,
            ..Standing::default()
        };
        let best = |committed| {
            best_survivor(&[logged(1, 1, 50), logged(2, 2, 40), restored(committed)]).map(|it| it.replica)
        };
        assert_eq!([40, 45, 60].map(best), [Some(2), Some(1), Some(3)]);
    }

    #[test]
    fn a_longer_replica_without_a_checkpoint_wins_in_the_first_generation_and_is_named_in_later_ones() {
        let choose = |generation, forgetful_end| {
            let intact = Standing {
                replica: 1,
                history: Some(History::begin(1, generation)),
                last: Some(Id { term: 1, leader: 1, index: 9 }),
                committed: 10,
                end: 10,
                ..Standing::default()
            };
            let forgetful =
                Standing { replica: 2, committed: forgetful_end, end: forgetful_end, ..Standing::default() };
            let all = [intact, forgetful];
            let best = best_survivor(&all).expect("there are two");
            (best.replica, longer_of_unknown_generation(&all, best).map(|it| it.replica))
        };
        assert_eq!([choose(0, 10), choose(1, 10)], [(1, None); 2]);
        assert_eq!(choose(0, 50), (2, None));
        assert_eq!(choose(1, 50), (1, Some(2)));
    }
}
