//! Begins a history. A group is founded once, and only an operator replaces its history afterwards.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::node::Node;
use super::replica::{Order, Replica};
use crate::raft::formats::message::{Past, Standing};
use crate::raft::formats::types::{HistoryId, Key};
use crate::raft::storage::store::{NewHistory, Repair};
use crate::raft::transport::link::not_connected;

/// How long a replica has to open again for a history that replaces another. A full or hung disk can delay
/// that for hours, while the other replicas return and acknowledge events.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Found,
    Replace,
}

impl Replica {
    /// Names the history that follows those of `all`, the first of which is this replica.
    pub(super) async fn next_history(
        &self,
        node: &Node,
        all: &[Standing],
        purpose: Purpose,
    ) -> io::Result<HistoryId> {
        let known = all.iter().find_map(Standing::known_history);
        let mut latest = all.iter().filter_map(Standing::generation).max().unwrap_or(0);
        let replaces = purpose == Purpose::Replace;
        if self.key != Key::LIST {
            let cluster = node.cluster_id().or(known.map(|it| it.cluster)).ok_or_else(not_connected)?;
            // The list doesn't record a recovery's history, so the group is founded again if all replicas
            // lose their logs. A lost server may still return with that history, and must give way.
            return Ok(HistoryId::begin(cluster, latest + u64::from(replaces || latest > 0)));
        }
        // The list keeps the cluster's id if it can, because new replicas follow only leaders with that id.
        let mut cluster = known.map(|it| it.cluster);
        if cluster.is_none() && all[0].has_contents() {
            cluster = node.listed_cluster_id().await?;
        }
        if known.is_none() && replaces {
            // A recovery usually raises the generations of the list and of the pipelines alike.
            for history in node.replicas.all().iter().filter_map(|it| it.standing().known_history()) {
                cluster.get_or_insert(history.cluster);
                latest = latest.max(history.generation);
            }
        }
        // A list that is founded again must not replace that of an absent server.
        Ok(HistoryId::begin(cluster.unwrap_or_else(|| fastrand::u64(..)), latest + u64::from(replaces)))
    }

    /// Orders this replica to reopen, and to continue its stream as the only voter of `history`.
    pub(super) fn begin_alone(&self, history: HistoryId, all: &[Standing], deadline: Option<Instant>) {
        // Raft's terms continue from the last epoch on NATS.
        let nats_epoch = |it: &Standing| if let Past::Nats(rank) = it.past { rank.epoch } else { 0 };
        let term = all.iter().map(|it| nats_epoch(it).max(it.vote.term)).max().unwrap_or(0);
        self.order(Order::Reopen(Repair::Seed(NewHistory { history, term, deadline })));
    }

    /// Begins a history that replaces all others. This doesn't wait for the change.
    pub(crate) async fn resolve(&self, node: &Node) -> io::Result<()> {
        // A node whose directory is a copy waits for its peers, but the operator has given up on them.
        self.endpoint.identity.declare_absent_peers_lost();
        node.allow_elections();
        let deadline = Instant::now() + REOPEN_TIMEOUT;
        let mut all = self.survey().await;
        all.insert(0, self.standing());
        let history = self.next_history(node, &all, Purpose::Replace).await?;
        self.begin_alone(history, &all, Some(deadline));
        Ok(())
    }
}
