//! The list of pipelines: a replicated stream of [`Edit`]s in JSON, which each node applies to a copy in
//! memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex};

use disruptor_engine::{Options, Scrub, Sequence, Start, Stream, lock};

use crate::listing::List;
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;
use crate::replication::Host;

/// A definition has at most 2 MiB, and escaping it can make it several times as long.
pub(super) const MAX_EDIT_BYTES: usize = 16 << 20;

/// The list's stream keeps nothing in memory, and is written even if the disk is nearly full.
pub(super) fn options() -> Options {
    Options::new().ring(256).window(0).id_window(0).max_event(MAX_EDIT_BYTES).leave_free(0)
}

/// The [`Host`] of this node's replica of the list.
#[derive(Default)]
pub(crate) struct ListHost {
    stream: Mutex<Option<Stream>>,
    /// Held while `update` has a handle of the stream.
    updating: Mutex<()>,
    copy: Mutex<Applied>,
}

/// What the edits below `next` amount to.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) next: Sequence,
    pub(super) list: Arc<List>,
    pub(super) foundings: BTreeMap<Key, Founding>,
}

impl Applied {
    fn apply(&mut self, edit: Edit, sequence: Sequence) {
        self.next = sequence + 1;
        let list = Arc::make_mut(&mut self.list);
        match edit {
            Edit::Put { name, listing, revision } if revision == list.revision(&name) => {
                list.put(name, listing, self.next as u64);
            }
            Edit::Put { .. } => {}
            Edit::Delete { name, id } => list.delete(name, id, self.next as u64),
            Edit::RemoteStandby { node, is_standby } => list.set_remote_standby(node, is_standby),
            Edit::Found { group, founding } => _ = self.foundings.entry(group).or_insert(founding),
        }
    }
}

impl Host for Arc<ListHost> {
    fn follow(&mut self, stream: Stream) {
        *lock(&self.stream) = Some(stream);
    }

    fn lead(&mut self) {}

    fn release(&mut self) {
        let _updating = lock(&self.updating);
        *lock(&self.stream) = None;
        // The next stream may have other edits.
        *lock(&self.copy) = Applied::default();
    }
}

impl ListHost {
    pub(super) fn copy(&self) -> impl Deref<Target = Applied> {
        lock(&self.copy)
    }

    /// Applies the committed edits that the copy lacks, and returns whether the replica is open. This may
    /// wait for the disk.
    pub(super) fn update(&self) -> io::Result<bool> {
        let _updating = lock(&self.updating);
        let next = lock(&self.copy).next;
        let events = lock(&self.stream).as_ref().map(|stream| stream.consumer(Start::At(next)));
        let Some(mut events) = events else { return Ok(false) };
        while let Some(event) = events.try_next().map_err(io::Error::other)? {
            let edit = serde_json::from_slice(event.payload()).map_err(|_| {
                io::Error::other("a newer version has changed the list of pipelines, so upgrade this server")
            })?;
            lock(&self.copy).apply(edit, event.sequence);
        }
        Ok(true)
    }

    /// On the leader, appends an edit, waits for its commit, and returns the sequence after it.
    pub(super) async fn publish(&self, edit: &[u8]) -> io::Result<Sequence> {
        let mut publisher = lock(&self.stream).as_ref().ok_or_else(closed)?.publisher();
        let receipt = publisher.try_publish(edit).map_err(io::Error::other)?;
        Ok(receipt.committed().await.map_err(io::Error::other)? + 1)
    }

    pub(super) fn scrub(&self) -> Option<Scrub> {
        lock(&self.stream).as_ref().map(Scrub::new)
    }
}
