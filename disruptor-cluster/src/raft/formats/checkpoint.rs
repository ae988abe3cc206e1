//! What a replica knows after a restart, apart from its log.

use disruptor_engine::Sequence;
use serde::{Deserialize, Serialize};

use super::message::Past;
use super::types::{Applied, Ballot, DiskId, HistoryId, ReplicaId};

/// Records the entries that a restart needn't read: the stream's files have everything in `applied`, and the
/// log has the rest.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) replica: ReplicaId,
    pub(crate) disk: DiskId,
    /// The birth times of the node's directory and of the replica's, which reveal a copy.
    pub(crate) births: [Option<u64>; 2],
    pub(crate) history: Option<HistoryId>,
    pub(crate) past: Past,
    pub(crate) vote: Option<Ballot>,
    pub(crate) applied: Applied,
    /// The first record of the log that is needed, and the end that the log had.
    pub(crate) log: (Sequence, Sequence),
}

impl Checkpoint {
    /// Returns the history that the replica has joined, or else the one from which its stored events come.
    pub(crate) fn known_history(&self) -> Option<HistoryId> {
        self.history.or(self.past.history())
    }

    /// Whether the replica has applied no entry, and its stream has no known past.
    pub(crate) fn is_blank(&self) -> bool {
        self.applied.last.is_none() && self.past == Past::Nothing
    }

    /// Returns the checkpoint with which this replica starts over, with a new id and an empty log. The
    /// replica keeps its directories and its events, so `disk`, `births` and `past` stay.
    pub(crate) fn reset_with_new_id(&self) -> Self {
        let Self { disk, births, past, .. } = *self;
        Self { replica: fastrand::u64(1..), disk, births, past, ..Self::default() }
    }
}
