//! Makes this server the leader of a pipeline, on an operator's request.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_cluster::Error;
use disruptor_cluster::replication::{Replication, Role};

use super::{Cluster, INTERVAL, POLL_INTERVAL};
use crate::util::lock;

impl Cluster {
    /// Makes this server the leader of a pipeline, and prevents the balancer from moving the leadership away
    /// again. Returns `None` if the pipeline isn't replicated.
    pub(crate) fn promote(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        if self.ensure_running().is_err() {
            return None;
        }
        {
            let mut replicas = lock(&self.replicas);
            let replica = replicas.get_mut(name)?;
            replica.steadiness.promotions += 1;
            replica.record.is_promoted = true;
        }
        self.register();
        let result = self.ask_until_leader(name, limit)?;
        let mut replicas = lock(&self.replicas);
        let steadiness = &mut replicas.get_mut(name)?.steadiness;
        steadiness.promotions = steadiness.promotions.saturating_sub(1);
        Some(result)
    }

    /// Asks for the leadership until this server leads, for at most `limit`. If this server has recently
    /// offered the balancer to hand over, this also waits until no other server can act on that offer.
    /// Returns an error if this server doesn't lead in the end, and `None` if the replica is removed
    /// meanwhile.
    fn ask_until_leader(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let service = self.pipelines.kinds().services.get(name).cloned();
        let start = Instant::now();
        let mut asked_at = None::<Instant>;
        loop {
            // Ask repeatedly, because the replication thread forgets the request if it reopens its replica.
            if asked_at.is_none_or(|time| time.elapsed() >= INTERVAL) {
                asked_at = Some(Instant::now());
                self.with_replication(name, |replication| replication.ask_to_lead(INTERVAL));
            }
            let mut status = self.status(name).unwrap_or_default();
            if status.problem.is_none()
                && let Some(service) = &service
            {
                let leads = false;
                status.problem = service.readiness(leads).reason();
            }
            let result = status.promoted(limit);
            let may_be_taken_over = lock(&self.replicas).get(name)?.steadiness.was_offered();
            let leads_for_good = result.is_ok() && !may_be_taken_over;
            if leads_for_good || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Makes this server the leader, and declares its history authoritative. Returns `None` if the pipeline
    /// isn't replicated.
    pub(crate) fn resolve(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let start = Instant::now();
        self.with_replication(name, Replication::ask_to_resolve)?;
        loop {
            let status = self.with_replication(name, |replication| {
                let is_resolving = replication.is_resolving();
                let mut status = replication.status();
                // This server may lead already, but that counts only once its history is authoritative.
                if is_resolving {
                    status.role = Role::Standby;
                }
                status
            })?;
            let result = status.promoted(limit);
            if result.is_ok() || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}
