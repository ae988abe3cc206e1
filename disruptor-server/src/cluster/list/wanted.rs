//! Brings the pipelines into the list that no client is waiting for: those of the configuration, and those
//! whose restore hasn't finished. Each round tries all that are left, so one that fails holds up no other.

use std::sync::Arc;

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;

use super::bootstrap::Creator;
use crate::cluster::listing::stored;
use crate::cluster::replicas::HANDOVER_TIMEOUT;
use crate::cluster::{Cluster, describe};
use crate::pipelines::{Hosted, Refusal, unfinished_restores};
use crate::util::{lock, log};

/// The local pipeline, that is, the one without replicas, that has the name of a configured pipeline.
enum Local {
    Absent,
    OpenServiceLog(Arc<Hosted>),
    UnopenedServiceLog,
    Ordinary,
}

impl Cluster {
    /// Declares this pipeline as soon as the list is reachable.
    pub(crate) fn want(&self, definition: Definition) {
        let wanted = &mut lock(&self.state).wanted;
        wanted.retain(|earlier| earlier.name != definition.name);
        wanted.push(definition);
    }

    /// Declares the configured pipelines that don't exist in the cluster yet. Tries all of them, and returns
    /// the first error.
    pub(super) fn declare_wanted(&self) -> Result<(), Refusal> {
        let wanted = lock(&self.state).wanted.clone();
        let mut result = Ok(());
        for definition in wanted {
            result = result.and(self.declare_configured(&definition));
        }
        result
    }

    /// Declares one configured pipeline, or deals with a local pipeline of that name. After a success, the
    /// pipeline is no longer wanted.
    fn declare_configured(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        let one_at_a_time = self.pipelines.lock_changes();
        let result = match self.find_local(definition) {
            Local::Absent => {
                let declared = self.declare(definition, Creator::Configuration);
                declared.map(|it| log_if_changed(definition, &it.listing))
            }
            Local::OpenServiceLog(local) => {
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
        lock(&self.state).wanted.retain(|wanted| wanted != definition);
        Ok(())
    }

    /// Looks for a local pipeline with the name of this configured one.
    fn find_local(&self, configured: &Definition) -> Local {
        if !self.has_local(&configured.name) {
            return Local::Absent;
        }
        let is_service = configured.service.is_some();
        match self.pipelines.get(&configured.name) {
            Some(local) if is_service => Local::OpenServiceLog(local),
            None if is_service => Local::UnopenedServiceLog,
            _ => Local::Ordinary,
        }
    }

    /// Converts a service's local log to a replicated log, with the configured consistency. If it stayed
    /// local, the other servers would start a second instance of the service with an empty state. The caller
    /// must not hold the change lock.
    fn replicate_service_log(&self, local: Arc<Hosted>, configured: &Definition) -> Result<(), Refusal> {
        let mut replicated = local.pipeline.spec().clone();
        replicated.consistency = configured.consistency;
        // The conversion closes and replaces the local pipeline, so don't keep it alive here.
        drop(local);
        self.change(&replicated, None, HANDOVER_TIMEOUT).map(drop)
    }

    /// Replicates the pipelines whose restore has failed or was interrupted. Tries all of them, and returns
    /// the first error.
    pub(super) fn finish_restores(&self) -> Result<(), Refusal> {
        self.find_hidden_restores();
        let restored = lock(&self.state).restored.clone();
        let mut result = Ok(());
        for definition in restored {
            result = result.and(self.replicate_restored(&definition));
        }
        result
    }

    /// Converts a restored pipeline from local to replicated if necessary, and marks its restore as finished.
    fn replicate_restored(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        let is_converted = || self.record(name).is_some_and(|record| !record.is_converting);
        if self.pipelines.is_restoring(name) && !is_converted() {
            tracing::debug!(pipeline = name, "continuing an unfinished restore");
            match self.change(definition, None, HANDOVER_TIMEOUT) {
                // A conflict means that another pipeline has taken the name. Give up, since an alert says so.
                Ok(_) | Err(Refusal::Conflict(_)) => {}
                Err(refusal) => return Err(postponed(name, refusal)),
            }
        }
        self.pipelines.end_restore(name);
        lock(&self.state).restored.retain(|other| other.name != *name);
        Ok(())
    }

    /// Searches the data directory for unfinished restores again, if a read error may have hidden one from
    /// the last search.
    fn find_hidden_restores(&self) {
        if lock(&self.state).knows_restored {
            return;
        }
        let found = unfinished_restores(self.pipelines.directory());
        let mut state = lock(&self.state);
        state.knows_restored = found.is_complete;
        for definition in found.definitions {
            if state.restored.iter().all(|known| known.name != definition.name) {
                state.restored.push(definition);
            }
        }
    }
}

/// Turns any refusal into a temporary one that names the pipeline, because the next round tries again.
fn postponed(name: &str, refusal: Refusal) -> Refusal {
    Refusal::Later(Problem::new(format!("pipeline `{name}`: {}", describe(&refusal.problems()))))
}

/// Tells the operator that a change in the configuration has no effect on a pipeline that exists.
fn log_if_changed(configured: &Definition, listing: &Listing) {
    let name = &configured.name;
    // A definition without settings accepts any existing pipeline. Its service and its consistency don't
    // count as settings.
    let mut bare = Definition::new(name);
    bare.service = configured.service.clone();
    bare.consistency = configured.consistency;
    let has_settings = *configured != bare;
    if has_settings && stored(configured).is_ok_and(|text| text != listing.definition) {
        log(format_args!(
            "pipeline `{name}` keeps its old definition: to change it, run `disruptor pipeline apply`"
        ));
    }
}
