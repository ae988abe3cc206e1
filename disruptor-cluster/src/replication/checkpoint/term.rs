//! Terms (the periods in which one process leads), and how the histories of replicas are ranked.
//!
//! JetStream decides which node leads, but it can lose writes that it has acknowledged. Each term is
//! therefore also stored on the replicas' own disks. A new leader acknowledges nothing until a majority of
//! the replicas have accepted its term.
//!
//! The *log* is the stream's replicated log in JetStream, and a *record* is one of its numbered messages. The
//! *epoch* increases with each record that names a leader. An operator *resolves* a stream with `cluster
//! resolve`, which chooses the replica whose events count.

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::roster::Roster;
use crate::Error;

/// A majority is required only with at least this many voters. With one or two voters, a surviving node must
/// be able to continue alone, so the log alone decides who leads.
pub(crate) const MIN_QUORUM_VOTERS: usize = 3;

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
/// history has every acknowledged event. Among equal histories, the last record
/// shows which replica has every acknowledged note.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct History {
    /// The latest established term that this replica has caught up with. Caught up means that it has every
    /// event that the term's leader had at its election.
    pub(crate) ballot: Ballot,
    /// The sequence after its last event on the disk.
    pub(crate) end: Sequence,
}

/// The node that leads, starting at a given record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leader {
    /// Increases with each record that names a leader.
    pub(crate) epoch: u64,
    pub(crate) node: String,
    /// Distinguishes nodes with the same name but different disks.
    pub(crate) instance: u64,
    /// Its URL for clients.
    pub(crate) url: String,
    /// The first sequence of this epoch. A former leader's events from this sequence on are void.
    pub(crate) next: Sequence,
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
    /// The leader's last record when it was elected. Earlier versions don't
    /// report it.
    #[serde(default)]
    pub(crate) basis_record: Option<u64>,
    #[serde(flatten)]
    pub(crate) voters: Roster,
    /// Whether this record restarts the log, and so doesn't continue the records before it.
    pub(crate) is_rebuild: bool,
}

impl Term {
    /// Whether a replica may accept this term before a majority has accepted it. `history` and `last_record`
    /// say how far the replica has got, in events and in log records.
    pub(crate) fn is_acceptable_before_majority(&self, history: History, last_record: u64) -> bool {
        // With so few voters, no majority is required: the log in NATS alone decides who leads.
        if self.voters.len() < MIN_QUORUM_VOTERS {
            return true;
        }
        // A leader of an earlier release doesn't report its last record. With `u64::MAX` in its place, only
        // the histories decide.
        let leader_record = self.basis_record.unwrap_or(u64::MAX);
        let leader_when_elected = (self.basis, leader_record);
        // If the replica is ahead, the leader may lack something that was acknowledged.
        (history, last_record) <= leader_when_elected
    }
}

/// Encodes only the fields of a [`Term`] that every version knows, because `postcard` can't skip a field.
pub(crate) mod first_fields {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Roster, Term};

    pub(crate) fn serialize<S: Serializer>(term: &Term, into: S) -> Result<S::Ok, S::Error> {
        (term.ballot, term.id, term.basis, &term.voters.names, term.is_rebuild).serialize(into)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Term, D::Error> {
        // The encoding lacks `basis_record`, and has nothing about the voters but their names. So the result
        // looks like a term from an earlier release.
        let (ballot, id, basis, names, is_rebuild) = Deserialize::deserialize(from)?;
        Ok(Term { ballot, id, basis, basis_record: None, voters: Roster::named(names), is_rebuild })
    }
}

/// Two replicas have acknowledged different events. Every replica that learns of this stores it, and passes
/// it on, so the stream stays stopped even if one of the two goes away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Divergence {
    /// The replica that found the difference, and its leader.
    pub(crate) nodes: [String; 2],
    /// The first sequence that differs.
    pub(crate) from: Sequence,
    /// The last term that the first of the two replicas had accepted.
    pub(crate) ballot: Ballot,
}

impl Divergence {
    /// Whether the term with this `ballot` ends the divergence. Only an operator can end it, by choosing the
    /// replica whose events count (a *resolve*).
    pub(crate) fn is_resolved_by(&self, ballot: Ballot) -> bool {
        // Epochs serve as a clock: a higher one is later. A ballot's `epoch` says when its term began, and
        // its `generation` is the epoch of the last resolve that the term knows of.
        let epoch_of_resolve = ballot.generation;
        let diverged_term = self.ballot;
        // If the diverged term already knew of the resolve, then the resolve came before this divergence.
        let is_new_resolve = epoch_of_resolve > diverged_term.generation;
        // The operator must have chosen after the diverged term began, to know about that term's events.
        let is_after_term_began = epoch_of_resolve > diverged_term.epoch;
        is_new_resolve && is_after_term_began
    }

    pub(crate) fn error(&self, pipeline: &str) -> Error {
        Error::Diverged { pipeline: pipeline.to_owned(), nodes: self.nodes.clone(), from: self.from }
    }
}

/// Returns the smallest majority of this many voters.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
