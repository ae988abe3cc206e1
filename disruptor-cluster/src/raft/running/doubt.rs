//! Ends the doubt about a disk that is a copy.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::node::Node;
use super::recovery::{ELECTION_TIME, POLL_INTERVAL};
use crate::raft::formats::types::Key;
use crate::raft::transport::endpoint::Endpoint;
use crate::raft::transport::peers::Peer;

impl Node {
    /// Decides whether this node keeps its votes, after its data directory has turned out to be a copy. A
    /// copy may be outdated, and so may have forgotten votes or entries.
    ///
    /// The node loses its votes if the others have a leader. It keeps them if they have none and all voters
    /// vouch for it, as happens when all disks were moved at once.
    pub(crate) async fn settle_doubt(self: Arc<Self>) {
        let Endpoint { identity, peers, .. } = &*self.endpoint;
        let disk = identity.id();
        let mut vouched_since = None;
        while identity.is_in_doubt() {
            sleep(POLL_INTERVAL).await;
            // The registry is the replicated list of pipelines.
            let Ok(registry) = self.replica(&Key::REGISTRY) else { continue };
            let has_other_leader = registry.survey().await.iter().any(|it| it.is_leader);
            if has_other_leader {
                // The cluster works without this node's votes, so the disk takes a new id, which has none.
                identity.renew(disk);
                return;
            }
            let connected = peers.all();
            // A voter vouches for this disk if it has connected, and has seen no later state of the disk.
            let is_vouched = self.has_all_peers(&connected)
                && registry.members().voting().all(|(_, voter)| identity.is_vouched_by(voter.disk));
            if !is_vouched {
                vouched_since = None;
                continue;
            }
            // First give the other nodes time to elect a leader without this node.
            let vouched_for = vouched_since.get_or_insert_with(Instant::now).elapsed();
            if vouched_for >= ELECTION_TIME {
                tracing::debug!(disk, "all voters vouch for this copied disk, so it keeps its votes");
                identity.end_doubt();
            }
        }
    }

    /// Whether every configured peer is connected, or an operator has said that the absent ones are lost. A
    /// copied disk must wait for these peers too, because it may not know the newest voters.
    fn has_all_peers(&self, connected: &[Arc<Peer>]) -> bool {
        let Endpoint { identity, settings, .. } = &*self.endpoint;
        let is_connected =
            |name: &String| *name == settings.node || connected.iter().any(|it| it.member.name == *name);
        identity.has_lost_peers() || settings.peers.keys().all(is_connected)
    }
}
