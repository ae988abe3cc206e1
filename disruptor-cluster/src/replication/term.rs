//! Terms (the periods in which one process leads), and how the histories of replicas are ranked.
//!
//! JetStream decides who leads. But it can lose accepted writes, so each term is also stored on the replicas'
//! own disks, and a new leader acknowledges nothing until a majority of the replicas have accepted its term.

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

/// The minimum number of voters for which a majority is required. With fewer, a survivor must be able to
/// continue alone, relying only on the log.
pub(super) const MIN_QUORUM_VOTERS: usize = 3;

/// Orders terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    /// The epoch of the last resolve by an operator, or 0. A resolve outranks other terms.
    pub(crate) generation: u64,
    /// The term's first epoch.
    pub(crate) epoch: u64,
}

/// A summary of a replica's events. Among any majority of the voters, the greatest history has every
/// acknowledged event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct History {
    /// The last established term whose leader's initial events the replica has in full.
    pub(crate) ballot: Ballot,
    /// The sequence after its last event on the disk.
    pub(crate) end: Sequence,
}

/// A term, as described in the first record of each epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Term {
    pub(crate) ballot: Ballot,
    /// Drawn at random at each election, and not earlier, so that even a cloned machine gets a different id.
    pub(crate) id: u64,
    /// The leader's history when it was elected.
    pub(crate) basis: History,
    /// The nodes whose disks count towards a majority.
    pub(crate) voters: Vec<String>,
    /// Whether this record restarts the log, and so doesn't continue the records before it.
    pub(crate) is_rebuild: bool,
}

impl Term {
    /// Whether a replica with this history may accept the term before a majority has.
    pub(super) fn admits(&self, history: History) -> bool {
        self.voters.len() < MIN_QUORUM_VOTERS || history <= self.basis
    }
}

/// Returns the smallest majority of this many voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
