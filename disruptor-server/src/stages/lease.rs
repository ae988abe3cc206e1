//! Stops the stages on a server that is no longer the leader. After a pause, for example, a server may not
//! know that it was replaced, and its stages would go on causing effects for their pending events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::Definition;

use super::handler::Failure;
use super::neighbours::Neighbours;

/// How often a stage asks again whether its pipeline is replicated by Raft, as it is after a migration.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the name of the pipeline whose leader runs this pipeline's stages and consumer groups. That is
/// usually the pipeline itself. But a service has two pipelines, its log `NAME` and `NAME-outputs`, and for
/// both the result is `NAME`.
pub(crate) fn led_with(definition: &Definition) -> &str {
    definition.service.as_ref().unwrap_or(&definition.name)
}

/// A stage's right to cause effects, which lasts while this server is known to be the leader.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    neighbours: Arc<Neighbours>,
    /// The pipeline that this server must lead. `None` if the stages always run on this server.
    pipeline: Option<String>,
    /// Until this time, `check` passes without asking the cluster.
    until: Option<Instant>,
}

impl Lease {
    pub(crate) fn new(neighbours: &Arc<Neighbours>, definition: &Definition) -> Self {
        // Whether another server can take over the stages. A service's outputs move with the service's log,
        // although they are never replicated themselves.
        let may_move = definition.is_replicated() || definition.service.is_some();
        let pipeline = if may_move { Some(led_with(definition).to_owned()) } else { None };
        Self { neighbours: Arc::clone(neighbours), pipeline, until: None }
    }

    /// Fails if another server may lead the pipeline by now. This may wait for the other servers. A pipeline
    /// that Raft doesn't replicate passes, unless this server is stopping.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        let Some(pipeline) = &self.pipeline else { return Ok(()) };
        // `relay` is the stages' handle of the cluster. A server without a cluster has none.
        let Some(cluster) = self.neighbours.relay.get() else { return Ok(()) };
        let must_renew = self.until.is_none_or(|until| Instant::now() >= until);
        if must_renew {
            // `confirm_lead` returns until when this server may rely on being the leader, or `None` if Raft
            // doesn't replicate the pipeline. A migration from NATS can change that, so ask again later.
            let until = cluster.confirm_lead(pipeline).map_err(Failure::Wait)?;
            self.until = Some(until.unwrap_or_else(|| Instant::now() + RECHECK_INTERVAL));
        }
        Ok(())
    }
}
