//! Brings the pipelines into the list that no client is waiting for: those of the configuration, and those
//! whose restore hasn't finished. Each round tries all that are left, so one that fails holds up no other.

use disruptor_api::{Definition, Problem};
use disruptor_cluster::Listing;

use super::bootstrap::Creator;
use crate::cluster::listing::stored;
use crate::cluster::replicas::HANDOVER_TIMEOUT;
use crate::cluster::{Cluster, describe};
use crate::pipelines::{Refusal, unfinished_restores};
use crate::util::{lock, log};

impl Cluster {
    /// Declares this pipeline as soon as the list is reachable.
    pub(crate) fn want(&self, definition: Definition) {
        let wanted = &mut lock(&self.state).wanted;
        wanted.retain(|earlier| earlier.name != definition.name);
        wanted.push(definition);
    }

    /// Declares the configured pipelines that don't exist in the cluster yet.
    pub(super) fn declare_wanted(&self) -> Result<(), Refusal> {
        let wanted = lock(&self.state).wanted.clone();
        let mut result = Ok(());
        for definition in wanted {
            result = result.and(self.declare_configured(&definition));
        }
        result
    }

    /// Declares one configured pipeline. If it is local here, it stays local, unless it is a service's log,
    /// which is converted. After a success, the pipeline is no longer wanted.
    fn declare_configured(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        let is_service = definition.service.is_some();
        let one_at_a_time = self.pipelines.lock_changes();
        let result = if !self.has_local(name) {
            self.declare(definition, Creator::Configuration).map(|it| log_if_changed(definition, &it.listing))
        } else if let Some(local) = self.pipelines.get(name)
            && is_service
        {
            // Convert the service's local log to a replicated log. If it stayed local, the other servers
            // would start a second instance of the service with an empty state.
            drop(one_at_a_time);
            let mut replicated = local.pipeline.spec().clone();
            replicated.consistency = definition.consistency;
            drop(local);
            self.change(&replicated, None, HANDOVER_TIMEOUT).map(drop)
        } else if is_service {
            // The service refuses calls until its log is converted, so this must be tried again.
            Err(self.not_open(name))
        } else {
            log(format_args!(
                "pipeline `{name}` stays local: to replicate it, run `disruptor cluster replicate {name}`"
            ));
            Ok(())
        };
        result.map_err(|refusal| postponed(name, refusal))?;
        lock(&self.state).wanted.retain(|wanted| wanted != definition);
        Ok(())
    }

    /// Replicates the pipelines whose restore has failed or was interrupted.
    pub(super) fn finish_restores(&self) -> Result<(), Refusal> {
        self.find_hidden_restores();
        let restored = lock(&self.state).restored.clone();
        let mut result = Ok(());
        for definition in restored {
            result = result.and(self.replicate_restored(&definition));
        }
        result
    }

    /// Converts a restored pipeline, unless that is done already, and then marks its restore as finished.
    fn replicate_restored(&self, definition: &Definition) -> Result<(), Refusal> {
        let name = &definition.name;
        let is_converted = || self.record(name).is_some_and(|own| !own.is_converting);
        if self.pipelines.is_restoring(name) && !is_converted() {
            tracing::debug!(pipeline = name, "continuing an unfinished restore");
            match self.change(definition, None, HANDOVER_TIMEOUT) {
                // If another pipeline has taken the name, an alert says so.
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
    // A definition without settings accepts any existing pipeline.
    let mut bare = Definition::new(name);
    bare.service = configured.service.clone();
    bare.consistency = configured.consistency;
    if *configured != bare && stored(configured).is_ok_and(|text| text != listing.definition) {
        log(format_args!(
            "pipeline `{name}` keeps its old definition: to change it, run `disruptor pipeline apply`"
        ));
    }
}
