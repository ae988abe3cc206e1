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
    /// If the list of pipelines has a leader on another node, the others can do without these votes, so the
    /// disk gives them up by taking a new id. It keeps them only if every voter has connected, and none has
    /// seen a later state of this disk. That happens after all disks were moved at once.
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
            // The copy may be older than some voters, so the peers of the settings count, too.
            let connected = peers.all();
            let is_here =
                |name: &String| *name == settings.node || connected.iter().any(|it| it.member.name == *name);
            let is_vouched = (identity.has_lost_peers() || settings.peers.keys().all(is_here))
                && registry.members().voting().all(|(_, voter)| identity.is_vouched_by(voter.disk));
            if !is_vouched {
                vouched_since = None;
            } else if vouched_since.get_or_insert_with(Instant::now).elapsed() >= ELECTION_TIME {
                tracing::debug!(disk, "all voters vouch for this copied disk, so it keeps its votes");
                identity.end_doubt();
            }
        }
    }
}
