//! Terms: the time in which one process leads, and how the histories of replicas compare.
//!
//! JetStream decides who leads. But it can forget what it has accepted, so each term is also stored on the
//! replicas' own disks, and a new leader acknowledges nothing before a majority of them has accepted it.

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

/// The number of voters from which a majority of them is needed. With fewer, a survivor must be able to go
/// on alone, and then has only the log to rely on.
pub(super) const MIN_QUORUM_VOTERS: usize = 3;

/// Orders terms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ballot {
    /// The epoch in which an operator has last chosen the history, or 0. That choice outranks other terms.
    pub(crate) generation: u64,
    /// The term's first epoch.
    pub(crate) epoch: u64,
}

/// What a replica has. Among a majority of the voters, the greatest history has every acknowledged event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct History {
    /// The last established term of which the replica has everything that its leader began with.
    pub(crate) ballot: Ballot,
    /// The sequence after its last event on the disk.
    pub(crate) end: Sequence,
}

/// What the first record of each epoch says about its term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Term {
    pub(crate) ballot: Ballot,
    /// Drawn for each election and never before, so not even a cloned machine has the same.
    pub(crate) id: u64,
    /// What the leader had when it was elected.
    pub(crate) basis: History,
    /// The nodes whose disks count towards a majority.
    pub(crate) voters: Vec<String>,
    /// Whether this record begins the log again, and so doesn't continue the records before it.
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
