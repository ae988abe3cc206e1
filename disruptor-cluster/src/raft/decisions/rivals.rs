//! Notices a second history that has a leader, too. Raft can't, because the two never exchange an entry.
//!
//! Operators cause that: with two recoveries at once, or with a server that founds a cluster while the others
//! are down. Only they can choose, so the servers raise an alert, and the smaller side takes no more events.

use super::voters::MIN_VOTERS;
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{HistoryId, Key};

/// A replica whose history competes with this replica's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rival {
    pub(crate) alert: String,
    /// Whether the rival wins, so that this replica's side must take no events.
    pub(crate) prevails: bool,
}

/// Of several rivals, picks the one with the most voters.
pub(crate) fn find_rival(key: &Key, own: &Standing, others: &[Standing]) -> Option<Rival> {
    let history = own.history?;
    let rivals = others.iter().filter(|other| !other.is_in_doubt && is_rival(other, history));
    let largest = rivals.max_by_key(|rival| rival.voters)?;
    // The side with more voters wins. A stray cluster must not stop a healthy one, so in a tie, this side
    // stops only if it has too few voters to survive the loss of a server.
    let prevails = largest.voters > own.voters || largest.voters == own.voters && own.voters < MIN_VOTERS;
    let name = &largest.member.name;
    let alert = if largest.history.is_some_and(|theirs| theirs.cluster != history.cluster) {
        format!(
            "`{name}` belongs to another cluster with the same name; stop the servers whose data you don't want, \
             and move their data directories away, or give one cluster another `server.cluster.name`"
        )
    } else if *key == Key::LIST {
        format!("`{name}` was recovered separately; run `disruptor cluster recover` again")
    } else {
        format!(
            "`{name}` leads another history, because it was recovered separately; stop the publishers, and \
             run `disruptor cluster resolve` on the server whose events you want to keep"
        )
    };
    Some(Rival { alert, prevails })
}

fn is_rival(other: &Standing, own: HistoryId) -> bool {
    let Some(theirs) = other.history else { return false };
    if theirs.cluster != own.cluster {
        // `other` is a rival once it has applied entries, even if it isn't a leader. Its cluster has its own
        // pipelines, and so may have no leader for this stream.
        return other.has_applied;
    }
    // Each recovery by an operator begins a log of the next `generation`. So two recoveries at once create
    // two different logs of the same generation.
    let is_fork = theirs.generation == own.generation && theirs != own;
    other.is_leader && is_fork
}

/// Whether `other` has replaced `own` as the leader without `own` knowing: both claim to lead the same
/// history, and `other` was elected later.
///
/// This happens if `own` was paused during the election. An idle leader sends nothing, so no reply tells it
/// of its successor, and it must ask the other replicas.
pub(crate) fn has_replaced_as_leader(other: &Standing, own: &Standing) -> bool {
    own.is_leader && other.is_leader && other.history == own.history && other.vote > own.vote
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smaller_side_stops_and_so_do_two_equal_sides_that_are_too_small() {
        let side = |cluster, generation, fork, voters| Standing {
            history: Some(HistoryId { cluster, generation, fork }),
            voters,
            is_leader: true,
            has_applied: true,
            ..Standing::default()
        };
        let stops = |own, other| find_rival(&Key::LIST, &side(1, 1, 1, own), &[other]).map(|it| it.prevails);
        assert_eq!([stops(1, side(2, 0, 2, 3)), stops(1, side(1, 1, 2, 1))], [Some(true); 2]);
        assert_eq!([stops(3, side(2, 0, 2, 1)), stops(3, side(2, 0, 2, 3))], [Some(false); 2]);
        assert_eq!([stops(1, side(1, 1, 1, 3)), stops(1, side(1, 0, 2, 3))], [None; 2]);
    }
}
