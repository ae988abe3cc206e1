//! Stops the stages on a server that is no longer the leader. After a pause, for example, a server may not
//! know that it was replaced, and its stages would go on causing effects for their pending events.
//!
//! Also holds back the stages and inputs of a new leader, until it knows that its definition is current.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_api::Definition;
use disruptor_service::__private::RenewLease;

use super::Permit;
use super::handler::Failure;
use super::neighbours::Neighbours;

/// How often a stage asks again whether its pipeline is replicated, as a service's may be later.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the name of the pipeline that a server must lead in order to run the stages and consumer groups of
/// `definition`. That is usually the pipeline's own name. But both pipelines of a service, `NAME` (its log)
/// and `NAME-outputs`, give `NAME`.
pub(crate) fn pipeline_to_lead(definition: &Definition) -> &str {
    definition.service.as_ref().unwrap_or(&definition.name)
}

/// Returns the function with which the effects of a service confirm that this server leads the service's log.
/// Returns `None` unless `definition` is replicated.
///
/// The program defines the effects, so unlike other stages they needn't wait for the cluster's list.
pub(crate) fn lease_for_effects(neighbours: &Arc<Neighbours>, definition: &Definition) -> Option<RenewLease> {
    if !definition.is_replicated() {
        return None;
    }
    let neighbours = Arc::clone(neighbours);
    let pipeline = definition.name.clone();
    Some(Arc::new(move || match neighbours.relay.get()?.confirm_lead(&pipeline) {
        Ok(end) => end,
        Err(reason) => {
            tracing::debug!(pipeline, reason, "the effects wait for a lease");
            None
        }
    }))
}

/// A stage's right to cause effects, which lasts while this server leads and the stage is allowed.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    neighbours: Arc<Neighbours>,
    /// The pipeline that this server must lead. `None` if the stages always run on this server.
    pipeline: Option<String>,
    /// Until this time, `check` passes without asking the cluster.
    valid_until: Option<Instant>,
    /// Whether the cluster's list may have a later definition of the pipeline.
    may_be_outdated: bool,
    pub(crate) permit: Option<Arc<Permit>>,
}

impl Lease {
    pub(crate) fn new(neighbours: &Arc<Neighbours>, definition: &Definition) -> Self {
        // The stages of a replicated pipeline move to another server when the leader changes. A service's
        // output pipeline isn't replicated, but its stages move too: they run on the leader of the service's
        // log.
        let may_move = definition.is_replicated() || definition.service.is_some();
        let pipeline = may_move.then(|| pipeline_to_lead(definition).to_owned());
        Self {
            neighbours: Arc::clone(neighbours),
            pipeline,
            valid_until: None,
            may_be_outdated: definition.is_replicated(),
            permit: None,
        }
    }

    pub(crate) fn check_permit(&self) -> Result<(), Failure> {
        let objection = self.permit.as_ref().and_then(|it| it.objection());
        objection.map_or(Ok(()), |problem| Err(Failure::Halt(problem.text)))
    }

    /// Makes the next [`check`](Self::check) ask this server's replica, which knows if the lease has ended
    /// early. The replica asks the other servers only then, or if the lease has expired.
    pub(crate) fn forget_renewal(&mut self) {
        self.valid_until = None;
    }

    /// Fails if this server may have missed a change of the pipeline before it became the leader. Until its
    /// first success, this may wait for the other servers.
    pub(crate) fn check_definition(&mut self) -> Result<(), String> {
        if self.may_be_outdated
            && let Some(pipeline) = &self.pipeline
            && let Some(cluster) = self.neighbours.relay.get()
        {
            cluster.confirm_definition(pipeline)?;
            self.may_be_outdated = false;
        }
        Ok(())
    }

    /// Fails if another server may lead the pipeline by now, or if the definition may be outdated. This may
    /// wait for the other servers.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        self.check_permit()?;
        self.check_definition().map_err(Failure::Wait)?;
        let Some(pipeline) = &self.pipeline else { return Ok(()) };
        // `relay` is set only if this server is part of a cluster.
        let Some(cluster) = self.neighbours.relay.get() else { return Ok(()) };
        if self.valid_until.is_none_or(|until| Instant::now() >= until) {
            let leads_until = cluster.confirm_lead(pipeline).map_err(Failure::Wait)?;
            // `None` means that the pipeline has no replica, so `confirm_lead` has checked only that this
            // server isn't stopping.
            self.valid_until = Some(leads_until.unwrap_or_else(|| Instant::now() + RECHECK_INTERVAL));
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod fake {
    use std::sync::Mutex;

    use disruptor_api::Consistency;
    use disruptor_engine::Sequence;

    use super::*;
    use crate::inlet::InletError;
    use crate::stages::delivery::Delivery;
    use crate::stages::neighbours::Relay;
    use crate::util::lock;

    /// A cluster whose confirmations last for `lease`.
    #[derive(Debug)]
    struct Cluster {
        leads: Arc<Mutex<bool>>,
        lease: Duration,
    }

    impl Relay for Cluster {
        fn confirm_lead(&self, _: &str) -> Result<Option<Instant>, String> {
            if *lock(&self.leads) {
                Ok(Some(Instant::now() + self.lease))
            } else {
                Err("no majority".to_owned())
            }
        }

        fn confirm_definition(&self, _: &str) -> Result<(), String> {
            Ok(())
        }

        fn is_elsewhere(&self, _: &str) -> bool {
            false
        }

        fn publish(&self, _: &str, _: &[Delivery]) -> Result<Sequence, InletError> {
            unreachable!("a lease publishes nothing")
        }
    }

    /// Returns a lease that is valid while `leads` is true.
    pub(crate) fn lease(leads: &Arc<Mutex<bool>>) -> Lease {
        lasting_lease(leads, Duration::ZERO)
    }

    /// Returns a lease that can be renewed while `leads` is true, each time for `lease`.
    pub(crate) fn lasting_lease(leads: &Arc<Mutex<bool>>, lease: Duration) -> Lease {
        let neighbours = Arc::new(Neighbours::default());
        neighbours.relay.set(Box::new(Cluster { leads: Arc::clone(leads), lease })).expect("it is new");
        let mut definition = Definition::new("orders");
        definition.consistency = Some(Consistency::Quorum);
        Lease::new(&neighbours, &definition)
    }
}
