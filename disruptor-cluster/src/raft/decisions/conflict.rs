//! Notices a leader that lacks a committed entry.
//!
//! Raft rules that out only while no voter forgets. A disk that was rolled back unnoticed can help elect such
//! a leader. A follower that still has the entry must then stop treating its events as the leader's.

use crate::raft::formats::message::Protocol;
use crate::raft::formats::types::{Applied, Ballot, Id};

/// Whether the message proves that its sender leads without the entry `committed`. `own_vote` is the vote of
/// the follower that has committed that entry.
pub(crate) fn lacks_committed_entry(message: &Protocol, own_vote: Ballot, committed: Id) -> bool {
    // Ids are ordered by their leaders first. Within one log, that is also the order of their indexes. So an
    // id that compares differently in the two orders is from a log without `committed`.
    let excludes_it = |id: &Id| id.cmp(&committed) != id.index.cmp(&committed.index);
    // A former leader has a lower vote, and may lack the entry without any fault. openraft ignores it.
    match message {
        Protocol::Append { vote, previous, entries, .. } if *vote >= own_vote => {
            previous.iter().chain(entries.iter().map(|entry| &entry.id)).any(excludes_it)
        }
        Protocol::Snapshot { vote, applied } if *vote >= own_vote => {
            applied.last.as_ref().is_some_and(excludes_it)
        }
        _ => false,
    }
}

/// Whether the leader's `snapshot` has fewer events than this replica has applied, although it covers at
/// least as many entries. Its last id can't reveal that, because a new leader's first entries have no events.
pub(crate) fn lacks_applied_events(snapshot: &Applied, own: &Applied) -> bool {
    let (Some(snapshot_last), Some(own_last)) = (snapshot.last, own.last) else { return false };
    snapshot_last.index >= own_last.index && snapshot.next < own.next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::formats::types::{Content, StoredEntry};

    fn id(term: u64, index: u64) -> Id {
        Id { term, leader: 1, index }
    }

    fn vote(term: u64) -> Ballot {
        Ballot { term, leader: 1, is_won: true }
    }

    fn append(term: u64, previous: Id, entries: &[Id]) -> Protocol {
        let entries = entries.iter().map(|id| StoredEntry { id: *id, content: Content::Blank }).collect();
        Protocol::Append {
            vote: vote(term),
            previous: Some(previous),
            entries,
            committed: None,
            checked: 0..0,
        }
    }

    #[test]
    fn only_a_current_leaders_entry_in_the_place_of_a_committed_one_is_a_conflict() {
        let conflicts = |message| lacks_committed_entry(&message, vote(4), id(2, 10));
        assert!(conflicts(append(4, id(2, 8), &[id(2, 9), id(4, 10)])));
        assert!(conflicts(append(5, id(5, 9), &[])));
        assert!(conflicts(append(4, id(1, 10), &[id(4, 11)])), "an earlier leader's entry has that place");
        assert!(!conflicts(append(4, id(1, 8), &[id(2, 9), id(2, 10), id(4, 11)])));
        assert!(!conflicts(append(3, id(2, 9), &[id(3, 10)])), "it is a former leader");
    }

    #[test]
    fn a_snapshot_lacks_events_only_if_it_is_as_far_in_the_log() {
        let applied = |index, next| Applied { last: Some(id(2, index)), next, ..Applied::default() };
        let own = applied(10, 50);
        assert!(lacks_applied_events(&applied(11, 49), &own));
        assert!(!lacks_applied_events(&applied(11, 50), &own));
        assert!(!lacks_applied_events(&applied(9, 49), &own), "the snapshot is merely old");
    }
}
