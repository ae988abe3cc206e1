//! Reads and edits the list of pipelines. Each call goes through the list's leader, so it is linearizable.
//!
//! The list is a replicated stream of *edits*, whose Raft group has the key `Key::REGISTRY`. Each node
//! applies the edits in its replica to a `LocalCopy` in memory. A *call* is a request to the list's leader,
//! and `Call::ReadIndex` only asks for the sequence after the last committed edit.
//!
//! A *listing* is a pipeline's id and definition. A *slot* is the list's entry for one name. A *tombstone*
//! has the name and id of a deleted pipeline. A *founding* says how a Raft group begins, such as with which
//! voters.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use tokio::sync::watch;

use super::node::Node;
use super::registry::{LocalCopy, MAX_EDIT_BYTES};
use super::replica::LEADER_TIMEOUT;
use crate::listing::{List, Listing, Slot};
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::message::Call;
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;

/// How often a call looks whether this node's replica of the list has opened.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Clones the list. With `only`, the clone has just the slot of that name, and all tombstones.
fn clone_list(list: &List, only: Option<&str>) -> List {
    let Some(name) = only else { return list.clone() };
    let mut excerpt = List { tombstones: list.tombstones.clone(), ..List::default() };
    if let Some(slot) = list.slots.get(name) {
        excerpt.slots.insert(name.to_owned(), slot.clone());
    }
    excerpt
}

impl Node {
    /// Makes a call to the leader of the list of pipelines, which replies with a sequence. Returns what
    /// `read` finds in this node's copy of the list, once that copy includes all edits below the sequence.
    async fn call_and_read<T>(
        &self,
        call: impl Fn() -> Call,
        read: impl Fn(&LocalCopy) -> T,
    ) -> io::Result<T> {
        let end = self.call_leader(&Key::REGISTRY, call).await?;
        tokio::time::timeout(LEADER_TIMEOUT, self.read_list_copy(end, read))
            .await
            .map_err(|_| io::Error::other("this server's replica of the list is behind"))?
    }

    /// Waits until this node's copy of the list includes all edits below `end`, and runs `read` on it.
    async fn read_list_copy<T>(&self, end: Sequence, read: impl Fn(&LocalCopy) -> T) -> io::Result<T> {
        loop {
            {
                // Check and read under one lock, because the copy is emptied whenever the replica closes.
                let copy = lock(&self.registry.copy);
                if copy.next >= end {
                    return Ok(read(&copy));
                }
            }
            self.wait_for_list_edits(end).await;
            self.update_list_copy().await?;
        }
    }

    /// Waits until this node's replica of the list has all edits below `end`, or closes. If the replica isn't
    /// open, this waits only for a moment.
    async fn wait_for_list_edits(&self, end: Sequence) {
        // The wait fails if the replica closes. That is ignored, because the caller checks again anyway.
        match self.watch_list_end() {
            Ok(mut replica_end) => drop(replica_end.wait_for(|next| *next >= end).await),
            Err(_) => tokio::time::sleep(OPEN_POLL_INTERVAL).await,
        }
    }

    /// Watches the sequence after the last edit in this node's replica of the list. Fails unless the replica
    /// is open.
    fn watch_list_end(&self) -> io::Result<watch::Receiver<Sequence>> {
        self.replica(&Key::REGISTRY).map(|it| it.machine.applied_end.subscribe())
    }

    /// Applies the committed edits to this node's copy of the list. Returns the sequence after the last
    /// applied edit, or `None` if the replica is closed.
    pub(super) async fn update_list_copy(&self) -> io::Result<Option<Sequence>> {
        let registry = Arc::clone(&self.registry);
        // The update may wait for the disk, so it runs as a blocking job.
        self.endpoint.world.unblock(move || registry.update_copy()).await
    }

    /// Publishes an edit, and reads the list once it includes that edit.
    async fn edit_and_read<T>(&self, edit: &Edit, read: impl Fn(&LocalCopy) -> T) -> io::Result<T> {
        let edit = bytes::Bytes::from(serde_json::to_vec(edit)?);
        // Check the size before sending. The leader would refuse an oversized edit too, but only after the
        // threads of both nodes have copied it.
        if edit.len() > MAX_EDIT_BYTES {
            return Err(io::Error::other(format!(
                "its definition is stored as {} bytes, but the limit is {MAX_EDIT_BYTES}; make its examples \
                 smaller, or nest them less deeply",
                edit.len()
            )));
        }
        self.call_and_read(|| Call::Publish(edit.clone()), read).await
    }

    /// Brings this node's list up to date.
    pub(crate) async fn refresh_list(&self) -> io::Result<()> {
        self.call_and_read(|| Call::ReadIndex, |_| ()).await
    }

    /// Returns the cluster's id according to this node's list of pipelines, or `None` if the list doesn't
    /// have the id yet. This needs no leader.
    pub(crate) async fn listed_cluster_id(&self) -> io::Result<Option<u64>> {
        // Ignore an error of the update, because the copy still has the edits before the unreadable one.
        let is_closed = matches!(self.update_list_copy().await, Ok(None));
        if is_closed {
            return Err(io::Error::other("this server's replica of the list isn't open yet"));
        }
        // A founding records how a Raft group began. Each one has the cluster's id, and nothing else in the
        // list does.
        Ok(lock(&self.registry.copy).foundings.values().next().map(|founding| founding.history.cluster))
    }

