//! Reads and edits the list of pipelines. Each call goes through the list's leader, so it is linearizable.
//!
//! The list is a replicated stream of *edits*, whose Raft group has the key `Key::REGISTRY`. Each node
//! applies the edits in its replica to a *copy* in memory, a `Folded`. A *call* is a request to the list's
//! leader, and `Call::ReadIndex` only asks for the sequence after the last committed edit.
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
use super::registry::{Folded, MAX_EDIT_BYTES};
use super::replica::LEADER_TIMEOUT;
use crate::listing::{List, Listing, Slot};
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::message::Call;
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;

/// How often a call looks whether this node's replica of the list has opened.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Node {
    /// Makes a call to the leader of the list of pipelines, which replies with a sequence. Returns what
    /// `read` finds in this node's copy of the list, once that copy includes all edits below the sequence.
    async fn call_and_read<T>(&self, call: impl Fn() -> Call, read: impl Fn(&Folded) -> T) -> io::Result<T> {
        let end = self.call_leader(&Key::REGISTRY, call).await?;
        tokio::time::timeout(LEADER_TIMEOUT, self.read_list_copy(end, read))
            .await
            .map_err(|_| io::Error::other("this server's replica of the list is behind"))?
    }

    /// Waits until this node's copy of the list includes all edits below `end`, and runs `read` on it.
    async fn read_list_copy<T>(&self, end: Sequence, read: impl Fn(&Folded) -> T) -> io::Result<T> {
        loop {
            {
                // Check and read under one lock, because the copy is emptied whenever the replica closes.
                let copy = lock(&self.registry.folded);
                if copy.next >= end {
                    return Ok(read(&copy));
                }
            }
            self.wait_for_list_edits(end).await;
            self.update_list_copy(end).await?;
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
        self.replica(&Key::REGISTRY).map(|it| it.machine.next.subscribe())
    }

    /// Applies the committed edits to this node's copy of the list. Returns true if the replica is open, and
    /// the copy then includes all edits below `end`.
    async fn update_list_copy(&self, end: Sequence) -> io::Result<bool> {
        let registry = Arc::clone(&self.registry);
        // `fold` applies the edits. It may wait for the disk, so it runs as a blocking job.
        self.endpoint.world.unblock(move || registry.fold(end)).await
    }

    /// Publishes an edit, and reads the list once it includes that edit.
    async fn edit<T>(&self, edit: &Edit, read: impl Fn(&Folded) -> T) -> io::Result<T> {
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

    /// Returns the cluster's id according to this node's list. The list has the id only in the foundings of
    /// its pipelines, so the result is `None` before the first founding. This needs no leader.
    pub(crate) async fn listed_cluster(&self) -> io::Result<Option<u64>> {
        // The update applies every edit that the replica has. It returns false if the replica is closed, or
        // has fewer edits than required. So with none required, the result says whether the replica is open.
        let required_edits = 0;
        // An error counts as open: the list is unreadable, but the copy has the edits before the damage.
        let is_open = self.update_list_copy(required_edits).await.unwrap_or(true);
        if !is_open {
            return Err(io::Error::other("this server's replica of the list isn't open yet"));
        }
        // A founding's `history` is the id of its Raft log, and includes the cluster's id.
        Ok(lock(&self.registry.folded).foundings.values().next().map(|it| it.history.cluster))
    }

    /// Returns the current list. With `only`, it has just the slot of that name, and all tombstones.
    pub(crate) async fn list(&self, only: Option<&str>) -> io::Result<List> {
        let read = |folded: &Folded| match only {
            None => folded.list.clone(),
            Some(name) => {
                let slots =
                    folded.list.slots.get_key_value(name).map(|(name, slot)| (name.clone(), slot.clone()));
                List {
                    slots: slots.into_iter().collect(),
                    tombstones: folded.list.tombstones.clone(),
                    ..List::default()
                }
            }
        };
        loop {
            let generation = self.list_generation();
            let mut list = self.call_and_read(|| Call::ReadIndex, read).await?;
            // If the replica has joined another generation during the read, the result may be from either.
            if let Some(generation) = generation.filter(|before| Some(*before) == self.list_generation()) {
                list.generation = generation;
                list.is_authoritative = generation > self.reconciled.generation();
                return Ok(list);
            }
        }
    }

    /// Returns how many recoveries precede the edits in this node's replica of the list, or `None` if the
    /// replica is closed.
    fn list_generation(&self) -> Option<u64> {
        let replica = self.replica(&Key::REGISTRY).ok()?;
        let history = replica.history().or(replica.past.history());
        Some(history.map_or(0, |history| history.generation))
    }

    /// Records that the application's stored copy agrees with a list of this generation. This waits for the
    /// disk.
    pub(crate) fn note_reconciled(&self, generation: u64) {
        // After an error, the list stays authoritative for this node, and the application tries again.
        if let Err(error) = self.reconciled.advance_to(generation) {
            tracing::warn!(%error, "cannot store the generation of the list of pipelines");
        }
    }

    /// Stores a listing, unless the name's entry has changed since `slot` was read. Returns whether the name
    /// has this listing afterwards.
    ///
    /// The result is read from the list, because a retried call may publish the edit twice. The second edit
    /// is then ignored, although the listing is stored.
    pub(crate) async fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> io::Result<bool> {
        let edit = Edit::Put { name: name.to_owned(), listing: listing.clone(), revision: slot.revision };
        self.edit(&edit, |folded| folded.list.slots.get(name).and_then(Slot::listing) == Some(listing)).await
    }

    /// Records that the pipeline with this name and id is deleted.
    pub(crate) async fn put_tombstone(&self, name: &str, id: u64) -> io::Result<()> {
        self.edit(&Edit::Delete { name: name.to_owned(), id }, |_| ()).await
    }

    /// Records in the list of pipelines how a group begins. Only the first founding of a group counts, so
    /// this returns the first one, which may not be `founding`.
    pub(crate) async fn record_founding(&self, group: &Key, founding: Founding) -> io::Result<Founding> {
        let edit = Edit::Found { group: group.clone(), founding };
        self.edit(&edit, |folded| folded.foundings.get(group).cloned()).await?.ok_or_else(closed)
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
    pub(crate) async fn wait_for_list(&self) {
        loop {
            let copy_end = {
                let mut copy = lock(&self.registry.folded);
                if std::mem::take(&mut copy.has_changed) {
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
        self.update_list_copy(copy_end + 1).await.unwrap_or(false)
    }
}
