//! Makes one replica's history authoritative, at an operator's request.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{History, Key};
use crate::raft::storage::store::{Repair, Seed};
use crate::raft::transport::link::lost;

/// How long a replica has to open again for its new history. A full or hung disk can delay that for hours,
/// while the other replicas return and acknowledge events that the new history would replace.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);

impl Replica {
    /// Makes this replica the only voter of a history that replaces all others.
    pub(crate) async fn resolve(&self, node: &Node) -> io::Result<()> {
        // The operator's request also lets a copied disk vote without its peers.
        self.endpoint.identity.note_lost_peers();
        // The deadline comes first, because reading the list can hang on the disk.
        let deadline = Some(Instant::now() + REOPEN_TIMEOUT);
        let has_forgotten = self.key == Key::REGISTRY && self.standing().lineage().is_none();
        let listed = if has_forgotten { node.listed_cluster().await? } else { None };
        let mut all = self.survey().await;
        let own = self.standing();
        // A replica that has lost its checkpoint has forgotten its cluster, whose histories it must replace.
        let lineage = own.lineage().or_else(|| all.iter().find_map(Standing::lineage));
        let remembered = lineage.map(|it| it.cluster);
        let cluster = if self.key == Key::REGISTRY {
            remembered.or(listed).unwrap_or_else(|| fastrand::u64(..))
        } else {
            node.cluster_id().or(remembered).ok_or_else(lost)?
        };
        all.push(own);
        let generation =
            all.iter().filter_map(Standing::lineage).map(|it| it.generation + 1).max().unwrap_or(1);
        let term = all.iter().map(|it| it.past.nats_epoch().max(it.vote.term)).max();
        tracing::debug!(group = self.key.name, generation, "this replica becomes authoritative");
        let seed = Seed { history: History::begin(cluster, generation), term: term.unwrap_or(0), deadline };
        self.order(Order::Reopen(Repair::Seed(seed)));
        Ok(())
    }
}
