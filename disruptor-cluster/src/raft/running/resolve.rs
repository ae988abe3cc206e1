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
        // A replica that has lost its checkpoint has forgotten its cluster, whose histories it must replace.
        // The other replicas may remember that cluster, and the list's own edits may name it.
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
