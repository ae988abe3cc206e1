//! Decides whether a node whose data directory is a copy may keep voting.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::node::Node;
use super::recovery::{ELECTION_TIME, POLL_INTERVAL};
use crate::raft::decisions::heal::has_leader_with_majority;
use crate::raft::formats::types::Key;
use crate::raft::transport::endpoint::Endpoint;

impl Node {
    /// Decides whether this node may keep voting, after its data directory (its `disk`) has turned out to be
    /// a copy. A copy may be outdated, and so may have forgotten votes or entries.
    pub(crate) async fn settle_doubt(self: Arc<Self>) {
        let Endpoint { identity, peers, settings, .. } = &*self.endpoint;
        let disk = identity.id();
        let mut vouched_since = None;
        while identity.is_in_doubt() {
            sleep(POLL_INTERVAL).await;
            let Ok(list) = self.replica(&Key::LIST) else { continue };
            let others = list.survey().await;
            if has_leader_with_majority(&others) {
                // The cluster works without this node, so give up voting. Votes belong to the disk's id, so
                // a new id makes this node a non-voter in every Raft group.
                identity.replace_disk_id(disk);
                return;
            }
            // The cluster needs this node, perhaps because most disks were moved at once. This node may keep
            // voting if every voter vouches for its disk. A voter vouches when it connects, unless it
            // remembers a later state of this disk.
            // The voters on this disk may lack the newest ones, so the settings count too, unless an operator has
            // said that the absent nodes are lost.
            let is_connected =
                |name: &String| *name == settings.node || peers.connected_by_name(name).is_some();
            let has_all_peers = identity.has_lost_peers()
                || settings.peers.keys().all(is_connected)
                    && self.endpoint.dial_seeds().await.silent.is_empty();
            let is_vouched =
                has_all_peers && list.members().voting().all(|(_, voter)| identity.is_vouched_by(voter.disk));
            if !is_vouched {
                vouched_since = None;
                continue;
            }
            // Before ending the doubt, give the other nodes time to elect a leader without this node.
            let vouched_for = vouched_since.get_or_insert_with(Instant::now).elapsed();
            if vouched_for >= ELECTION_TIME {
                tracing::debug!(disk, "all voters vouch for this copied disk, so it keeps its votes");
                identity.end_doubt();
            }
        }
    }
}
