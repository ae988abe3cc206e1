//! Which replica continues a group that has lost its majority.

use std::collections::BTreeSet;

use crate::raft::formats::message::Standing;

/// Whether exactly one history has a leader.
pub(crate) fn is_led(all: &[Standing]) -> bool {
    let led: BTreeSet<_> = all.iter().filter(|it| it.is_leader).map(|it| it.history).collect();
    led.len() == 1
}

/// Returns the replica that has lost the least. A later log beats a longer one, as in an election. But a
/// replica without a log may have more committed events than any log.
pub(crate) fn best_survivor(all: &[Standing]) -> Option<&Standing> {
    let generation = all.iter().map(Standing::generation).max()?;
    let of_latest_generation = || all.iter().filter(|it| it.generation() == generation);
    let committed = of_latest_generation().map(|it| it.committed).max()?;
    of_latest_generation().max_by_key(|it| {
        let has_all_committed = it.end >= committed;
        (has_all_committed, it.last, it.past, it.end, it.history.is_some())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::message::Past;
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
}
