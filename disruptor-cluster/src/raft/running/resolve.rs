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
        // The operator's request implies that the absent peers are lost. A node on a copied disk then no
        // longer waits for those peers before it votes.
        self.endpoint.identity.note_lost_peers();
        // Set the deadline before reading the list of pipelines, because that read can hang on the disk.
        let deadline = Some(Instant::now() + REOPEN_TIMEOUT);
        // The new history needs the id of the cluster whose histories it replaces. A replica that has lost
        // its checkpoint has forgotten that id. The other replicas or the list may still have the id.
        let is_list = self.key == Key::REGISTRY;
        let must_read_list = is_list && self.standing().lineage().is_none();
        let listed_cluster = if must_read_list { node.listed_cluster().await? } else { None };
        let mut standings = self.survey().await;
        let own = self.standing();
        let lineage = own.lineage().or_else(|| standings.iter().find_map(Standing::lineage));
        let remembered_cluster = lineage.map(|it| it.cluster);
        let cluster = if is_list {
            remembered_cluster.or(listed_cluster).unwrap_or_else(|| fastrand::u64(..))
        } else {
            node.cluster_id().or(remembered_cluster).ok_or_else(lost)?
        };
        // The new history must come after every generation and every term that these replicas know.
        standings.push(own);
        let latest_generation = standings.iter().filter_map(Standing::lineage).map(|it| it.generation).max();
        let generation = latest_generation.unwrap_or(0) + 1;
        let term = standings.iter().map(|it| it.past.nats_epoch().max(it.vote.term)).max().unwrap_or(0);
        tracing::debug!(group = self.key.name, generation, "this replica becomes authoritative");
        let seed = Seed { history: History::begin(cluster, generation), term, deadline };
        self.order(Order::Reopen(Repair::Seed(seed)));
        Ok(())
    }
}
