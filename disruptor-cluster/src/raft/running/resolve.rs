//! Makes one replica's history authoritative, at an operator's request.
//!
//! A `History` is the id of a Raft log, and holds no events. It has the cluster's id and a *generation*, and
//! replaces that cluster's histories of earlier generations. A `Standing` is a replica's report about itself,
//! with its history and its vote.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::formats::message::Standing;
use crate::raft::formats::types::{History, Key};
use crate::raft::storage::store::{Repair, Seed};
use crate::raft::transport::link::not_connected;

/// How long a replica has to open again for its new history. A full or hung disk can delay that for hours,
/// while the other replicas return and acknowledge events that the new history would replace.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);

impl Replica {
    /// Starts a new history (Raft log) that replaces all others, with this replica as its only voter.
    pub(crate) async fn resolve(&self, node: &Node) -> io::Result<()> {
        // If this node's directory may be an outdated copy, the node waits for its peers before it votes.
        // Stop that wait, because the operator's request implies that the absent peers are lost.
        self.endpoint.identity.declare_absent_peers_lost();
        // The replica must reopen to begin the new history, and gives it up if `deadline` has passed by then.
        // The time runs from here, because `resolve_list` can already hang in a disk read.
        let deadline = Some(Instant::now() + REOPEN_TIMEOUT);
        // `REGISTRY` is the Raft group that replicates the list of pipelines.
        if self.key == Key::REGISTRY {
            self.resolve_list(node, deadline).await
        } else {
            self.resolve_pipeline(node, deadline).await
        }
    }

    /// Begins a new history (Raft log) for the list of pipelines. It keeps the cluster's id, if that can
    /// still be found, and gets a higher generation than the histories that it replaces.
    async fn resolve_list(&self, node: &Node, deadline: Option<Instant>) -> io::Result<()> {
        // A replica can forget the cluster's id, as by losing its checkpoint. Only then look for the id in
        // the list's contents.
        let has_forgotten_id = self.standing().known_history().is_none();
        let listed_id = if has_forgotten_id { node.listed_cluster_id().await? } else { None };
        let standings = Standings::gather(self).await;
        // The replicas may also have forgotten the generation. `node.reconciled` stores it separately.
        let mut latest_generation = standings.latest_generation().max(node.reconciled.generation());
        let cluster = if let Some(cluster) = standings.cluster_id().or(listed_id) {
            cluster
        } else if let Some(history) = latest_history_of_pipelines(node) {
            // Nothing is left of the list, so take the id from this node's pipelines. Their generation is
            // also an estimate of the list's, because a recovery usually raises both.
            latest_generation = latest_generation.max(history.generation);
            history.cluster
        } else {
            fastrand::u64(..)
        };
        self.replace_histories(cluster, latest_generation, &standings, deadline);
        Ok(())
    }

    /// Begins a new history for a pipeline. Fails if neither the node nor a replica knows the cluster's id.
    async fn resolve_pipeline(&self, node: &Node, deadline: Option<Instant>) -> io::Result<()> {
        let standings = Standings::gather(self).await;
        let cluster = node.cluster_id().or(standings.cluster_id()).ok_or_else(not_connected)?;
        self.replace_histories(cluster, standings.latest_generation(), &standings, deadline);
        Ok(())
    }

    /// Orders this replica to reopen, and then to begin a new history (Raft log) as its only voter. The new
    /// history replaces this cluster's histories up to `latest_generation`. This doesn't wait for the change.
    fn replace_histories(
        &self,
        cluster: u64,
        latest_generation: u64,
        standings: &Standings,
        deadline: Option<Instant>,
    ) {
        let generation = latest_generation + 1;
        // The new history's first term comes after `term`, and so after every term in `standings`.
        let term = standings.latest_term();
        tracing::debug!(group = self.key.name, generation, "this replica becomes authoritative");
        let seed = Seed { history: History::begin(cluster, generation), term, deadline };
        self.order(Order::Reopen(Repair::Seed(seed)));
    }
}

/// Returns the history of the latest generation that any of this node's open replicas remembers.
fn latest_history_of_pipelines(node: &Node) -> Option<History> {
    let replicas = node.replicas.all();
    let histories = replicas.iter().filter_map(|replica| replica.standing().known_history());
    histories.max_by_key(|history| history.generation)
}

/// What a replica has, and what the other replicas that respond have.
struct Standings {
    own: Standing,
    others: Vec<Standing>,
}

impl Standings {
    /// Asks the other nodes for the standings of their replicas, and adds this replica's own.
    async fn gather(replica: &Replica) -> Self {
        let others = replica.survey().await;
        Self { own: replica.standing(), others }
    }

    /// Returns all standings, with the replica's own first.
    fn all(&self) -> impl Iterator<Item = &Standing> {
        std::iter::once(&self.own).chain(&self.others)
    }

    /// Returns the cluster's id from the first replica that remembers it.
    fn cluster_id(&self) -> Option<u64> {
        self.all().find_map(Standing::known_history).map(|history| history.cluster)
    }

    fn latest_generation(&self) -> u64 {
        self.all().filter_map(Standing::generation).max().unwrap_or(0)
    }

    /// Returns the highest term that any of the replicas has reached.
    fn latest_term(&self) -> u64 {
        // For a stream from NATS, Raft's terms continue from the last NATS epoch, so count that too.
        self.all().map(|it| it.past.nats_epoch().max(it.vote.term)).max().unwrap_or(0)
    }
}
