//! Calls that concern the server's cluster. Most return that server's view of the cluster after the call.

use std::time::Duration;

use disruptor_api::{ClusterDetails, ClusterRecovery, Migration, Seed, build};

use crate::client::Client;
use crate::error::Error;
use crate::http::Call;
use crate::pipeline::Pipeline;

impl Client {
    /// Returns the servers and the replicated pipelines of the cluster.
    pub fn cluster(&self) -> Result<ClusterDetails, Error> {
        self.http.json(&Call::new("GET /api/v1/cluster", &[]))
    }

    /// Makes this server join the cluster of the server with this gossip address, such as `10.0.0.2:7946`.
    pub fn join_cluster(&self, seed: &str) -> Result<ClusterDetails, Error> {
        let seed = serde_json::to_vec(&build!(Seed { seed: seed.to_owned() })).map_err(Error::data)?;
        self.http.json(&Call::new("POST /api/v1/cluster/join", &[]).body("application/json", &seed))
    }

    /// Makes this server hand over its pipelines, and leave the cluster until it restarts.
    pub fn leave_cluster(&self) -> Result<ClusterDetails, Error> {
        self.http.json(&Call::new("POST /api/v1/cluster/leave", &[]))
    }

    /// Moves this server from NATS to Raft. Send the same migration to every server. Replicated pipelines pause
    /// until the last one has moved.
    pub fn migrate_cluster(&self, migration: &Migration) -> Result<ClusterDetails, Error> {
        let body = serde_json::to_vec(migration).map_err(Error::data)?;
        self.http.json(
            &Call::new("POST /api/v1/cluster/migrate", &[]).body("application/json", &body).idempotent(),
        )
    }

    /// After a majority of the servers is lost for good, continues each pipeline from its best surviving
    /// replica. Acknowledged events that only the lost servers had are dropped.
    pub fn recover_cluster(&self) -> Result<ClusterRecovery, Error> {
        let mut call = Call::new("POST /api/v1/cluster/recover", &[]);
        call.extra_time = Duration::from_secs(30);
        self.http.json(&call)
    }
}

impl Pipeline {
    /// Promotes this server to leader of the pipeline. The current leader hands over, so nothing is lost.
    pub fn promote(&self) -> Result<ClusterDetails, Error> {
        self.client.http.json(&self.call("POST /api/v1/cluster/pipelines/{pipeline}/promote"))
    }

    /// Resumes a stopped pipeline from this server's replica. Use this when too few replicas are left, or
    /// when the replicas have diverged. Events that exist only on other replicas are removed from the
    /// pipeline.
    pub fn resolve(&self) -> Result<ClusterDetails, Error> {
        self.client.http.json(&self.call("POST /api/v1/cluster/pipelines/{pipeline}/resolve"))
    }
}
