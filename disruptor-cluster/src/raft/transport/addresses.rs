//! Remembers the addresses that a node has learned and its settings lack, for as long as a member is there.
//! Servers that have replaced all configured peers then find each other after any outage, and after a restart.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lock::lock;
use crate::raft::formats::checkpoint::{read_file, write_file};
use crate::raft::formats::types::{DiskId, Key};
use crate::raft::running::node::Node;

const FILE: &str = "addresses";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Learned {
    /// The address of the node that has learned them.
    own: String,
    pub(crate) peers: BTreeMap<DiskId, String>,
}

impl Learned {
    /// A copy of the directory on another machine gets no addresses, so that a cloned cluster doesn't dial its
    /// original. A damaged file is rewritten once the addresses are learned again.
    pub(crate) fn read(directory: &Path, own: &str) -> Self {
        let stored = read_file::<Self>(&directory.join(FILE)).ok().flatten();
        let empty = || Self { own: own.to_owned(), peers: BTreeMap::new() };
        stored.filter(|stored| stored.own == own).unwrap_or_else(empty)
    }
}

impl Node {
    /// Whether a disk belongs to the cluster, or the list can't tell now.
    fn may_be_member(&self, disk: DiskId) -> bool {
        let Ok(list) = self.replica(&Key::REGISTRY) else { return true };
        let members = list.members().all;
        members.is_empty() || members.values().any(|member| member.disk == disk)
    }

    pub(crate) fn has_member_at(&self, address: &str) -> bool {
        let learned = lock(&self.learned).peers.clone();
        learned.into_iter().any(|(disk, known)| known == address && self.may_be_member(disk))
    }

    /// Runs for as long as the node does.
    pub(crate) async fn keep_learning(self: Arc<Self>) {
        let mut connected = self.peers.connected.subscribe();
        let mut stored = lock(&self.learned).clone();
        loop {
            let mut learned = lock(&self.learned).clone();
            learned.peers.retain(|disk, _| self.may_be_member(*disk));
            learned
                .peers
                .extend(self.peers.all().iter().map(|peer| (peer.member.disk, peer.address.clone())));
            learned.peers.retain(|_, address| !self.settings.peers.values().any(|known| known == address));
            lock(&self.learned).clone_from(&learned);
            if learned != stored {
                let path = self.settings.directory.join(FILE);
                let write = move || write_file(&path, &learned).map(|()| learned);
                // After a failure, the next change of a connection tries again.
                stored = self.world.unblock(write).await.unwrap_or(stored);
            }
            connected.changed().await.expect("the node has the sender");
        }
    }
}
