//! Reads and edits the list of pipelines. Both go through the list's leader, so they are linearizable.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::{Sequence, lock};
use tokio::time::{sleep, timeout};

use super::list::{Applied, MAX_EDIT_BYTES};
use super::node::Node;
use super::replica::LEADER_TIMEOUT;
use crate::listing::{List, Listing};
use crate::raft::formats::edit::{Edit, Founding};
use crate::raft::formats::message::Rpc;
use crate::raft::formats::types::Key;
use crate::raft::storage::wal::closed;

/// How often a wait looks whether this node's replica of the list has opened.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Node {
    /// Calls the list's leader, and reads this node's copy once that has all edits up to the leader's reply.
    async fn call_and_read<T>(&self, call: impl Fn() -> Rpc, read: impl Fn(&Applied) -> T) -> io::Result<T> {
        let end = self.call_leader(&Key::LIST, call).await?;
        let reading = async {
            loop {
                // Check and read under one lock, because the copy is emptied whenever the replica closes.
                if let copy = self.list.copy()
                    && copy.next >= end
                {
                    return Ok(read(&copy));
                }
                self.wait_for_edits(end).await;
                self.update_list().await?;
            }
        };
        let behind = |_| io::Error::other("this server's replica of the list is behind");
        timeout(LEADER_TIMEOUT, reading).await.map_err(behind)?
    }

    /// Waits until this node's replica of the list has all edits below `end`.
    pub(super) async fn wait_for_edits(&self, end: Sequence) {
        loop {
            if let Ok(mut applied) = self.replica(&Key::LIST).map(|it| it.machine.applied_end.subscribe())
                && applied.wait_for(|next| *next >= end).await.is_ok()
            {
                return;
            }
            sleep(OPEN_POLL_INTERVAL).await;
        }
    }

    async fn update_list(&self) -> io::Result<bool> {
        let list = Arc::clone(&self.list);
        self.endpoint.world.unblock(move || list.update()).await
    }

    /// Appends an edit to the list, and waits until this node's copy has it.
    pub(super) async fn edit_list(&self, edit: Edit) -> io::Result<()> {
        self.edit_and_read(&edit, |_| ()).await
    }

    async fn edit_and_read<T>(&self, edit: &Edit, read: impl Fn(&Applied) -> T) -> io::Result<T> {
        let edit = bytes::Bytes::from(serde_json::to_vec(edit)?);
        // The leader would refuse it too, but only after the threads of both nodes have copied it.
        if edit.len() > MAX_EDIT_BYTES {
            return Err(io::Error::other(format!(
                "its definition is stored as {} bytes, but the limit is {MAX_EDIT_BYTES}; make its examples \
                 smaller, or nest them less deeply",
                edit.len()
            )));
        }
        self.call_and_read(|| Rpc::Publish(edit.clone()), read).await
    }

    pub(crate) async fn read_list(&self) -> io::Result<Arc<List>> {
        self.call_and_read(|| Rpc::ReadIndex, |copy| Arc::clone(&copy.list)).await
    }

    /// Returns whether the list has `listing` afterwards. It doesn't if the name has changed since `read`.
    pub(super) async fn put_listing(&self, name: &str, listing: &Listing, read: &List) -> io::Result<bool> {
        let edit =
            Edit::Put { name: name.to_owned(), listing: listing.clone(), revision: read.revision(name) };
        // A retry may publish the edit twice, so look at the list, and not at whether this edit has counted.
        self.edit_and_read(&edit, |copy| copy.list.get(name) == Some(listing)).await
    }

    pub(crate) async fn founding(&self, group: &Key) -> io::Result<Option<Founding>> {
        self.call_and_read(|| Rpc::ReadIndex, |copy| copy.foundings.get(group).cloned()).await
    }

    /// Returns the founding that counts, which is another node's if that was recorded first.
    pub(super) async fn record_founding(&self, group: &Key, founding: Founding) -> io::Result<Founding> {
        let edit = Edit::Found { group: group.clone(), founding };
        self.edit_and_read(&edit, |copy| copy.foundings.get(group).cloned()).await?.ok_or_else(closed)
    }

    /// Returns the cluster's id according to the foundings in this node's replica. This needs no leader.
    pub(super) async fn listed_cluster_id(&self) -> io::Result<Option<u64>> {
        // After an error, the copy still has the edits before the unreadable one.
        if let Ok(false) = self.update_list().await {
            return Err(io::Error::other("this server's replica of the list isn't open yet"));
        }
        Ok(self.list.copy().foundings.values().next().map(|founding| founding.history.cluster))
    }

    /// Returns this node's groups, except those of deleted pipelines. These can still be open, because the
    /// application doesn't hear of a deletion while the list has no leader.
    pub(super) async fn undeleted_groups(&self) -> Vec<Key> {
        drop(self.update_list().await);
        let list = Arc::clone(&self.list.copy().list);
        lock(&self.replica_directories)
            .keys()
            .filter(|key| !list.is_deleted(&key.name, key.id))
            .cloned()
            .collect()
    }

    /// Asks the list's leader to remove the voter or the remote standby with this name. Returns false if
    /// there is none.
    pub(crate) async fn remove_voter(&self, name: &str) -> io::Result<bool> {
        // The read brings the voters up to date.
        let is_standby = self.read_list().await?.remote_standbys().contains(name);
        if !self.replica(&Key::LIST)?.members().voting().any(|(_, voter)| voter.name == name) {
            if is_standby {
                self.endpoint.check_is_gone(name)?;
                self.edit_list(Edit::RemoteStandby { node: name.to_owned(), is_standby: false }).await?;
            }
            return Ok(is_standby);
        }
        self.call_leader(&Key::LIST, || Rpc::Remove(name.to_owned())).await.map(|_| true)
    }
}
