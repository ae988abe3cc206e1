//! The server's side of a replicated pipeline.
//!
//! The replication code calls these methods, through the trait `Host`, as this server's replica opens, takes
//! the lead and closes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::Definition;
use disruptor_cluster::replication::{Host, Readiness};
use disruptor_engine::Stream;
use disruptor_engine::replica::Mirror;

use super::clocks::{Clocks, Verdict, WRONG_CLOCK};
use super::one_line;
use super::probe::DiskProbe;
use crate::pipelines::Pipelines;
use crate::services::{LogState, OutputsState, ServiceHost, outputs_name};
use crate::util::log;

/// Serves a replicated stream as a pipeline. The pipeline's stages run while this server is the leader.
pub(super) struct Program {
    pub(super) pipelines: Arc<Pipelines>,
    pub(super) definition: Definition,
    /// Set if the stream is the log of a service that this program runs.
    pub(super) service: Option<Arc<ServiceHost>>,
    pub(super) disk: Arc<DiskProbe>,
    pub(super) clocks: Arc<Clocks>,
    pub(super) leads: bool,
    /// Whether the cluster's pipeline list records that the pipeline has events.
    pub(super) has_events: bool,
    /// The id of the pipeline in the cluster's list.
    pub(super) id: u64,
    /// Why the stream isn't being served.
    pub(super) open_error: Option<String>,
    /// Dropped when the replication thread exits. After that, nothing writes to the directory.
    pub(super) _alive: Arc<()>,
}

impl Host for Program {
    /// Serves the replica's newly opened stream as a pipeline, without starting its stages. If that fails,
    /// the replication code offers the stream again later.
    fn follow(&mut self, stream: Stream) {
        // If this replica is elected, `Cluster::confirm_definition` ends the suspension.
        Mirror::new(&stream).suspend_expiry(true);
        let error = self.pipelines.host(&self.definition, self.id, stream).err();
        self.open_error = error.map(|error| one_line(&error));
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
        self.clocks.read_missing();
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
        if let Some(problem) = self.disk.problem(Instant::now()) {
            return Readiness::Barred(problem);
        }
        if self.clocks.verdict() == Verdict::Wrong {
            return Readiness::Barred(WRONG_CLOCK.to_owned());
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
        self.has_events
    }

    fn log(&mut self, line: &str) {
        log(format_args!("pipeline `{}`: {line}", self.definition.name));
    }
}
