//! Serves a replicated stream as a pipeline, whose stages run while this server leads.

use std::sync::{Arc, Weak};
use std::time::Duration;

use disruptor_api::Definition;
use disruptor_cluster::Listing;
use disruptor_cluster::replication::{Host, Readiness};
use disruptor_engine::Stream;
use disruptor_engine::replica::Mirror;

use super::clocks::Clocks;
use super::{Raft, one_line};
use crate::pipelines::Pipelines;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::log;

/// How long a sync may take before the disk counts as hung. A busy disk can need several seconds.
const MAX_SYNC_TIME: Duration = Duration::from_secs(10);

/// What keeps this server from leading any pipeline.
pub(crate) struct Fitness {
    raft: Weak<Raft>,
    pub(super) clocks: Clocks,
}

impl Fitness {
    pub(super) fn new(raft: &Arc<Raft>) -> Self {
        Self { raft: Arc::downgrade(raft), clocks: Clocks::new(raft) }
    }

    pub(crate) fn disk_problem(&self) -> Option<String> {
        let stall = self.raft.upgrade()?.disk_stall()?;
        (stall >= MAX_SYNC_TIME).then(|| "the disk of the data directory doesn't respond".to_owned())
    }
}

pub(super) struct Program {
    pipelines: Arc<Pipelines>,
    fitness: Arc<Fitness>,
    definition: Definition,
    id: u64,
    is_imported: bool,
    /// Set if the stream is the log of a service that this program runs.
    service: Option<Arc<ServiceHost>>,
    leads: bool,
    /// Why the stream isn't being served.
    open_error: Option<String>,
    /// Dropped when the replication has ended. After that, nothing writes to the directory.
    _user: Arc<()>,
}

impl Program {
    pub(super) fn new(
        pipelines: &Arc<Pipelines>,
        fitness: &Arc<Fitness>,
        definition: Definition,
        listing: &Listing,
        user: Arc<()>,
    ) -> Self {
        Self {
            service: definition.service.as_ref().and_then(|name| pipelines.services().get(name).cloned()),
            pipelines: pipelines.clone(),
            fitness: fitness.clone(),
            definition,
            id: listing.id,
            is_imported: listing.is_imported,
            leads: false,
            open_error: None,
            _user: user,
        }
    }
}

impl Host for Program {
    /// Serves the replica's newly opened stream as a pipeline, without starting its stages. If that fails,
    /// the replication code offers the stream again later.
    fn follow(&mut self, stream: Stream) {
        // If this replica is elected, `confirm_definition` ends the suspension.
        Mirror::new(&stream).suspend_expiry(true);
        self.open_error =
            self.pipelines.host(&self.definition, self.id, stream).err().map(|error| one_line(&error));
    }

    /// Called when the replica has fetched the stream's notes and its consumers' saved states.
    fn restored(&mut self) {
        if let Some(service) = &self.service {
            // The stream is the service's log. It becomes `Usable` only later, once the `Keeper` has checked
            // that the service's outputs match the log.
            service.change_log_state(LogState::Restoring, LogState::Restored);
        }
    }

    /// An election can come before the first comparison of the clocks, and an event's time or a fired timer
    /// can't be taken back.
    fn elected(&mut self) {
        self.fitness.clocks.read_missing();
    }

    /// Starts the pipeline's inputs and stages, and lets its service accept calls.
    fn lead(&mut self) {
        self.leads = true;
        if let Some(hosted) = self.pipelines.get(&self.definition.name) {
            hosted.pipeline.resume();
        }
    }

    /// Stops serving the pipeline, so that the replication code can close its stream.
    fn release(&mut self) {
        self.leads = false;
        // A service's outputs are a second pipeline, whose stages run only on the leader of the service's
        // log. Tell those stages to stop, but don't wait for them.
        if let Some(service) = &self.service
            && let Some(outputs) = self.pipelines.get(&outputs_name(&service.name))
        {
            outputs.pipeline.stop(Duration::ZERO);
        }
        // A pipeline that has failed to open has nothing to stop, and its clients should keep seeing why it
        // failed, instead of "another server is taking over".
        if self.open_error.is_none() {
            self.pipelines.release(&self.definition.name);
        }
    }

    fn problem(&self) -> Option<String> {
        self.open_error.clone()
    }

    /// Returns whether this replica could serve as the leader. A `Barred` one doesn't stand for election.
    fn readiness(&self) -> Readiness {
        if let Some(problem) = self.fitness.disk_problem().or_else(|| self.fitness.clocks.problem()) {
            return Readiness::Barred(problem);
        }
        match (&self.service, &self.definition.service) {
            (Some(service), _) => service.readiness(self.leads),
            // The pipeline belongs to a service, but this server's program doesn't include that service.
            (None, Some(name)) => Readiness::Barred(format!("its program doesn't have the service `{name}`")),
            (None, None) => Readiness::Ready,
        }
    }

    /// Whether this server has all the data that the pipeline keeps outside its stream. A new replica becomes
    /// a voter only once this is true.
    fn is_complete(&self) -> bool {
        // Only a service keeps data beside its stream: its outputs.
        let Some(service) = &self.service else { return true };
        match service.replica.outputs() {
            OutputsState::Unchecked | OutputsState::Copying => false,
            // Even `Wrong` (diverged or damaged) outputs count, because their check and copy are finished.
            OutputsState::Complete | OutputsState::Wrong => true,
        }
    }

    fn expects_events(&self) -> bool {
        self.is_imported
    }

    fn log(&mut self, line: &str) {
        log(format_args!("pipeline `{}`: {line}", self.definition.name));
    }
}
