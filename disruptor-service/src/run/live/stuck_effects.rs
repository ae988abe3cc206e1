//! Notices stuck effects, and starts and ends the [side run](crate::ring::side_run) that gets a recovery past them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Run;
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::status::Phase;
use crate::base::sync::lock;
use crate::run::recover;
use crate::run::shared::Stop;
use crate::stored::decisions::Decisions;

/// How long an effect may hold up a recovery.
const MAX_STALL_IN_RECOVERY: Duration = Duration::from_millis(500);

impl<D: Declaration> Run<D> {
    /// Notes since when each effect has had work without making progress.
    pub(super) fn observe_effects(&mut self) {
        let (ports, processed) = (&self.handle.ports, self.shared.gate.processed());
        for (port, stall) in ports.effects.iter().zip(&mut *lock(&self.handle.stalls)) {
            let (next, known) = (port.next(), *stall);
            let since = || known.filter(|(at, _)| *at == next).unwrap_or_else(|| (next, Instant::now()));
            *stall = (ports.signals.leads.get() && next < processed).then(since);
        }
    }

    pub(super) fn has_stuck_effect(&self) -> bool {
        let stalls = lock(&self.handle.stalls);
        stalls.iter().flatten().any(|(_, since)| since.elapsed() >= MAX_STALL_IN_RECOVERY)
    }

    /// If an effect holds up the recovery, sets this run aside, and returns the run that goes on without effects.
    pub(super) fn get_past_stuck_effect(&mut self) -> Option<Self> {
        let ports = &self.handle.ports;
        let has_own_effects = !ports.is_live.get() && self.side_run.is_none();
        if !has_own_effects || !self.has_stuck_effect() {
            return None;
        }
        if lock(&self.handle.watch).is_premature(self.log.next_sequence()) {
            ports.fail(Failure::replan());
            return None;
        }
        if !ports.side_run.set_aside(|| self.shared.gate.processed()) {
            return None;
        }
        self.threads.stop_snapshots(ports);
        let streams = lock(&self.shared.current).streams.clone().expect("a run has its streams");
        let effects = Some(Arc::clone(&ports.effects));
        let successor =
            Decisions::load(&self.log).and_then(|it| recover::start(&self.shared, &streams, it, effects));
        successor.map_err(|failure| ports.fail(failure)).ok()
    }

    /// Returns true if the effects are less than one turn of the supervisor behind.
    pub(super) fn has_side_run_caught_up(&mut self) -> bool {
        let ports = &self.handle.ports;
        if self.side_run.is_none() || !ports.is_live.get() {
            return false;
        }
        let target = self.side_run_target.replace(self.shared.gate.processed());
        target.is_some_and(|target| ports.effects.iter().all(|effect| effect.next() >= target))
    }

    pub(super) fn end_for_ordinary_run(mut self) -> Result<(), Failure> {
        let shared = Arc::clone(&self.shared);
        // New queries then wait for the next run, while this one answers those that it has.
        shared.update(|current| current.status.phase = Phase::Recovering);
        shared.gate.accept_calls(false);
        self.finish_calls(Stop::Graceful);
        self.handle.ports.workers.iter().for_each(|port| port.desk.serve());
        self.end()?;
        shared.gate.interrupt(&"the service has restarted, because its effects have caught up", None);
        Err(Failure::replan())
    }
}
