//! Ends a run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::Sequence;

use super::{FollowUps, Run, STOP_POLL_INTERVAL};
use crate::base::declaration::Declaration;
use crate::base::failure::RunError;
use crate::base::sync::lock;
use crate::ring::ports::Ports;
use crate::ring::side_run::STUCK_HALT_TIMEOUT;
use crate::run::effects::EffectWatchdog;
use crate::run::leader::{Leading, OwnCalls};
use crate::run::shared::Stop;

/// How long the stages get to finish their slots when a run ends. In a graceful stop, this timeout starts
/// after the wait for the calls in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a run that has ended waits for its last follow-up calls. A leader that was replaced waits in
/// vain.
const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl<D: Declaration> Run<D> {
    /// Ends the run. `stop` is the kind of stop that was requested, or `None` if the run has failed.
    pub(crate) fn stop(mut self, stop: Option<Stop>) -> Result<(), RunError> {
        self.shared.gate.accept_calls(false);
        if let Some(stop) = stop
            && self.handle.ports.is_live.get()
        {
            self.finish_calls(stop);
        }
        self.end()
    }

    /// Answers the calls in flight before the leader stops. A graceful stop also writes a snapshot, so that
    /// the next start has nothing to replay.
    pub(super) fn finish_calls(&mut self, stop: Stop) {
        let shared = Arc::clone(&self.shared);
        if stop == Stop::Detach {
            // Wait only for the calls that are already committed. If this leader was replaced, its other
            // calls will never be committed.
            let end = self.log.committed();
            let deadline = Instant::now().checked_add(DRAIN_TIMEOUT);
            return self.wait(deadline, FollowUps::Leave, &|| shared.gate.processed() >= end);
        }
        let end = self.log.next_sequence();
        let deadline = Instant::now().checked_add(shared.config.timeout);
        let has_stuck_effect = !self.finish_effects(end, deadline);
        // A stuck effect would block the snapshot too, so write none. The next start runs that effect again.
        if !has_stuck_effect {
            self.write_last_entries(deadline);
        }
    }

    /// Waits until the stages and the effects have handled the entries below `end`. Then waits briefly for
    /// the follow-up calls that the effects have made. Returns false if an effect is stuck.
    fn finish_effects(&mut self, end: Sequence, deadline: Option<Instant>) -> bool {
        let gate = Arc::clone(&self.shared.gate);
        let ports = Arc::clone(&self.handle.ports);
        let is_idle_at = |end| gate.processed() >= end && ports.effects.iter().all(|it| it.next() >= end);
        let watchdog = EffectWatchdog::new(&ports, &gate);
        self.wait(deadline, FollowUps::Write, &|| gate.processed() >= end || watchdog.is_stuck());
        // The marker moves the effects past the entries that aren't calls.
        self.handle.send_marker();
        self.wait(deadline, FollowUps::Write, &|| is_idle_at(end) || watchdog.is_stuck());
        if !is_idle_at(end) && watchdog.is_stuck() {
            return false;
        }
        // The snapshot should include the follow-up calls too, but a chain of them may never end.
        let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        let deadline = deadline.map_or(drain_deadline, |deadline| deadline.min(drain_deadline));
        self.wait(Some(deadline), FollowUps::Write, &|| is_idle_at(gate.changes_end()));
        true
    }

    /// The last step of a graceful stop: logs the deliveries that receivers have confirmed, takes a snapshot
    /// if the run has done any work, and logs the remaining hashes.
    fn write_last_entries(&mut self, deadline: Option<Instant>) {
        let gate = Arc::clone(&self.shared.gate);
        let ports = Arc::clone(&self.handle.ports);
        // Delivered messages stay in the outbox until their delivery is logged. The next build must not find
        // them there, because it may lack their target, or give the service another name.
        let deliveries_end = self.deliveries.write_now(&gate, &ports);
        self.wait(deadline, FollowUps::Write, &|| deliveries_end.is_none_or(|end| gate.processed() >= end));
        let has_work_since_checkpoint = ports.work.get() > self.checkpoint.work;
        ports.wants_hashes.set(has_work_since_checkpoint || ports.wants_hashes.get());
        let deadline = self.wait_for_earlier_snapshot(&ports, deadline);
        if ports.work.get() > 0 {
            self.write_snapshot(deadline);
        }
        // The marker makes the collector run, which logs the hashes and then clears `wants_hashes`.
        self.handle.send_marker();
        self.wait(deadline, FollowUps::Write, &|| !ports.wants_hashes.get());
    }

    /// Waits for any snapshot in progress. That snapshot may be replaying the log to compute its states. The
    /// wait for the replay doesn't count, so this returns `deadline` extended by that wait.
    fn wait_for_earlier_snapshot(&mut self, ports: &Ports, deadline: Option<Instant>) -> Option<Instant> {
        let wait_began = Instant::now();
        // No deadline: a replay gives up at its next entry, but can't be interrupted while it loads states.
        self.wait(None, FollowUps::Write, &|| !ports.is_replaying.get());
        let deadline = deadline.and_then(|deadline| deadline.checked_add(wait_began.elapsed()));
        self.wait(deadline, FollowUps::Write, &|| !ports.is_snapshotting.get());
        deadline
    }

    /// Stops the run's threads, saves what its effects have done, and keeps its last status. Returns the
    /// error if the run has failed.
    pub(super) fn end(self) -> Result<(), RunError> {
        let side_run_timeout = if self.has_stuck_effect() { STUCK_HALT_TIMEOUT } else { DRAIN_TIMEOUT };
        let Self { shared, handle, threads, side_run, log, mut own_calls, .. } = self;
        let ports = &handle.ports;
        if let Some(side_run) = side_run {
            side_run.threads.stop(&side_run.handle, side_run_timeout);
        }
        threads.stop(&handle, DRAIN_TIMEOUT);
        write_last_follow_ups(&mut own_calls, &Leading::new(&shared, &handle, &log), ports);
        if ports.signals.leads.get() {
            // If a position can't be stored, the next run repeats the effect for the last calls.
            for position in ports.effects.iter().filter_map(|it| it.position.as_ref()) {
                drop(position.store());
            }
        }
        let error = ports.error();
        let status = shared.status();
        shared.update(|current| {
            current.run = None;
            current.status = status;
        });
        shared.gate.disconnect();
        error.map_or(Ok(()), Err)
    }
}

/// Logs the last calls that the effects have made, and waits up to `FOLLOW_UP_TIMEOUT` for their commit. If
/// such a follow-up call isn't in the log, the next run repeats its effect.
fn write_last_follow_ups<D: Declaration>(own_calls: &mut OwnCalls, leading: &Leading<'_, D>, ports: &Ports) {
    let deadline = Instant::now() + FOLLOW_UP_TIMEOUT;
    while ports.is_live.get() && own_calls.write_follow_ups(leading).is_ok() {
        let are_all_committed = ports.effects.iter().all(|effect| lock(&effect.outbox).calls.is_empty());
        if are_all_committed || Instant::now() >= deadline {
            return;
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
}
