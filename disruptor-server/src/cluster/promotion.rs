//! Makes this server the leader of a pipeline, on an operator's request.

use std::thread;
use std::time::{Duration, Instant};

use disruptor_cluster::replication::{Replication, Role, Status};
use disruptor_cluster::{Error, Resolution};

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
        let result = self.ask_until_leader(name, limit)?;
        self.end_promotion(name)?;
        Some(result)
    }

    /// Sets `is_promoted` for this server's replica, so that the balancer leaves the leadership here. Returns
    /// `None` if there is no replica.
    fn begin_promotion(&self, name: &str) -> Option<()> {
        let mut replicas = lock(&self.replicas);
        let replica = replicas.get_mut(name)?;
        // The old leader may still lead for a moment. `forget_ended_promotion` would then clear `is_promoted`
        // again, unless this count is above zero.
        replica.balancing.promotions_in_progress += 1;
        replica.record.is_promoted = true;
        Some(())
    }

    /// Stops counting a promotion as in progress. The replica stays marked as promoted until another server
    /// leads. Returns `None` if there is no replica.
    fn end_promotion(&self, name: &str) -> Option<()> {
        let mut replicas = lock(&self.replicas);
        let balancing = &mut replicas.get_mut(name)?.balancing;
        balancing.promotions_in_progress = balancing.promotions_in_progress.saturating_sub(1);
        Some(())
    }

    /// Keeps asking for the leadership until this server leads for good, or until `limit` has passed.
    ///
    /// Returns an error if this server doesn't lead by then, and `None` if the replica is removed meanwhile.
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
            let may_be_taken_over = lock(&self.replicas).get(name)?.balancing.was_offered_recently();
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
        // `status.promoted` fails if this server doesn't lead, and gives `status.problem` as the reason. If
        // there is no such reason yet, use the reason why the service isn't ready.
        if status.problem.is_none()
            && let Some(service) = service
        {
            // The reason is used only if this server doesn't lead, so ask for a standby's readiness.
            let leads = false;
            status.problem = service.readiness(leads).reason();
        }
        status.promoted(limit)
    }

    /// Makes this server the leader, and declares its events authoritative: other replicas move conflicting
    /// events aside. Fails if that takes longer than `limit`. Returns `None` if the pipeline isn't
    /// replicated.
    pub(crate) fn resolve(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
        match self.raft.plan_resolution(name, self.id_of(name)?) {
            Resolution::BeginHistory => self.begin_history(name, limit),
            Resolution::PromoteAndBeginHistory => match self.promote(name, limit)? {
                Ok(()) => self.begin_history(name, limit),
                Err(error) => Some(Err(error)),
            },
            Resolution::WaitFor(silent) => Some(Err(cannot_resolve_without(&silent))),
            Resolution::StopPublishers => Some(Err(cannot_resolve_while_behind())),
            // This is `Promote`. A promotion drops nothing, so it also suits a variant that is added later.
            _ => self.promote(name, limit),
        }
    }

    /// Makes this server's replica begin a history that replaces all others, and waits until it leads.
    fn begin_history(&self, name: &str, limit: Duration) -> Option<Result<(), Error>> {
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

fn cannot_resolve_without(silent: &str) -> Error {
    let reason = format!(
        "it has a majority, and no replica reports a conflict, but `{silent}` is down or has no open replica. \
         To move the leadership, run `disruptor cluster promote`. If `{silent}` was recovered separately, move \
         its data directory away before it returns"
    );
    Error::Unavailable { action: "resolve the pipeline", reason }
}

fn cannot_resolve_while_behind() -> Error {
    let reason = "the servers that share this one's history are ahead of it, or still accept events, and those \
                  events would be dropped. Stop the publishers, let this server catch up, and repeat this. If \
                  timers or inputs keep adding events, promote this server, and stop the others first";
    Error::Unavailable { action: "resolve the pipeline", reason: reason.to_owned() }
}

/// Returns the replica's status, but with the role `Standby` while the replica is still making its events
/// authoritative. The replica may already lead by then, and `resolve` must not take that for success.
fn status_while_resolving(replication: &Replication) -> Status {
    let is_resolving = replication.is_resolving();
    let mut status = replication.status();
    if is_resolving {
        status.role = Role::Standby;
    }
    status
}
