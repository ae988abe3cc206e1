//! Notices stuck effects, and sets their run aside as a [side run](crate::ring::side_run).

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Run;
use crate::base::declaration::Declaration;
use crate::base::failure::RunError;
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::ring::effect_port::EffectPort;
use crate::run::shared::{Stall, Stop};

/// How long an effect may hold up a recovery.
const MAX_STALL_IN_RECOVERY: Duration = Duration::from_millis(500);

impl<D: Declaration> Run<D> {
    pub(crate) fn note_effect_stalls(&mut self) {
        let ports = &self.handle.ports;
        let processed_by_collector = self.shared.gate.processed();
        // Effects run only on the leader. If they wait for its lease, the cluster is at fault, not they.
        let lacks_lease = ports.signals.lease().is_some_and(|lease| lease.was_refused());
        let may_run = ports.signals.leads.get() && !lacks_lease;
        for (effect, stall) in ports.effects.iter().zip(&mut *lock(&self.handle.stalls)) {
            let next = effect.position();
            // An effect handles an entry after the collector has.
            let has_work = may_run && next < processed_by_collector;
            if !has_work {
                *stall = None;
            } else if stall.is_none_or(|recorded| recorded.next != next) {
                *stall = Some(Stall { next, since: Instant::now() });
            }
        }
    }

    /// Whether an effect has had work without progress for `MAX_STALL_IN_RECOVERY`, according to the recorded
    /// stalls.
    pub(super) fn has_stuck_effect(&self) -> bool {
        let stalls = lock(&self.handle.stalls);
        stalls.iter().flatten().any(|stall| stall.since.elapsed() >= MAX_STALL_IN_RECOVERY)
    }

    /// If a stuck effect holds up the recovery, tries to turn this run into a side run. On success, returns
    /// the effects' ports, with which the caller must start a new main run.
    pub(crate) fn become_side_run_if_stuck(&mut self) -> Option<Arc<[EffectPort]>> {
        // A run that has a side run has left its effects to that.
        if self.handle.ports.is_live.get() || self.side_run.is_some() || !self.has_stuck_effect() {
            return None;
        }
        let ports = &self.handle.ports;
        // The recovery may have planned a change, such as a new stateful stage, for a certain sequence. The
        // run can go live only if that sequence is the end of the log.
        let needs_new_plan = lock(&self.handle.watch).needs_new_plan(self.log.next_sequence());
        if needs_new_plan {
            ports.fail(RunError::Replan);
            return None;
        }
        if !ports.side_run.set_aside(|| self.shared.gate.processed()) {
            // Either this is a side run already, or its collector is in the middle of a batch. The batch must
            // end first, so that two runs never answer calls at once.
            return None;
        }
        // Stop this run's snapshots, because the new main run stores them from now on.
        self.threads.stop_snapshots(ports);
        Some(Arc::clone(&ports.effects))
    }

    /// Makes this run the owner of `side_run`, which runs the effects in its place. This run then fails if
    /// the side run fails, and stops the side run when it ends.
    pub(crate) fn with_side_run(self, side_run: Self) -> Self {
        Self { side_run: Some(Box::new(side_run)), ..self }
    }

    /// Whether the effects in `side_run` have caught up with this live run. Call this once in each turn of
    /// the supervisor's loop.
    pub(crate) fn has_side_run_caught_up(&mut self) -> bool {
        let ports = &self.handle.ports;
        if self.side_run.is_none() || !ports.is_live.get() {
            return false;
        }
        let processed = self.shared.gate.processed();
        let Some(previously_processed) = self.processed_at_last_check.replace(processed) else {
            return false;
        };
        // This run keeps moving, so the effects need only reach where it was at the previous check.
        ports.effects.iter().all(|effect| effect.position() >= previously_processed)
    }

    /// Stops this run gracefully, and ends its side run, so that one ordinary run can replace both.
    ///
    /// The result is always an error: the run's failure, or else [`RunError::Replan`], which makes the
    /// supervisor start the ordinary run.
    pub(crate) fn end_for_ordinary_run(mut self) -> Result<(), RunError> {
        let shared = Arc::clone(&self.shared);
        // In this phase, new queries wait for the next run.
        shared.update(|current| current.status.phase = Phase::Recovering);
        shared.gate.stop_accepting_calls();
        self.finish_calls(Stop::Graceful);
        for port in &self.handle.ports.workers {
            port.query_desk.run_if_parked();
        }
        self.end()?;
        shared.gate.interrupt_callers(&"the service has restarted, because its effects have caught up");
        Err(RunError::Replan)
    }
}
