//! Ends the doubt about a disk that is a copy.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use super::node::Node;
use super::recovery::{ELECTION_TIME, POLL_INTERVAL};
use crate::raft::formats::types::Key;
use crate::raft::transport::endpoint::Endpoint;

impl Node {
    /// Decides whether this node keeps its votes, after its data directory has turned out to be a copy.
    ///
    /// If another node leads the registry (the list of pipelines), the cluster works without this node's
    /// votes, so the disk takes a new id, which has no votes. The disk keeps its id only if every voter
    /// vouches for it: the voter has connected, and has seen no later state of this disk. This case arises
    /// when all disks were moved at once.
    pub(crate) async fn settle_doubt(self: Arc<Self>) {
        let Endpoint { identity, settings, peers, .. } = &*self.endpoint;
        let disk = identity.id();
        let mut vouched_since = None;
        while identity.is_in_doubt() {
            sleep(POLL_INTERVAL).await;
            let Ok(registry) = self.replica(&Key::REGISTRY) else { continue };
            if registry.survey().await.iter().any(|it| it.is_leader) {
                return identity.renew(disk);
            }
            let connected = peers.all();
            let is_connected =
                |name: &String| *name == settings.node || connected.iter().any(|it| it.member.name == *name);
            // The copy may not know the newest voters, so wait for every configured peer too, unless an
            // operator has said that the absent peers are lost.
            let has_all_peers = identity.has_lost_peers() || settings.peers.keys().all(is_connected);
            let is_vouched = has_all_peers
                && registry.members().voting().all(|(_, voter)| identity.is_vouched_by(voter.disk));
            if !is_vouched {
                vouched_since = None;
                continue;
            }
            // First give the other nodes time to elect a leader without this node.
            if vouched_since.get_or_insert_with(Instant::now).elapsed() >= ELECTION_TIME {
                tracing::debug!(disk, "all voters vouch for this copied disk, so it keeps its votes");
                identity.end_doubt();
            }
        }
    }
}
