//! Declaring, changing and deleting cluster-wide pipelines.
//!
//! The cluster keeps one list of pipelines. A `Slot` is a name's entry in that list. It is vacant, holds the
//! `Listing` of a declared pipeline, or holds a *tombstone*, which says that the pipeline was deleted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Cluster, Content, Error, Listing, Slot};

/// What all nodes know about a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// Distinguishes the pipeline from an earlier one with the same name.
    pub id: u64,
    /// The definition, which is opaque to this crate.
    pub definition: String,
}

impl Cluster {
    /// Declares a pipeline for all nodes, and returns its declaration. If the name is already declared, this
    /// changes nothing, and returns the existing declaration.
    ///
    /// # Errors
    /// Fails like [`list`](Self::list).
    pub fn declare(&self, name: &str, definition: &str) -> Result<Declaration, Error> {
        loop {
            let slot = self.slot_of(name)?;
            if let Some(known) = slot.listing() {
                return Ok(known.into());
            }
            let new = Listing::new(definition);
            // `put_listing` returns false if the name's entry has changed meanwhile. Then try again.
            if self.put_listing(name, &new, &slot)? {
                return Ok((&new).into());
            }
        }
    }

    /// Replaces the definition of a declared pipeline.
    ///
    /// # Errors
    /// Fails like [`list`](Self::list), or if there is no such pipeline.
    pub fn declare_again(&self, name: &str, definition: &str) -> Result<Declaration, Error> {
        loop {
            let slot = self.slot_of(name)?;
            let known = slot.listing().ok_or_else(|| Error::Unavailable {
                action: "change the pipeline",
                reason: "it isn't declared".to_owned(),
            })?;
            let new = known.changed_to(definition);
            // `put_listing` returns false if the name's entry has changed meanwhile. Then try again.
            if self.put_listing(name, &new, &slot)? {
                return Ok((&new).into());
            }
        }
    }

    /// Deletes a pipeline on all nodes, with its log. Returns false if there is none.
    ///
    /// # Errors
    /// Fails like [`list`](Self::list).
    pub fn withdraw(&self, name: &str) -> Result<bool, Error> {
        let slot = self.slot_of(name)?;
        let Some(known) = slot.listing() else { return Ok(false) };
        // The tombstone deletes only the pipeline with this id, and spares one that has taken the name since.
        self.put_tombstone(name, known.id)?;
        Ok(true)
    }

    /// Returns all declared pipelines.
    ///
    /// # Errors
    /// Fails like [`list`](Self::list).
    pub fn declarations(&self) -> Result<BTreeMap<String, Declaration>, Error> {
        let whole_list = self.list(None)?;
        let mut declarations = BTreeMap::<String, Declaration>::new();
        for (name, slot) in whole_list.slots {
            // Vacant and deleted names have no listing.
            if let Some(listing) = slot.listing() {
                declarations.insert(name, listing.into());
            }
        }
        Ok(declarations)
    }

    /// Whether a pipeline was declared and then deleted. Returns false if NATS has lost its data since the
    /// deletion.
    ///
    /// # Errors
    /// Fails like [`list`](Self::list).
    pub fn is_withdrawn(&self, name: &str) -> Result<bool, Error> {
        Ok(matches!(self.slot_of(name)?.content, Content::Deleted(_)))
    }

    /// Reads this name's entry from the cluster's list. A name that isn't in the list gets a vacant slot.
    fn slot_of(&self, name: &str) -> Result<Slot, Error> {
        Ok(self.list(Some(name))?.slots.remove(name).unwrap_or_default())
    }
}

impl From<&Listing> for Declaration {
    fn from(listing: &Listing) -> Self {
        Self { id: listing.id, definition: listing.definition.clone() }
    }
}
