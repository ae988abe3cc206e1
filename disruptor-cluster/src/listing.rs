//! The cluster's list of pipelines, as it was read.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A pipeline's entry in the list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Distinguishes the pipeline from others with the same name.
    pub id: u64,
    /// The definition, which is opaque to this crate.
    pub definition: String,
    /// Rises with each change of the definition.
    #[serde(default, rename = "changed_micros")]
    pub version: u64,
    /// Whether the pipeline came from a node's directory, and so must not begin empty.
    #[serde(default, rename = "has_events")]
    pub is_imported: bool,
    /// The names of the nodes that have its voters. If it is empty, all have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub servers: BTreeSet<String>,
}

impl Listing {
    /// Returns the listing of a new pipeline.
    #[must_use]
    pub fn new(definition: String) -> Self {
        // The id 0 is that of the list itself.
        Self { id: fastrand::u64(1..), definition, version: 0, is_imported: false, servers: BTreeSet::new() }
    }

    /// Whether the node with this name should have one of the voters.
    #[must_use]
    pub fn is_on(&self, node: &str) -> bool {
        self.servers.is_empty() || self.servers.contains(node)
    }
}

/// The list of a cluster's pipelines.
#[derive(Clone, Default)]
pub struct List {
    /// Each name's last listing, with the revision of the edit that has changed it last.
    slots: BTreeMap<String, (Listing, u64)>,
    deleted: BTreeSet<(String, u64)>,
    remote_standbys: BTreeSet<String>,
}

impl List {
    /// Returns the pipeline that has this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Listing> {
        let (listing, _) = self.slots.get(name)?;
        (!self.is_deleted(name, listing.id)).then_some(listing)
    }

    /// Returns all pipelines, with their names.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &Listing)> {
        self.slots.keys().filter_map(|name| Some((name, self.get(name)?)))
    }

    /// Whether the pipeline with this id was deleted.
    #[must_use]
    pub fn is_deleted(&self, name: &str, id: u64) -> bool {
        self.deleted.contains(&(name.to_owned(), id))
    }

    /// Returns the names of the nodes that copy everything, and don't vote.
    #[must_use]
    pub fn remote_standbys(&self) -> &BTreeSet<String> {
        &self.remote_standbys
    }

    pub(crate) fn set_remote_standby(&mut self, node: String, is_standby: bool) {
        if is_standby {
            self.remote_standbys.insert(node);
        } else {
            self.remote_standbys.remove(&node);
        }
    }

    /// Returns 0 for a name that was never used.
    pub(crate) fn revision(&self, name: &str) -> u64 {
        self.slots.get(name).map_or(0, |(_, revision)| *revision)
    }

    pub(crate) fn put(&mut self, name: String, listing: Listing, revision: u64) {
        self.slots.insert(name, (listing, revision));
    }

    pub(crate) fn delete(&mut self, name: String, id: u64, revision: u64) {
        // Stored edits name revisions, so this must stay as it is: only the first deletion of a listing that
        // has the name changes the name's revision.
        if let Some((listing, last)) = self.slots.get_mut(&name)
            && listing.id == id
            && !std::mem::take(&mut listing.definition).is_empty()
        {
            *last = revision;
        }
        self.deleted.insert((name, id));
    }
}
