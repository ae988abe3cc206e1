//! Decides whether this server's replica of a service may lead.

use disruptor_cluster::replication::Readiness;
use disruptor_service::{FailureKind, Phase};

use super::ServiceHost;

impl ServiceHost {
    /// Returns whether this replica could serve calls as the leader. `leads` says whether it is the leader
    /// already. A replica that is `NotReady` leads only if no other is ready, and one that is `Barred`
    /// doesn't stand for election.
    pub(crate) fn readiness(&self, leads: bool) -> Readiness {
        if self.replica.is_overruled() {
            return Readiness::Ready;
        }
        let failure = || self.backend.status().failure.map(|it| it.to_string()).unwrap_or_default();
        match self.backend.phase() {
            (_, Some(FailureKind::Diverged)) if !self.backend.may_lead() => Readiness::Barred(failure()),
            // A leader whose effect has failed keeps the leadership. The effect would fail on the next leader
            // too, so the leadership would move endlessly.
            (_, Some(FailureKind::Effect)) if leads => Readiness::Ready,
            (_, Some(_)) => Readiness::NotReady(failure()),
            // Recovering disqualifies only a standby. Every new leader is briefly recovering while it applies
            // the last entries of the log.
            (Phase::Detached | Phase::Recovering, _) if !leads => {
                Readiness::NotReady("its replica of the service is still recovering".to_owned())
            }
            _ => self.replica.outputs_problem().map_or(Readiness::Ready, Readiness::NotReady),
        }
    }
}
