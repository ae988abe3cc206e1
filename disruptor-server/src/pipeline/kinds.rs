//! The stage kinds and resources that pipeline definitions can use.

use std::path::Path;
use std::sync::Arc;

use disruptor_api::Problem;
use disruptor_engine::IdlePolicy;
use disruptor_engine::memory::Budget;

use crate::inlet::Inlet;
use crate::inputs::Sources;
use crate::services::Services;
use crate::stages::crashes::CrashWatch;
use crate::stages::{Allowed, Environment, LivePermissions, Permissions, Relay, Stage};

/// The custom stages and resources that pipeline definitions can use, in addition to the built-in stages.
/// Pipelines that are created with clones of the same value can publish to each other.
#[derive(Clone, Debug, Default)]
pub struct StageKinds {
    pub(super) stages: Environment,
    /// What inputs may use.
    pub(super) sources: Sources,
    pub(crate) services: Services,
    /// Lets local pipelines go idle. Without a server, pipelines keep their threads.
    pub(crate) idle: Option<IdlePolicy>,
}

impl StageKinds {
    /// Adds a kind of stage. Flows can name it without a definition. `make` runs on the stage's thread.
    pub fn add<S: Stage + 'static>(
        &mut self,
        name: impl Into<String>,
        make: impl Fn() -> S + Send + Sync + 'static,
    ) {
        self.stages.custom.add(name.into(), make);
    }

    /// Sets the permissions of stages and inputs.
    ///
    /// # Errors
    /// Returns a problem for each invalid entry in `allowed`.
    pub fn allow(&mut self, allowed: &Allowed) -> Result<(), Vec<Problem>> {
        let (permissions, mut problems) = Permissions::new(allowed);
        // Clones of `self` keep their permissions.
        self.stages.permissions = LivePermissions::default();
        self.stages.permissions.set(Arc::new(permissions));
        match Sources::new(&allowed.read, &allowed.listen) {
            // If this process is `disruptor run`, inputs need no permissions. Carry that over to `sources`.
            Ok(sources) if self.sources.is_run_command => self.sources = sources.for_run_command(),
            Ok(sources) => self.sources = sources,
            Err(wrong) => problems.extend(wrong),
        }
        if problems.is_empty() { Ok(()) } else { Err(problems) }
    }

    /// Replaces these kinds, and the permissions of the stages that were built from them.
    pub(crate) fn replace(&mut self, mut new: Self) {
        self.stages.permissions.set(new.stages.permissions.get());
        new.stages.permissions = self.stages.permissions.clone();
        *self = new;
    }

    /// Returns the server's memory budget. Without a server, the budget is unlimited.
    pub(crate) fn memory(&self) -> &Budget {
        &self.stages.memory
    }

    pub(crate) fn set_memory(&mut self, budget: Budget) {
        self.stages.memory = budget;
    }

    /// Returns a copy for a dry run of examples, in which stages and inputs need no permissions.
    #[must_use]
    pub(crate) fn dry_run(&self) -> Self {
        // As under `disruptor run`, inputs need no permissions.
        let mut kinds = self.without_server_state().for_run_command();
        kinds.stages.is_dry_run = true;
        kinds
    }

    /// Returns a copy that has the same custom stages and permissions, but none of this server's pipelines,
    /// services, crash records or idle policy. Pipelines that are created with the copy therefore can't
    /// publish to this server's pipelines.
    #[must_use]
    pub(crate) fn without_server_state(&self) -> Self {
        let mut kinds = self.clone();
        // `neighbours` has the pipelines to which stages can publish.
        kinds.stages.neighbours = Arc::default();
        kinds.services = Services::default();
        kinds.stages.crashes = Arc::default();
        kinds.idle = None;
        kinds
    }

    /// Returns a copy for `disruptor run`, where inputs need no permissions and stop at the end of their
    /// files. See [`Sources`].
    #[must_use]
    pub(crate) fn for_run_command(self) -> Self {
        Self { sources: self.sources.for_run_command(), ..self }
    }

    /// Starts to isolate the stages that crash the process. The caller has locked the data directory.
    pub(crate) fn watch_crashes(&self, directory: &Path) -> CrashWatch {
        self.stages.crashes.watch(directory)
    }

    /// If `hides` is true, a stage's errors name no pipelines but those in the stage's own definition. A
    /// server needs this if it has tokens with a limited scope, whose holders must not learn other pipelines'
    /// names.
    pub(crate) fn hide_names(&self, hides: bool) {
        self.stages.neighbours.hide_names(hides);
    }

    /// Lets stages publish to pipelines that other servers lead.
    pub(crate) fn relay_through(&self, relay: Box<dyn Relay>) {
        self.stages.neighbours.relay.set(relay).expect("a server starts once");
    }

    /// Returns a handle for publishing to a pipeline of this server, or an error if the pipeline doesn't
    /// exist.
    pub(crate) fn inlet(&self, name: &str) -> Result<Inlet, String> {
        self.stages.neighbours.inlet(name)
    }
}
