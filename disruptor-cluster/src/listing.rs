//! The cluster's list of pipelines, as it was read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// A pipeline's entry in the list.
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
}

impl Listing {
    /// Returns the listing of a new pipeline.
    #[must_use]
    pub fn new(definition: &str) -> Self {
        // The id is never 0, which is that of the list itself.
        let blank =
            Self { id: fastrand::u64(1..), definition: String::new(), changed_micros: 0, has_events: false };
        // `changed_to` fills in `definition` and `changed_micros`.
        blank.changed_to(definition)
    }

    /// Returns a listing for a replica that has no stored listing. Its time of change is 0, so the definition
    /// ranks as the oldest. The pipeline is assumed to have events.
    #[must_use]
    pub fn of_replica(id: u64, definition: &str) -> Self {
        Self { id, definition: definition.to_owned(), changed_micros: 0, has_events: true }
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
    /// The name's last pipeline was deleted.
    Deleted,
}

/// A name's entry in the list, with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Slot {
    /// The entry.
    pub content: Content,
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
#[derive(Clone, Default, derive_more::Debug)]
// Omits the definitions, which can contain secrets.
#[debug("List {{ names: {:?}, .. }}", slots.keys())]
#[non_exhaustive]
pub struct List {
    /// The names that are or were declared.
    pub slots: BTreeMap<String, Slot>,
    /// The names and ids of the pipelines that were deleted.
    pub tombstones: BTreeSet<(String, u64)>,
    /// Whether the list holds even against newer definitions and deletions that this node has stored. That is
    /// so after a recovery from another node's replica, which drops what only the lost nodes knew. It ends
    /// with [`Cluster::note_reconciled`](crate::Cluster::note_reconciled).
    pub is_authoritative: bool,
    /// How many recoveries the list has had.
    pub(crate) generation: u64,
}
