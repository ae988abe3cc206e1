//! Adds two kinds of pipelines to the cluster's list in the background: those of the server's configuration,
//! and those whose restore hasn't finished. No client is waiting for either kind.
//!
//! The *list* is the cluster's shared list of replicated pipelines, and to *declare* a pipeline is to add it
//! there. A pipeline is *pending* until it has been dealt with. A thread works in *rounds*. Each round tries
//! all pipelines that are left, so one that fails holds up no other.

use std::sync::Arc;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;

use super::bootstrap::Creator;
use crate::cluster::listing::text_for_list;
use crate::cluster::replicas::HANDOVER_TIMEOUT;
use crate::cluster::{Cluster, one_line};
use crate::pipelines::{Hosted, Refusal, unfinished_restores};
use crate::util::{lock, log};

/// What kind of local pipeline has the name of a configured pipeline. A *local* pipeline has no replicas.
enum Local {
    Absent,
    /// The configured pipeline is a service's log, and the local one is open.
    OpenServiceLog(Arc<Hosted>),
    UnopenedServiceLog,
    /// The configured pipeline isn't a service's log.
    Ordinary,
}

impl Cluster {
    /// Queues a configured pipeline, which a round declares as soon as the list is reachable. It replaces a
    /// queued definition with the same name.
    pub(crate) fn queue_declaration(&self, definition: Definition) {
        let pending = &mut lock(&self.state).pending_declarations;
        pending.retain(|earlier| earlier.name != definition.name);
        pending.push(definition);
    }

    /// Declares the configured pipelines that don't exist in the cluster yet. Tries all of them, and returns
    /// the first error.
    pub(super) fn declare_pending(&self) -> Result<(), Refusal> {
        let pending = lock(&self.state).pending_declarations.clone();
        let mut result = Ok(());
        for definition in pending {
            let declared = self.declare_configured(&definition);
            result = result.and(declared);
        }
        result
    }

    /// Declares one configured pipeline, unless this server has a local pipeline of that name. A service's
    /// local log is converted to a replicated one, and any other local pipeline stays as it is. After a
    /// success, the definition is no longer pending.
    fn declare_configured(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        let one_at_a_time = self.pipelines.lock_changes();
        let result = match self.find_local(definition) {
            Local::Absent => {
                // If the list already has this name, `declare` changes nothing, and returns the existing
                // entry.
                let declared = self.declare(definition, Creator::Configuration);
                declared.map(|it| log_if_changed(definition, &it.listing))
            }
            Local::OpenServiceLog(local) => {
                // Unlock, because the conversion takes this lock itself.
                drop(one_at_a_time);
                self.replicate_service_log(local, definition)
            }
            // The service refuses calls until its log is replicated, so this must be tried again.
            Local::UnopenedServiceLog => Err(self.not_open(name)),
            Local::Ordinary => {
                log(format_args!(
                    "pipeline `{name}` stays local: to replicate it, run `disruptor cluster replicate {name}`"
                ));
                Ok(())
            }
        };
        result.map_err(|refusal| postponed(name, refusal))?;
        lock(&self.state).pending_declarations.retain(|pending| pending != definition);
        Ok(())
    }

    /// Looks for a local pipeline with the name of this configured one.
    fn find_local(&self, configured: &Definition) -> Local {
        if !self.has_local(&configured.name) {
            return Local::Absent;
        }
        let is_service = configured.service.is_some();
        // The pipeline exists on the disk, but `get` finds it only if it is open.
        match self.pipelines.get(&configured.name) {
            Some(local) if is_service => Local::OpenServiceLog(local),
            None if is_service => Local::UnopenedServiceLog,
            _ => Local::Ordinary,
        }
    }

    /// Converts a service's local log to a replicated log, with the configured consistency. If it stayed
    /// local, the other servers would start a second instance of the service with an empty state. The caller
    /// must not hold the change lock, because the conversion takes it.
    fn replicate_service_log(&self, local: Arc<Hosted>, configured: &Definition) -> Result<(), Refusal> {
        let mut replicated = local.pipeline.spec().clone();
        replicated.consistency = configured.consistency;
        // The conversion closes and replaces the local pipeline, so don't keep it alive here.
        drop(local);
        self.replicate_as(&replicated)
    }

    /// Makes a local pipeline a replicated one with this definition, whichever definition it has now.
    fn replicate_as(&self, definition: &Definition) -> Result<(), Refusal> {
        self.change(definition, None, HANDOVER_TIMEOUT).map(drop)
    }

    /// Finishes the restores from a backup that have failed or were interrupted before their pipeline was
    /// replicated. Tries all of them, and returns the first error.
    pub(super) fn finish_restores(&self) -> Result<(), Refusal> {
        self.queue_overlooked_restores();
        let pending = lock(&self.state).pending_restores.clone();
        let mut result = Ok(());
        for definition in pending {
            let replicated = self.replicate_restored(&definition);
            result = result.and(replicated);
        }
        result
    }

    /// Converts a restored pipeline from local to replicated if necessary, and marks its restore as finished.
    fn replicate_restored(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        // Having a replica isn't enough: while it `is_converting`, the list may not have the pipeline yet.
        let is_converted = || self.replica_record(name).is_some_and(|record| !record.is_converting);
        if self.pipelines.is_restoring(name) && !is_converted() {
            tracing::debug!(pipeline = name, "continuing an unfinished restore");
            match self.replicate_as(definition) {
                // A conflict means that the cluster already has another pipeline with this name. Stop trying,
                // and leave this one local. An alert tells the operator.
                Ok(()) | Err(Refusal::Conflict(_)) => {}
                Err(refusal) => return Err(postponed(name, refusal)),
            }
        }
        self.pipelines.mark_restore_finished(name);
        lock(&self.state).pending_restores.retain(|other| other.name != *name);
        Ok(())
    }

    /// Searches the data directory for unfinished restores from a backup, and queues them. Does nothing if an
    /// earlier search had no read errors, and so has found them all.
    fn queue_overlooked_restores(&self) {
        if lock(&self.state).has_found_all_restores {
            return;
        }
        let found = unfinished_restores(self.pipelines.directory());
        let mut state = lock(&self.state);
        state.has_found_all_restores = found.is_complete;
        for definition in found.definitions {
            let is_queued = state.pending_restores.iter().any(|queued| queued.name == definition.name);
            if !is_queued {
                state.pending_restores.push(definition);
            }
        }
    }
}

/// Turns any refusal into a temporary one that names the pipeline, because the next round tries again.
fn postponed(name: &str, refusal: Refusal) -> Refusal {
    Refusal::Later(Problem::new(format!("pipeline `{name}`: {}", one_line(&refusal.problems()))))
}

/// Tells the operator that a change in the configuration has no effect on a pipeline that exists.
fn log_if_changed(configured: &Definition, listing: &Listing) {
    let name = &configured.name;
    // A configuration that has no settings for the pipeline accepts any existing definition, so nothing is
    // logged. `bare` is such a configuration: it has only the name, the service and the consistency.
    let mut bare = Definition::new(name);
    bare.service = configured.service.clone();
    bare.consistency = configured.consistency;
    let has_settings = *configured != bare;
    if has_settings && text_for_list(configured).is_ok_and(|text| text != listing.definition) {
        log(format_args!(
            "pipeline `{name}` keeps its old definition: to change it, run `disruptor pipeline apply`"
        ));
    }
}
