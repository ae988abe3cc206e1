//! Adds the pipelines of the server's configuration to the cluster's list, in the background.
//!
//! The *list* is the cluster's shared list of replicated pipelines, and to *declare* a pipeline is to add it
//! there. A pipeline is *pending* until it has been dealt with. A thread works in *rounds*. Each round tries
//! all pipelines that are left, so one that fails holds up no other.

use std::sync::Arc;

use disruptor_api::{Definition, Problem};

use super::namesakes::Creator;
use crate::cluster::replicas::HANDOVER_TIMEOUT;
use crate::cluster::{Cluster, log_stays_local, one_line};
use crate::pipelines::{Hosted, Refusal, Result};
use crate::util::lock;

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
    /// Queues a configured pipeline, which `declare_pending` adds to the cluster's list as soon as the list
    /// is reachable. The definition replaces a queued one with the same name.
    pub(crate) fn queue_declaration(&self, definition: Definition) {
        let pending = &mut lock(&self.state).pending_declarations;
        pending.retain(|earlier| earlier.name != definition.name);
        pending.push(definition);
    }

    /// Declares the configured pipelines that don't exist in the cluster yet. Tries all of them, and returns
    /// the first error.
    pub(super) fn declare_pending(&self) -> Result {
        let pending = lock(&self.state).pending_declarations.clone();
        let mut result = Ok(());
        for definition in pending {
            let declared = self.declare_configured(&definition);
            result = result.and(declared);
        }
        result
    }

    /// Adds one configured pipeline to the cluster's list. After a success, it is no longer pending.
    ///
    /// If this server has a local (unreplicated) pipeline of that name, that pipeline stays as it is. Only a
    /// service's log is converted to a replicated one.
    fn declare_configured(&self, definition: &Definition) -> Result {
        let name = &definition.name;
        let one_at_a_time = self.pipelines.lock_changes();
        let result = match self.find_local(definition) {
            Local::Absent => {
                // If the list already has this name, `declare` changes nothing, and returns the existing
                // entry.
                let declared = self.declare(definition, Creator::Configuration);
                drop(one_at_a_time);
                declared.map(drop)
            }
            Local::OpenServiceLog(local) => {
                // Unlock, because the conversion takes this lock itself.
                drop(one_at_a_time);
                self.replicate_service_log(local, definition)
            }
            // The service refuses calls until its log is replicated, so this must be tried again.
            Local::UnopenedServiceLog => Err(self.not_open(name)),
            Local::Ordinary => {
                log_stays_local(name);
                drop(one_at_a_time);
                Ok(())
            }
        };
        result.map_err(|refusal| postponed(name, refusal))?;
        match self.pipelines.apply_configured(definition) {
            Ok(()) => {
                self.pipelines.report_entry(name, Vec::new());
                lock(&self.state).pending_declarations.retain(|pending| pending != definition);
            }
            // The cluster works, so this isn't the round's problem. The edit stays pending.
            Err(Refusal::Conflict(problem)) => self.pipelines.report_entry(name, vec![problem]),
            Err(refusal) => return Err(postponed(name, refusal)),
        }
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

    /// Converts a service's local log to a replicated log, with the configured consistency. If the log stayed
    /// local, the other servers would start a second instance of the service with an empty state.
    ///
    /// The caller must not hold `lock_changes`, because the conversion takes that lock.
    fn replicate_service_log(&self, local: Arc<Hosted>, configured: &Definition) -> Result {
        let mut replicated = local.pipeline.spec().clone();
        replicated.consistency = configured.consistency;
        // The conversion closes and replaces the local pipeline, so don't keep it alive here.
        drop(local);
        let expected_original = None;
        self.change(&replicated, expected_original, HANDOVER_TIMEOUT).map(drop)
    }
}

/// Turns any refusal into a temporary one that names the pipeline, because the next round tries again.
fn postponed(name: &str, refusal: Refusal) -> Refusal {
    Refusal::Later(Problem::new(format!("pipeline `{name}`: {}", one_line(&refusal.problems()))))
}
