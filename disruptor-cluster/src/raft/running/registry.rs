//! The list of pipelines, which is itself a replicated stream. Its events are [`Edit`]s in JSON, and each
//! node folds them into the same list.
//!
//! To *fold* is to apply the edits in order. A *slot* is the list's entry for one pipeline name, and has
//! nothing to do with a ring. Its *revision* identifies the edit that wrote it last.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use disruptor_engine::{Options, Scrub, Sequence, Start, Stream, lock};

use crate::listing::{Content, List, Listing, Slot};
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;
use crate::replication::Host;

/// A definition has at most 2 MiB, and escaping it can make it several times as long.
pub(super) const MAX_EDIT_BYTES: usize = 16 << 20;

/// Returns the options of the stream that holds the list. That stream has no window of recent events or ids,
/// and keeps writing even if the disk is nearly full.
pub(crate) fn options() -> Options {
    Options::new().ring(256).window(0).id_window(0).max_event(MAX_EDIT_BYTES).leave_free(0)
}

#[derive(Default)]
pub(crate) struct Registry {
    stream: Mutex<Option<Stream>>,
    /// Held while the stream is read.
    reading: Mutex<()>,
    pub(super) folded: Mutex<Folded>,
}

#[derive(Default)]
pub(super) struct Folded {
    pub(super) next: Sequence,
    pub(super) list: List,
    pub(super) foundings: BTreeMap<Key, Founding>,
    /// Whether an edit has changed the list since that was last reported.
    pub(super) has_changed: bool,
}

impl Folded {
    /// Applies an edit. A slot that the edit changes gets the revision and the time of `template`.
    fn apply(&mut self, edit: Edit, template: Slot) {
        match edit {
            Edit::Put { name, listing, revision } => self.put(name, listing, revision, template),
            Edit::Delete { name, id } => self.delete(name, id, template),
            Edit::Found { group, founding } => {
                // A founding says how a Raft group begins, such as with which voters. Only a group's first
                // founding counts. Foundings aren't part of the list, so `has_changed` stays as it is.
                self.foundings.entry(group).or_insert(founding);
            }
        }
    }

    /// Declares a pipeline, provided that the slot of its name still has the expected revision, where 0 means
    /// no slot. Otherwise another edit has come first, and this one is ignored. The slot gets the revision
    /// and the time of `template`.
    fn put(&mut self, name: String, listing: Listing, expected_revision: u64, template: Slot) {
        let revision = self.list.slots.get(&name).map_or(0, |slot| slot.revision);
        if revision == expected_revision {
            self.list.slots.insert(name, Slot { content: Content::Declared(listing), ..template });
        }
        self.has_changed = true;
    }

    /// Records that the pipeline with this id is deleted. If the slot of its name still holds that pipeline,
    /// the slot is marked as deleted, and gets the revision and the time of `template`.
    fn delete(&mut self, name: String, id: u64, template: Slot) {
        if let Some(slot) = self.list.slots.get_mut(&name)
            && slot.listing().is_some_and(|listing| listing.id == id)
        {
            *slot = Slot { content: Content::Deleted(Some(id)), ..template };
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

/// Returns an empty slot with the revision and the time of the edit at this sequence.
fn slot_template(sequence: Sequence, written: SystemTime) -> Slot {
    let written_micros = written.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
    // Revisions begin at 1, because 0 stands for a name without a slot.
    Slot { written_micros, revision: sequence as u64 + 1, ..Slot::default() }
}

impl Host for Arc<Registry> {
    fn follow(&mut self, stream: Stream) {
        *lock(&self.stream) = Some(stream);
    }

    fn lead(&mut self) {}

    fn release(&mut self) {
        // Every handle of the stream must be dropped, so wait for a running `fold`, which has a consumer.
        let _reading = lock(&self.reading);
        *lock(&self.stream) = None;
        // Forget the list too, because the stream that replaces this one may have different events.
        *lock(&self.folded) = Folded::default();
    }
}

impl Registry {
    /// Applies the committed edits that the list doesn't include yet. This may wait for the disk.
    ///
    /// Returns true if the list then includes all events below `end`. Returns false if it doesn't, or if the
    /// list's replica is closed.
    pub(super) fn fold(&self, end: Sequence) -> io::Result<bool> {
        let _reading = lock(&self.reading);
        let next = lock(&self.folded).next;
        let events = lock(&self.stream).as_ref().map(|stream| stream.consumer(Start::At(next)));
        let Some(mut events) = events else { return Ok(false) };
        while let Some(event) = events.try_next().map_err(io::Error::other)? {
            let edit = decode_edit(event.payload())?;
            let template = slot_template(event.sequence, event.time());
            let mut folded = lock(&self.folded);
            folded.next = event.sequence + 1;
            folded.apply(edit, template);
        }
        Ok(lock(&self.folded).next >= end)
    }

    /// On the leader, appends an edit, waits for its commit, and returns the sequence after it.
    pub(crate) async fn publish(&self, edit: &[u8]) -> io::Result<Sequence> {
        let mut publisher = lock(&self.stream).as_ref().ok_or_else(closed)?.publisher();
        let receipt = publisher.try_publish(edit).map_err(io::Error::other)?;
        Ok(receipt.committed().await.map_err(io::Error::other)? + 1)
    }

    pub(crate) fn scrub(&self) -> Option<Scrub> {
        lock(&self.stream).as_ref().map(Scrub::new)
    }

    pub(crate) fn founding(&self, group: &Key) -> Option<Founding> {
        lock(&self.folded).foundings.get(group).cloned()
    }
}
