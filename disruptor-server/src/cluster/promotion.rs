//! Makes this server the leader of a pipeline, on an operator's request.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_cluster::Error;
use disruptor_cluster::replication::{Replication, Role, Status};

use super::{Cluster, INTERVAL, POLL_INTERVAL};
use crate::services::ServiceHost;
use crate::util::lock;

impl Cluster {
    /// Makes this server the leader of a pipeline, and prevents the balancer from moving the leadership away
    /// again. Fails if this server doesn't lead after `limit`. Returns `None` if the pipeline isn't
    /// replicated, or if this server is stopping.
    pub(crate) fn promote(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        if self.ensure_running().is_err() {
            return None;
        }
        self.begin_promotion(name)?;
        // `register` gossips each replica's role, and whether the balancer may move its leadership. So the
        // other servers learn of the mark that `begin_promotion` has just set.
        self.register();
        let result = self.ask_until_leader(name, limit)?;
        self.end_promotion(name)?;
        Some(result)
    }

    /// Marks this server's replica as promoted, so that the balancer leaves the leadership here. Also counts
    /// the promotion as in progress, because otherwise the mark would be cleared while the old leader still
    /// leads. Returns `None` if there is no replica.
    fn begin_promotion(&self, name: &str) -> Option<()> {
        let mut replicas = lock(&self.replicas);
        let replica = replicas.get_mut(name)?;
        replica.steadiness.promotions += 1;
        replica.record.is_promoted = true;
        Some(())
    }

    /// Stops counting a promotion as in progress. The replica stays marked as promoted until another server
    /// leads. Returns `None` if there is no replica.
    fn end_promotion(&self, name: &str) -> Option<()> {
        let mut replicas = lock(&self.replicas);
        let steadiness = &mut replicas.get_mut(name)?.steadiness;
        steadiness.promotions = steadiness.promotions.saturating_sub(1);
        Some(())
    }

    /// Asks for the leadership until this server leads and no other server may be about to take over, for at
    /// most `limit`. Returns an error if it doesn't lead in the end, and `None` if the replica is removed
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
            let result = self.check_promoted(name, service.as_deref(), limit);
            // Before the promotion, the balancer may have offered this leadership to the other servers. If
            // that was recent, one of them may still take it.
            let may_be_taken_over = lock(&self.replicas).get(name)?.steadiness.was_offered();
            let leads_for_good = result.is_ok() && !may_be_taken_over;
            if leads_for_good || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Fails unless this server leads the pipeline now. `limit` is the promotion's timeout, and only appears
    /// in the error.
    fn check_promoted(
        &self,
        name: &str,
        service: Option<&ServiceHost>,
        limit: Duration,
    ) -> Result<(), Error> {
        let mut status = self.status(name).unwrap_or_default();
        // `promoted` below decides by the role alone. It uses `status.problem` only to explain why this
        // server doesn't lead. If the replication has no problem, an unready service may be the reason.
        if status.problem.is_none()
            && let Some(service) = service
        {
            // Ask as a standby, because the reason is shown only if this server doesn't lead.
            let leads = false;
            status.problem = service.readiness(leads).reason();
        }
        status.promoted(limit)
    }

    /// Makes this server the leader, and declares its events authoritative: other replicas move conflicting
    /// events aside. Fails if that takes longer than `limit`. Returns `None` if the pipeline isn't
    /// replicated.
    pub(crate) fn resolve(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        let start = Instant::now();
        self.with_replication(name, Replication::ask_to_resolve)?;
        loop {
            let status = self.with_replication(name, status_while_resolving)?;
            // This is `Ok` only if the status says that this server leads.
            let result = status.promoted(limit);
            if result.is_ok() || start.elapsed() >= limit {
                return Some(result);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns a replica's status, but with the role `Standby` while the replica is still making its events
/// authoritative. Otherwise `resolve` would succeed too early on a replica that leads already.
fn status_while_resolving(replication: &Replication) -> Status {
    let is_resolving = replication.is_resolving();
    let mut status = replication.status();
    if is_resolving {
        status.role = Role::Standby;
    }
    status
}
