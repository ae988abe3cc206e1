//! Terms (the periods in which one process leads), and how the histories of replicas are ranked.
//!
//! JetStream decides which node leads, but it can lose writes that it has acknowledged. Each term is
//! therefore also stored on the replicas' own disks. A new leader acknowledges nothing until a majority of
//! the replicas have accepted its term.

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

/// A majority is required only with at least this many voters. With one or two voters, a surviving node must
/// be able to continue alone, so the log alone decides who leads.
pub(super) const MIN_QUORUM_VOTERS: usize = 3;

/// Orders terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    /// The epoch in which an operator last resolved the stream, or 0. A term created by a resolve outranks
    /// other terms.
    pub(crate) generation: u64,
    /// The term's first epoch.
    pub(crate) epoch: u64,
}

/// A summary of a replica's events. In any majority of the voters, the replica with the highest-ranked
/// history has every acknowledged event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct History {
    /// The latest established term that this replica has caught up with. Caught up means that it has every
    /// event that the term's leader had at its election.
    pub(crate) ballot: Ballot,
    /// The sequence after its last event on the disk.
    pub(crate) end: Sequence,
}

/// A term, as described in the first record of each epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Term {
    pub(crate) ballot: Ballot,
    /// Generated randomly at each election, never in advance, so that even a cloned machine gets a different
    /// id.
    pub(crate) id: u64,
    /// The leader's history when it was elected.
    pub(crate) basis: History,
    /// The nodes whose disks count towards a majority.
    pub(crate) voters: Vec<String>,
    /// Whether this record restarts the log, and so doesn't continue the records before it.
    pub(crate) is_rebuild: bool,
}

impl Term {
    /// Whether a replica with this history may accept the term before a majority has accepted it.
    pub(super) fn admits(&self, history: History) -> bool {
        self.voters.len() < MIN_QUORUM_VOTERS || history <= self.basis
    }
}

/// Returns the smallest majority of this many voters.
pub(super) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
