//! The list of pipelines, which is itself a replicated stream. Its events are [`Edit`]s in JSON, and each
//! node applies them in order to its own copy of the list.
//!
//! A *slot* is the list's entry for one pipeline name, and has nothing to do with a ring. Its *revision*
//! identifies the edit that wrote it last.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use disruptor_engine::{Options, Scrub, Sequence, Start, Stream, lock};

use crate::listing::{Content, List, Listing, Slot};
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;
use crate::replication::Host;

/// A definition has at most 2 MiB, and escaping it can make it several times as long.
pub(super) const MAX_EDIT_BYTES: usize = 16 << 20;

/// Returns the options of the stream that holds the list of pipelines.
///
/// - `window(0)`: the stream keeps no recent events in memory.
/// - `id_window(0)`: it remembers no event ids.
/// - `leave_free(0)`: it keeps writing even if the disk is nearly full.
pub(crate) fn options() -> Options {
    Options::new().ring(256).window(0).id_window(0).max_event(MAX_EDIT_BYTES).leave_free(0)
}

#[derive(Default)]
pub(crate) struct Registry {
    stream: Mutex<Option<Stream>>,
    /// Held while `update_copy` reads the stream.
    updating: Mutex<()>,
    pub(super) copy: Mutex<LocalCopy>,
}

/// This node's copy of the list in memory, with the edits below `next` applied.
#[derive(Default)]
pub(super) struct LocalCopy {
    pub(super) next: Sequence,
    pub(super) list: List,
    pub(super) foundings: BTreeMap<Key, Founding>,
    /// Whether an edit has changed the list since that was last reported.
    pub(super) has_changed: bool,
}

impl LocalCopy {
    /// Applies the next edit. Revisions begin at 1, because 0 stands for a name that isn't in the list.
    fn apply(&mut self, edit: Edit, sequence: Sequence) {
        self.next = sequence + 1;
        match edit {
            Edit::Put { name, listing, revision } => self.put(name, listing, revision),
            Edit::Delete { name, id } => self.delete(name, id),
            Edit::Found { group, founding } => {
                // A founding says how a Raft group begins, such as with which voters. Only a group's first
                // founding counts. Foundings aren't part of the list, so `has_changed` stays as it is.
                self.foundings.entry(group).or_insert(founding);
            }
        }
    }

    /// Stores `listing` under `name`, unless another edit has changed that entry since `expected_revision`.
    fn put(&mut self, name: String, listing: Listing, expected_revision: u64) {
        // A name that isn't in the list has revision 0.
        let revision = self.list.slots.get(&name).map_or(0, |slot| slot.revision);
        if revision == expected_revision {
            self.list
                .slots
                .insert(name, Slot { content: Content::Declared(listing), revision: self.next as u64 });
        }
        self.has_changed = true;
    }

    /// Records that the pipeline with this `name` and `id` is deleted.
    fn delete(&mut self, name: String, id: u64) {
        // The name may belong to another pipeline by now, so compare the id.
        if let Some(slot) = self.list.slots.get_mut(&name)
            && slot.listing().is_some_and(|listing| listing.id == id)
        {
            *slot = Slot { content: Content::Deleted, revision: self.next as u64 };
        }
        self.list.tombstones.insert((name, id));
        self.has_changed = true;
    }
}

/// Decodes an event of the list's stream. An edit that can't be decoded is taken to be from a newer version.
fn decode_edit(payload: &[u8]) -> io::Result<Edit> {
    serde_json::from_slice(payload).map_err(|_| {
        io::Error::other("a newer version has changed the list of pipelines, so upgrade this server")
    })
}

impl Host for Arc<Registry> {
    fn follow(&mut self, stream: Stream) {
        *lock(&self.stream) = Some(stream);
    }

    fn lead(&mut self) {}

    fn release(&mut self) {
        // Every handle of the stream must be dropped. `update_copy` holds a handle while it runs, so wait
        // until it has finished.
        let _updating = lock(&self.updating);
        *lock(&self.stream) = None;
        // Also empty this node's copy of the list, because the next stream may have different events.
        *lock(&self.copy) = LocalCopy::default();
    }
}

impl Registry {
    /// Applies the committed edits that the copy doesn't include yet. This may wait for the disk.
    ///
    /// Returns the sequence after the last applied edit, or `None` if the list's replica is closed.
    pub(super) fn update_copy(&self) -> io::Result<Option<Sequence>> {
        let _updating = lock(&self.updating);
        let next = lock(&self.copy).next;
        let events = lock(&self.stream).as_ref().map(|stream| stream.consumer(Start::At(next)));
        let Some(mut events) = events else { return Ok(None) };
        while let Some(event) = events.try_next().map_err(io::Error::other)? {
            let edit = decode_edit(event.payload())?;
            lock(&self.copy).apply(edit, event.sequence);
        }
        Ok(Some(lock(&self.copy).next))
    }

    /// On the leader, appends an edit, waits for its commit, and returns the sequence after it.
    pub(crate) async fn publish(&self, edit: &[u8]) -> io::Result<Sequence> {
        let mut publisher = lock(&self.stream).as_ref().ok_or_else(closed)?.publisher();
        let receipt = publisher.try_publish(edit).map_err(io::Error::other)?;
        let edit_sequence = receipt.committed().await.map_err(io::Error::other)?;
        Ok(edit_sequence + 1)
    }

    pub(crate) fn scrub(&self) -> Option<Scrub> {
        lock(&self.stream).as_ref().map(Scrub::new)
    }

    pub(crate) fn founding(&self, group: &Key) -> Option<Founding> {
        lock(&self.copy).foundings.get(group).cloned()
    }
}
