//! Decides whether clients should be sent to this server.
//!
//! A failed pipeline and a full disk don't count. They tend to be the same on all servers, so none would be
//! left for the other pipelines, or for the consumers and operators who can make room.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::outages::Cause;
use super::{Observer, Outages};
use crate::cluster::Cluster;

/// How long a server that has started waits for its replicas to find their leaders.
const LEADER_SEARCH_TIME: Duration = Duration::from_secs(10);

impl Observer {
    /// Returns why this server can't serve. Anyone may see the reason, so it names no pipeline.
    pub(crate) fn why_not_ready(&self, uptime: Duration) -> Option<&'static str> {
        if let Some(reason) = self.cluster.as_deref().and_then(why_out_of_cluster) {
            return Some(reason);
        }
        // Relaxed: the flag guards no other data.
        if !self.has_been_ready.load(Ordering::Relaxed) {
            if self.is_starting(&self.outages(), uptime) {
                return Some("this server is still catching up after its start");
            }
            // Relaxed: as above.
            self.has_been_ready.store(true, Ordering::Relaxed);
        }
        None
    }

    /// Whether a pipeline is out only because the server has just started. A rolling update stops the next
    /// server as soon as this one is ready, and then needs its votes and its services.
    fn is_starting(&self, outages: &Outages, uptime: Duration) -> bool {
        outages.0.iter().any(|(name, outage)| match (outage.cause, &self.cluster) {
            (Cause::Replication, Some(cluster)) => {
                uptime < LEADER_SEARCH_TIME || is_catching_up(cluster, name)
            }
            (Cause::Service, _) => self.pipelines.services().get(name).is_some_and(|service| {
                let status = service.status();
                status.recovery.is_some() && status.failure.is_none() && status.missing_stages.is_empty()
            }),
            _ => false,
        })
    }
}

fn is_catching_up(cluster: &Cluster, name: &str) -> bool {
    let votes = cluster
        .replicas
        .details(name)
        .is_some_and(|it| it.voters.iter().any(|voter| voter == cluster.node()));
    cluster
        .replicas
        .status(name)
        .is_some_and(|it| it.leader.is_some() && it.problem.is_none() && (it.lag > 0 || !votes))
}

fn why_out_of_cluster(cluster: &Cluster) -> Option<&'static str> {
    if cluster.replicas.is_leaving() {
        Some("this server is leaving the cluster, or has left it")
    } else if cluster.replicas.fitness.disk_problem().is_some() {
        Some("this server's disk doesn't respond")
    } else if !cluster.raft.reaches_majority() {
        Some("this server doesn't reach a majority of the cluster")
    } else {
        None
    }
}
