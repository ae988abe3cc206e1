//! Decides whether this server's replica of a service may lead.

use disruptor_cluster::replication::Readiness;
use disruptor_service::{FailureKind, Phase};

use super::ServiceHost;

impl ServiceHost {
    /// Returns whether this replica could serve calls as the leader. `leads` says whether it is the leader
    /// already. A replica that is `NotReady` leads only if no other is ready, and one that is `Barred`
    /// doesn't stand for election.
    pub(crate) fn readiness(&self, leads: bool) -> Readiness {
        // An operator is making this replica the leader, even if it has diverged.
        if self.replica.is_forced_ready() {
            return Readiness::Ready;
        }
        let (phase, failure) = self.backend.phase();
        if let Some(kind) = failure {
            let reason = || self.backend.status().failure.map(|it| it.to_string()).unwrap_or_default();
            return match kind {
                // A diverged replica doesn't stand for election, unless an operator has accepted the
                // divergence, which `may_lead` checks.
                FailureKind::Diverged if !self.backend.may_lead() => Readiness::Barred(reason()),
                // A leader whose effect has failed keeps the leadership. The effect would fail on the next
                // leader too, so the leadership would move endlessly.
                FailureKind::Effect if leads => Readiness::Ready,
                _ => Readiness::NotReady(reason()),
            };
        }
        // Recovering disqualifies only a standby. Every new leader is briefly recovering while it applies the
        // last entries of the log.
        if !leads && matches!(phase, Phase::Detached | Phase::Recovering) {
            return Readiness::NotReady("its replica of the service is still recovering".to_owned());
        }
        // The service works. But the leader also runs the stages that read the outputs, so this replica's
        // outputs must be usable too.
        self.replica.outputs_problem().map_or(Readiness::Ready, Readiness::NotReady)
    }
}
