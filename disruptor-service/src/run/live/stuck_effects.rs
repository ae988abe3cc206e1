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
    /// Notes since when each effect has had work without making progress.
    pub(crate) fn observe_effects(&mut self) {
        let ports = &self.handle.ports;
        let processed = self.shared.gate.processed();
        for (port, stall) in ports.effects.iter().zip(&mut *lock(&self.handle.stalls)) {
            let next = port.next();
            if !ports.signals.leads.get() || next >= processed {
                *stall = None;
            } else if stall.is_none_or(|known| known.next != next) {
                *stall = Some(Stall { next, since: Instant::now() });
            }
        }
    }

    pub(super) fn has_stuck_effect(&self) -> bool {
        let stalls = lock(&self.handle.stalls);
        stalls.iter().flatten().any(|stall| stall.since.elapsed() >= MAX_STALL_IN_RECOVERY)
    }

    /// If a stuck effect holds up the recovery, turns this run into a side run, which only runs the effects.
    /// Returns the effects' ports, with which the caller must then start a new main run. Returns `None` if
    /// this run doesn't become a side run. If its plan is outdated, the run is made to end instead.
    pub(crate) fn set_aside_if_stuck(&mut self) -> Option<Arc<[EffectPort]>> {
        let ports = &self.handle.ports;
        let has_own_effects = self.side_run.is_none();
        let is_recovery_held_up = !ports.is_live.get() && has_own_effects && self.has_stuck_effect();
        if !is_recovery_held_up {
            return None;
        }
        if lock(&self.handle.watch).is_premature(self.log.next_sequence()) {
            ports.fail(RunError::Replan);
            return None;
        }
        if !ports.side_run.set_aside(|| self.shared.gate.processed()) {
            return None;
        }
        self.threads.stop_snapshots(ports);
        Some(Arc::clone(&ports.effects))
    }

    /// Makes this run the owner of `side_run`, which runs the effects in its place. This run then fails if
    /// the side run fails, and stops the side run when it ends.
    pub(crate) fn with_side_run(self, side_run: Self) -> Self {
        Self { side_run: Some(Box::new(side_run)), ..self }
    }

    /// Returns true if this run is live, and the effects of its side run are less than one turn of the
    /// supervisor behind. Call this once per turn: it notes how far this run has got, and the next call
    /// checks whether all effects have reached that sequence.
    pub(crate) fn has_side_run_caught_up(&mut self) -> bool {
        let ports = &self.handle.ports;
        if self.side_run.is_none() || !ports.is_live.get() {
            return false;
        }
        let target = self.side_run_target.replace(self.shared.gate.processed());
        target.is_some_and(|target| ports.effects.iter().all(|effect| effect.next() >= target))
    }

    /// Stops this run gracefully, and ends its side run. It returns [`RunError::Replan`] unless the run has
    /// failed, so that the supervisor starts a run that has its own effects.
    pub(crate) fn end_for_ordinary_run(mut self) -> Result<(), RunError> {
        let shared = Arc::clone(&self.shared);
        // New queries then wait for the next run, while this one answers those that it has.
        shared.update(|current| current.status.phase = Phase::Recovering);
        shared.gate.accept_calls(false);
        self.finish_calls(Stop::Graceful);
        for port in &self.handle.ports.workers {
            port.desk.serve();
        }
        self.end()?;
        shared.gate.interrupt(&"the service has restarted, because its effects have caught up", None);
        Err(RunError::Replan)
    }
}
