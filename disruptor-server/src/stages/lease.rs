//! Keeps the stages of a former leader from working off their backlog, for example after a pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::Definition;

use super::handler::Failure;
use super::neighbours::Neighbours;

/// How often a stage asks again whether its pipeline is replicated by Raft, as it is after a migration.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the name of the pipeline whose leader runs this pipeline's stages and groups. That is the pipeline
/// itself, except that a service's outputs follow the leader of the service's log.
pub(crate) fn led_with(definition: &Definition) -> &str {
    definition.service.as_ref().unwrap_or(&definition.name)
}

/// A stage's right to cause effects.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    neighbours: Arc<Neighbours>,
    /// `None` if the stages always run on this server.
    pipeline: Option<String>,
    until: Option<Instant>,
}

impl Lease {
    pub(crate) fn new(neighbours: &Arc<Neighbours>, definition: &Definition) -> Self {
        let may_move = definition.is_replicated() || definition.service.is_some();
        let pipeline = if may_move { Some(led_with(definition).to_owned()) } else { None };
        Self { neighbours: Arc::clone(neighbours), pipeline, until: None }
    }

    /// Fails if another server may lead the pipeline by now. This may wait for the other servers. A pipeline
    /// that Raft doesn't replicate passes, unless this server is stopping.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        let Some(pipeline) = &self.pipeline else { return Ok(()) };
        let Some(cluster) = self.neighbours.relay.get() else { return Ok(()) };
        let must_renew = self.until.is_none_or(|until| Instant::now() >= until);
        if must_renew {
            // `None` means that Raft doesn't replicate the pipeline. A migration can change that, so ask
            // again later.
            let until = cluster.confirm_lead(pipeline).map_err(Failure::Wait)?;
            self.until = Some(until.unwrap_or_else(|| Instant::now() + RECHECK_INTERVAL));
        }
        Ok(())
    }
}
