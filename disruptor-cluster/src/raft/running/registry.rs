//! The list of pipelines, which is itself a replicated stream. Its events are [`Edit`]s in JSON, and each node
//! folds them into the same list.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use disruptor_engine::{Options, Scrub, Sequence, Start, Stream};
use serde::{Deserialize, Serialize};

use super::founding::Founding;
use super::node::{LEADER_TIMEOUT, Node};
use crate::listing::{Content, List, Listing, Slot};
use crate::lock::lock;
use crate::raft::formats::message::Call;
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;
use crate::replication::Host;

/// A definition has at most 2 MiB, and escaping it can make it several times as long.
const MAX_EDIT_BYTES: usize = 16 << 20;

pub(crate) fn options() -> Options {
    Options::new().ring(256).window(0).id_window(0).max_event(MAX_EDIT_BYTES).leave_free(0)
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Edit {
    /// Counts only if the name's slot still has this revision.
    Put {
        name: String,
        listing: Listing,
        revision: u64,
    },
    Delete {
        name: String,
        id: u64,
    },
    /// Only the first one for a group counts.
    Found {
        group: Key,
        founding: Founding,
    },
}

#[derive(Default)]
pub(crate) struct Registry {
    stream: Mutex<Option<Stream>>,
    /// Held while the stream is read.
    reading: Mutex<()>,
    folded: Mutex<Folded>,
}

#[derive(Default)]
struct Folded {
    next: Sequence,
    list: List,
    foundings: BTreeMap<Key, Founding>,
    /// Counts the edits that have changed the list, and those that have been reported.
    changes: (u64, u64),
}

impl Folded {
    fn apply(&mut self, edit: Edit, new: Slot) {
        match edit {
            Edit::Put { name, listing, revision } => {
                if self.list.slots.get(&name).map_or(0, |slot| slot.revision) == revision {
                    self.list.slots.insert(name, Slot { content: Content::Declared(listing), ..new });
                }
            }
            Edit::Delete { name, id } => {
                if let Some(slot) =
                    self.list.slots.get_mut(&name).filter(|it| it.listing().is_some_and(|it| it.id == id))
                {
                    *slot = Slot { content: Content::Deleted(Some(id)), ..new };
                }
                self.list.tombstones.insert((name, id));
            }
            Edit::Found { group, founding } => {
                self.foundings.entry(group).or_insert(founding);
                return;
            }
        }
        self.changes.0 += 1;
    }
}

impl Host for Arc<Registry> {
    fn follow(&mut self, stream: Stream) {
        *lock(&self.stream) = Some(stream);
    }

    fn lead(&mut self) {}

    fn release(&mut self) {
        let _reading = lock(&self.reading);
        // The next stream may have other events.
        (*lock(&self.stream), *lock(&self.folded)) = Default::default();
    }
}

impl Registry {
    /// Folds the committed events, which must include those below `end`. This may wait for the disk.
    fn fold(&self, end: Sequence) -> io::Result<()> {
        let _reading = lock(&self.reading);
        let next = lock(&self.folded).next;
        let mut events = lock(&self.stream).as_ref().ok_or_else(closed)?.consumer(Start::At(next));
        while let Some(event) = events.try_next().map_err(io::Error::other)? {
            let newer = |_| {
                io::Error::other("a newer version has changed the list of pipelines, so upgrade this server")
            };
            let edit = serde_json::from_slice(event.payload()).map_err(newer)?;
            let written_micros =
                event.time().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as u64;
            let mut folded = lock(&self.folded);
            folded.next = event.sequence + 1;
            folded
                .apply(edit, Slot { written_micros, revision: event.sequence as u64 + 1, ..Slot::default() });
        }
        if lock(&self.folded).next >= end { Ok(()) } else { Err(closed()) }
    }

    /// On the leader, appends an edit and returns the sequence after it.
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

impl Node {
    /// Returns the id of the cluster, once this node has joined one.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        Some(self.replica(&Key::REGISTRY).ok()?.history()?.cluster)
    }

    /// Makes a call that returns a sequence of the list, and folds the list up to there. Calls `read` before
    /// the list can be dropped again.
    async fn reach<T>(&self, call: impl Fn() -> Call, read: impl Fn(&Folded) -> T) -> io::Result<T> {
        let end = self.call_leader(&Key::REGISTRY, call).await?;
        let attempts = async {
            loop {
                if let Some(folded) = Some(lock(&self.registry.folded)).filter(|folded| folded.next >= end) {
                    return Ok(read(&folded));
                }
                match self.replica(&Key::REGISTRY).map(|it| it.machine.next.subscribe()) {
                    Ok(mut next) => drop(next.wait_for(|next| *next >= end).await),
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
                let registry = Arc::clone(&self.registry);
                match self.world.unblock(move || registry.fold(end)).await {
                    Err(error) if error.to_string() != closed().to_string() => return Err(error),
                    _ => {}
                }
            }
        };
        tokio::time::timeout(LEADER_TIMEOUT, attempts)
            .await
            .map_err(|_| io::Error::other("this server's replica of the list is behind"))?
    }

    async fn edit<T>(&self, edit: &Edit, read: impl Fn(&Folded) -> T) -> io::Result<T> {
        let edit = bytes::Bytes::from(serde_json::to_vec(edit)?);
        self.reach(|| Call::Publish(edit.clone()), read).await
    }

    /// Returns the groups of this node, without those whose deletion it has committed. Without a leader of the list,
    /// the node's program doesn't hear of such a deletion, so the replica stays open.
    pub(crate) async fn undeleted_groups(&self) -> Vec<Key> {
        let registry = Arc::clone(&self.registry);
        // A list that is closed or unreadable shows no further deletion.
        drop(self.world.unblock(move || registry.fold(0)).await);
        let mut groups: Vec<_> = lock(&self.sites).keys().cloned().collect();
        let folded = lock(&self.registry.folded);
        groups.retain(|key| !folded.list.tombstones.contains(&(key.name.clone(), key.id)));
        groups
    }

    /// Brings this node's list up to date.
    pub(crate) async fn refresh_list(&self) -> io::Result<()> {
        self.reach(|| Call::ReadIndex, |_| ()).await
    }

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
        self.reach(|| Call::ReadIndex, read).await
    }

    /// The edit may be published twice, so the slot shows whether it has counted.
    pub(crate) async fn put_listing(&self, name: &str, listing: &Listing, slot: &Slot) -> io::Result<bool> {
        let edit = Edit::Put { name: name.to_owned(), listing: listing.clone(), revision: slot.revision };
        self.edit(&edit, |folded| folded.list.slots.get(name).and_then(Slot::listing) == Some(listing)).await
    }

    pub(crate) async fn put_tombstone(&self, name: &str, id: u64) -> io::Result<()> {
        self.edit(&Edit::Delete { name: name.to_owned(), id }, |_| ()).await
    }

    /// Returns the founding that counts, which may be an earlier one.
    pub(crate) async fn record_founding(&self, group: &Key, founding: Founding) -> io::Result<Founding> {
        let edit = Edit::Found { group: group.clone(), founding };
        self.edit(&edit, |folded| folded.foundings.get(group).cloned()).await?.ok_or_else(closed)
    }

    /// Waits until the list has changed since the last call.
    pub(crate) async fn wait_for_list(&self) {
        loop {
            let known = {
                let Folded { next, changes, .. } = &mut *lock(&self.registry.folded);
                if std::mem::replace(&mut changes.1, changes.0) != changes.0 {
                    return;
                }
                *next
            };
            let Ok(mut next) = self.replica(&Key::REGISTRY).map(|it| it.machine.next.subscribe()) else {
                break;
            };
            let registry = Arc::clone(&self.registry);
            let has_more = next.wait_for(|next| *next > known).await.is_ok();
            if !has_more || self.world.unblock(move || registry.fold(known + 1)).await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }
}
