//! The cluster's list of pipelines, as it was read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// A [declaration](crate::Declaration), with the data needed to restore it if NATS loses it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Listing {
    /// Distinguishes the pipeline from others with the same name.
    pub id: u64,
    /// The definition, which is opaque to this crate.
    pub definition: String,
    /// When the definition was set, in microseconds since 1970. It increases with each change, even if clocks
    /// go backwards.
    #[serde(default)]
    pub changed_micros: u64,
    /// Whether a node has seen an event of this pipeline.
    #[serde(default)]
    pub has_events: bool,
    /// The [fingerprints](crate::membership::Secret::fingerprint) of the secrets of the nodes that have a
    /// replica. They tell apart clusters that have the same name. Earlier releases don't record them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fingerprints: BTreeSet<String>,
}

impl Listing {
    /// Returns the listing of a new pipeline.
    #[must_use]
    pub fn new(definition: &str) -> Self {
        let blank = Self {
            // The id is never 0, because with Raft, the list of pipelines itself has the id 0.
            id: fastrand::u64(1..),
            definition: String::new(),
            changed_micros: 0,
            has_events: false,
            fingerprints: BTreeSet::new(),
        };
        // `changed_to` fills in `definition` and `changed_micros`.
        blank.changed_to(definition)
    }

    /// Returns a listing for a replica that has no stored listing. Its time of change is 0, so the definition
    /// ranks as the oldest. The pipeline is assumed to have events.
    #[must_use]
    pub fn of_replica(id: u64, definition: &str) -> Self {
        let definition = definition.to_owned();
        let fingerprints = BTreeSet::new();
        Self { id, definition, changed_micros: 0, has_events: true, fingerprints }
    }

    /// Returns the listing with a newer definition.
    #[must_use]
    pub fn changed_to(&self, definition: &str) -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        // The time must increase with each change, even if the clock has gone back.
        let changed_micros = (now.as_micros() as u64).max(self.changed_micros.saturating_add(1));
        Self { definition: definition.to_owned(), changed_micros, ..self.clone() }
    }
}

/// The list's entry for a name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Content {
    /// The name is unused.
    #[default]
    Vacant,
    /// The name belongs to this pipeline.
    Declared(Listing),
    /// The pipeline with this id was deleted. Earlier releases don't record the id.
    Deleted(Option<u64>),
}

/// A name's entry in the list, with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Slot {
    /// The entry.
    pub content: Content,
    /// When the entry was written, by the clock of NATS, in microseconds since 1970.
    pub written_micros: u64,
    /// Whether an earlier release wrote the listing. Earlier releases don't record whether the pipeline has
    /// events.
    pub is_legacy: bool,
    pub(crate) revision: u64,
}

impl Slot {
    /// Returns the pipeline that is declared under this slot's name, or `None` if the name is unused or its
    /// pipeline was deleted.
    #[must_use]
    pub fn listing(&self) -> Option<&Listing> {
        match &self.content {
            Content::Declared(listing) => Some(listing),
            _ => None,
        }
    }
}

/// The list of a cluster's pipelines.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct List {
    /// The names that are or were declared.
    pub slots: BTreeMap<String, Slot>,
    /// The names and ids of the pipelines that were deleted.
    pub tombstones: BTreeSet<(String, u64)>,
    /// When NATS created the list, in microseconds since 1970.
    pub created_micros: u64,
    /// Whether the list holds even against newer definitions and deletions that this node has stored. That is
    /// so after a recovery from another node's replica, which drops what only the lost nodes knew. It ends
    /// with [`Cluster::note_reconciled`](crate::Cluster::note_reconciled).
    pub is_authoritative: bool,
    /// On Raft, how many recoveries the list has had.
    pub(crate) generation: u64,
    pub(crate) version: Version,
}

/// Differs after any change of the list in NATS, including a rollback.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Version {
    pub(crate) keys: u64,
    /// The revision and the time of the last write.
    pub(crate) revision: u64,
    pub(crate) written_nanos: i128,
}

/// Omits the definitions, which can contain secrets.
impl std::fmt::Debug for List {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("List").field("names", &self.slots.keys()).finish_non_exhaustive()
    }
}