    /// Returns the current list of pipelines. With `only`, the list has just the entry for that name, and the
    /// records of all deleted pipelines.
    pub(crate) async fn list(&self, only: Option<&str>) -> io::Result<List> {
        let read = |copy: &LocalCopy| clone_list(&copy.list, only);
        loop {
            let generation_before = self.list_generation();
            let mut list = self.call_and_read(|| Call::ReadIndex, read).await?;
            // Each recovery of the list begins a new generation. If the generation has changed during the
            // read, or is unknown, `list` could be of either generation. Then read again.
            if let Some(generation) = generation_before
                && self.list_generation() == Some(generation)
            {
                list.generation = generation;
                // The application stores its own copy of the list. After a recovery, `list` overrides that
                // copy, until the application has adopted the new generation and calls `note_reconciled`.
                list.is_authoritative = generation > self.reconciled.generation();
                return Ok(list);
            }
        }
    }

    /// Returns the generation of this node's replica of the list of pipelines, or `None` if the replica is
    /// closed. Each recovery of the list begins a new generation.
    fn list_generation(&self) -> Option<u64> {
        let replica = self.replica(&Key::REGISTRY).ok()?;
        // A `history` is the id of a Raft log, and includes the generation. A replica that has started over
        // with an empty log has no history, but still has the list from its `past` log.
        let history = replica.history().or(replica.past.history());
        Some(history.map_or(0, |history| history.generation))
    }

    /// Records that the application has brought its own copy of the list of pipelines in line with this
    /// generation of the replicated list. This waits for the disk.
    pub(crate) fn note_reconciled(&self, generation: u64) {
        // After an error, `list` keeps returning `is_authoritative`, so the application tries again.
        if let Err(error) = self.reconciled.advance_to(generation) {
            tracing::warn!(%error, "cannot store the generation of the list of pipelines");
        }
    }

    /// Stores a pipeline's `listing` under `name`, and returns whether the list has that listing afterwards.
    ///
    /// `slot` is the list's entry for `name` as the caller has read it. If that entry has changed since, the
    /// edit is ignored.
    pub(crate) async fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> io::Result<bool> {
        let edit = Edit::Put { name: name.to_owned(), listing: listing.clone(), revision: slot.revision };
        // A retry may publish the edit twice. The second edit is then ignored, although the first has
        // succeeded. So look at the list, rather than at whether the edit was applied.
        let has_listing = |list: &List| list.slots.get(name).and_then(Slot::listing) == Some(listing);
        self.edit_and_read(&edit, |copy| has_listing(&copy.list)).await
    }

    /// Records that the pipeline with this name and id is deleted.
    pub(crate) async fn put_tombstone(&self, name: &str, id: u64) -> io::Result<()> {
        self.edit_and_read(&Edit::Delete { name: name.to_owned(), id }, |_| ()).await
    }

    /// Adds `founding`, which says how `group` begins, to the list of pipelines. If the list already has a
    /// founding for `group`, that one stays. Returns the founding that the list has afterwards.
    pub(crate) async fn record_founding(&self, group: &Key, founding: Founding) -> io::Result<Founding> {
        let edit = Edit::Found { group: group.clone(), founding };
        self.edit_and_read(&edit, |copy| copy.foundings.get(group).cloned()).await?.ok_or_else(closed)
    }

    /// Asks the list's leader to remove the voter with this name. Returns false if the cluster has no such
    /// voter.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<bool> {
        // Catch up with the leader first, so that the check below doesn't use outdated voters.
        self.refresh_list().await?;
        if !self.replica(&Key::REGISTRY)?.members().voting().any(|(_, voter)| voter.name == name) {
            return Ok(false);
        }
        self.call_leader(&Key::REGISTRY, || Call::Remove(name.to_owned())).await.map(|_| true)
    }

    /// Waits until the list has changed since the last call. If the list is closed or can't be read, this
    /// never returns, so the caller needs a timeout.
    pub(crate) async fn wait_for_list_change(&self) {
        loop {
            let copy_end = {
                let mut copy = lock(&self.registry.copy);
                if copy.has_changed {
                    copy.has_changed = false;
                    return;
                }
                copy.next
            };
            // Wait for the next edit, and apply it. Not every edit changes the list, so check again then.
            let is_readable = self.advance_list_copy(copy_end).await;
            if !is_readable {
                break;
            }
        }
        std::future::pending().await
    }

    /// Waits for an edit beyond the end of this node's copy of the list, and updates the copy. Returns false
    /// if the list is closed or can't be read.
    async fn advance_list_copy(&self, copy_end: Sequence) -> bool {
        let Ok(mut replica_end) = self.watch_list_end() else { return false };
        let has_new_edit = replica_end.wait_for(|end| *end > copy_end).await.is_ok();
        if !has_new_edit {
            return false;
        }
        matches!(self.update_list_copy().await, Ok(Some(new_end)) if new_end > copy_end)
    }
}
