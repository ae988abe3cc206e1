//! Calls that concern the server's cluster. Most return that server's view of the cluster after the call.

use std::time::Duration;

use disruptor_api::{ClusterDetails, ClusterRecovery, LostServers, Move, RecoveryPlan, Seed, build};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::http::Call;
use crate::pipeline::Pipeline;

/// A recovery waits for silent servers, for damaged replicas, and for the new leaders.
const RECOVERY_TIME: Duration = Duration::from_secs(90);

impl Client {
    /// Returns the servers and the replicated pipelines of the cluster.
    pub fn cluster(&self) -> Result<ClusterDetails> {
        self.ask("GET /api/v1/cluster")
    }

    /// Makes this server join the cluster of the server with this gossip address, such as `10.0.0.2:7946`.
    pub fn join_cluster(&self, seed: &str) -> Result<ClusterDetails> {
        let seed = serde_json::to_vec(&build!(Seed { seed: seed.to_owned() })).map_err(Error::data)?;
        self.http.json(&Call::new("POST /api/v1/cluster/join", &[]).body("application/json", &seed))
    }

    /// Makes this server hand over its pipelines, and leave the cluster until it restarts.
    pub fn leave_cluster(&self) -> Result<ClusterDetails> {
        self.ask("POST /api/v1/cluster/leave")
    }

    /// Takes the votes of a server that is lost for good, and won't be replaced.
    pub fn remove_cluster_member(&self, node: &str) -> Result<ClusterDetails> {
        self.http.json(&Call::new("DELETE /api/v1/cluster/members/{node}", &[node]))
    }

    /// After a majority of the servers is lost for good, continues each pipeline from its best surviving
    /// replica. Acknowledged events that only the lost servers had are dropped. A server counts as lost once it has
    /// been silent for 10 s.
    pub fn recover_cluster(&self) -> Result<ClusterRecovery> {
        self.http.json(&Call::new("POST /api/v1/cluster/recover", &[]).extra_time(RECOVERY_TIME))
    }

    /// Like [`recover_cluster`](Self::recover_cluster), but fails if a server other than these doesn't respond.
    pub fn recover_cluster_without(&self, lost: &[String]) -> Result<ClusterRecovery> {
        let body =
            serde_json::to_vec(&build!(LostServers { lost: Some(lost.to_vec()) })).map_err(Error::data)?;
        let call = Call::new("POST /api/v1/cluster/recover", &[]).body("application/json", &body);
        self.http.json(&call.extra_time(RECOVERY_TIME))
    }

    /// Returns the moves that would spread the replicas and the leaders evenly, and empty the servers `without`.
    pub fn rebalance_plan(&self, without: &[String]) -> Result<Vec<Move>> {
        self.ask_for_moves("GET /api/v1/cluster/rebalance", without)
    }

    /// Works on those moves for a few seconds, and returns the ones that remain.
    pub fn rebalance(&self, without: &[String]) -> Result<Vec<Move>> {
        self.ask_for_moves("POST /api/v1/cluster/rebalance", without)
    }

    fn ask_for_moves(&self, route: &'static str, without: &[String]) -> Result<Vec<Move>> {
        let without = (!without.is_empty()).then(|| without.join(","));
        let call = Call::new(route, &[]).query("without", without).idempotent();
        // The server works for 2 s, and a handover can add 10 s.
        self.http.json(&call.extra_time(Duration::from_secs(15)))
    }

    /// Returns what a recovery would do, and changes nothing. If `lost` is empty, the server finds the lost ones.
    pub fn recovery_plan(&self, lost: &[String]) -> Result<RecoveryPlan> {
        let lost = (!lost.is_empty()).then(|| lost.join(","));
        let call = Call::new("GET /api/v1/cluster/recover", &[]).query("lost", lost);
        self.http.json(&call.extra_time(RECOVERY_TIME))
    }
}

impl Pipeline {
    /// Promotes this server to leader of the pipeline. The current leader hands over, so nothing is lost.
    pub fn promote(&self) -> Result<ClusterDetails> {
        self.ask("POST /api/v1/cluster/pipelines/{pipeline}/promote")
    }

    /// Resumes a stopped pipeline from this server's replica. Use this when too few replicas are left, or
    /// when the replicas have diverged. Events that exist only on other replicas are removed from the
    /// pipeline.
    pub fn resolve(&self) -> Result<ClusterDetails> {
        self.ask("POST /api/v1/cluster/pipelines/{pipeline}/resolve")
    }
}
