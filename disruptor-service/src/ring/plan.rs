//! What a run starts with.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::snapshot::Snapshot;
use crate::stored::decisions::Decisions;
use crate::stored::limits::Limits;
use crate::stored::manifest::Manifest;

/// How a build starts.
pub(crate) struct Plan {
    /// The manifest under which the build runs. A standby can't place its changes, so they have no sequence.
    pub(crate) manifest: Manifest,
    /// `None` if the whole log is replayed.
    pub(crate) snapshot: Option<Arc<Snapshot>>,
    /// The stored size of that snapshot.
    pub(crate) snapshot_bytes: usize,
    /// The shards whose saved states must be divided among other workers.
    pub(crate) resharded: Vec<String>,
    /// True if the stored snapshots don't hold the states that this plan arrives at.
    pub(crate) needs_snapshot: bool,
}

/// What the stages of a run start with, apart from their saved states. Stage processes get a copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Basis {
    /// The first sequence that the run reads.
    pub(crate) first: i64,
    pub(crate) manifest: Manifest,
    /// The stages whose saved states belong to other workers.
    pub(crate) resharded: Vec<String>,
    pub(crate) decisions: Decisions,
    pub(crate) limits: Limits,
    /// False if the loaded states are known to have no field that this build would lose.
    pub(crate) checks_fields: bool,
}
