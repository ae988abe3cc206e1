//! Ends a run.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_journal::Sequence;

use super::{FollowUps, Run, STOP_POLL_INTERVAL};
use crate::base::declaration::Declaration;
use crate::base::failure::RunError;
use crate::calls::gate::Gate;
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
        self.shared.gate.stop_accepting_calls();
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
        match stop {
            Stop::Detach => {
                let shared = Arc::clone(&self.shared);
                // The other entries may never be committed, because this replica no longer leads.
                let end = self.log.committed();
                let deadline = Instant::now().checked_add(DRAIN_TIMEOUT);
                self.wait(deadline, FollowUps::Leave, &|| shared.gate.processed() >= end);
            }
            Stop::Graceful => self.finish_gracefully(),
        }
    }

    /// Waits for all calls in flight and for their effects, and then saves what the next start needs.
    fn finish_gracefully(&mut self) {
        let end = self.log.next_sequence();
        let deadline = Instant::now().checked_add(self.shared.config.timeout);
        let gate = Arc::clone(&self.shared.gate);
        let ports = Arc::clone(&self.handle.ports);
        if !self.wait_for_effects(&gate, &ports, end, deadline) {
            // The effect would block the snapshot too, so write none. The next start runs that effect again.
            return;
        }
        // The snapshot should include the calls that the effects have made.
        // Wait only briefly, because a chain of such calls may never end.
        let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        let earlier_deadline = deadline.map_or(drain_deadline, |deadline| deadline.min(drain_deadline));
        // `changes_end` is read at each check, because the wait logs further follow-up calls.
        let is_done = || is_all_handled(&gate, &ports, gate.changes_end());
        self.wait(Some(earlier_deadline), FollowUps::Write, &is_done);
        self.log_channel_deliveries(&gate, &ports, deadline);
        self.write_snapshot_and_hashes(&ports, deadline);
    }

    /// Waits until the stages, and then the effects, have handled the entries below `end`. Gives up if an
    /// effect is stuck.
    ///
    /// Returns false if an effect is stuck.
    fn wait_for_effects(
        &mut self,
        gate: &Gate<D::Reply>,
        ports: &Ports,
        end: Sequence,
        deadline: Option<Instant>,
    ) -> bool {
        let watchdog = EffectWatchdog::new(ports, gate);
        let are_stages_done = || gate.processed() >= end;
        self.wait(deadline, FollowUps::Write, &|| are_stages_done() || watchdog.is_stuck());

        // If the last entries aren't calls, an effect's position may stop short of `end`. A marker moves it
        // past those entries.
        self.handle.send_marker();
        let are_effects_done = || is_all_handled(gate, ports, end);
        self.wait(deadline, FollowUps::Write, &|| are_effects_done() || watchdog.is_stuck());

        are_effects_done() || !watchdog.is_stuck()
    }

    /// Logs which messages to other services have been delivered, and waits until the stages have handled the
    /// new entries.
    fn log_channel_deliveries(&mut self, gate: &Gate<D::Reply>, ports: &Ports, deadline: Option<Instant>) {
        // A message stays in its outbox until its delivery is logged. The next start may run a build that
        // lacks the receiver, or that renames this service. So remove the delivered messages now.
        let Some(end) = self.deliveries.write_now(gate, ports) else { return };
        self.wait(deadline, FollowUps::Write, &|| gate.processed() >= end);
    }

    /// Takes the run's last snapshot, and has the collector log its remaining hashes.
    fn write_snapshot_and_hashes(&mut self, ports: &Ports, deadline: Option<Instant>) {
        // This only sets a flag for the collector. The marker below makes the collector run.
        let has_new_work = ports.calls_and_ticks.get() > self.last_checkpoint.calls_and_ticks;
        ports.must_log_all_hashes.set(has_new_work || ports.must_log_all_hashes.get());
        // A snapshot in progress may be replaying the log to compute its states.
        let wait_began = Instant::now();
        // There is no deadline (`None`), because the replay's first step, loading an older snapshot, can't be
        // interrupted. After that step, a stop of the service ends the replay at its next entry.
        self.wait(None, FollowUps::Write, &|| !ports.is_replaying.get());
        let replay_time = wait_began.elapsed();
        let deadline = deadline.and_then(|deadline| deadline.checked_add(replay_time));
        self.wait(deadline, FollowUps::Write, &|| !ports.is_snapshotting.get());
        if ports.calls_and_ticks.get() > 0 {
            self.write_unlogged_snapshot(deadline);
        }
        // The collector runs only when a slot reaches it, and clears `must_log_all_hashes` once it has logged
        // the hashes.
        self.handle.send_marker();
        // A full disk takes no hashes. The record of the last answers stands in for them.
        let log = self.log.clone();
        self.wait(deadline, FollowUps::Write, &|| {
            !ports.must_log_all_hashes.get() || log.unavailable().is_some()
        });
    }

    /// Stops the run's threads, saves what its effects have done, and keeps its last status. Returns the
    /// error if the run has failed.
    pub(super) fn end(self) -> Result<(), RunError> {
        // If an effect is stuck, the side run can't finish, so wait for it only briefly.
        let side_run_timeout = if self.has_stuck_effect() { STUCK_HALT_TIMEOUT } else { DRAIN_TIMEOUT };
        let Self { shared, handle, threads, side_run, log, mut own_calls, .. } = self;
        let ports = &handle.ports;
        ports.is_ending.set(true);
        if let Some(side_run) = side_run {
            side_run.threads.stop(&side_run.handle, side_run_timeout);
        }
        threads.stop(&handle, DRAIN_TIMEOUT);

        write_last_follow_ups(&mut own_calls, &Leading::new(&shared, &handle, &log), ports);
        if ports.signals.leads.get() {
            // If a position can't be stored, the next run repeats the effect for the last calls.
            ports.effect_positions().for_each(|position| drop(position.store()));
        }

        let error = ports.error();
        if error.is_some() && ports.is_live.get() && log.has_quorum() {
            // If this fails, another build merely has to wait for this server.
            drop(super::builds::release_lead(&log));
        }
        // `status` reads its figures from the current run, so call it before the run is removed.
        let status = shared.status();
        shared.update(|current| {
            current.run = None;
            current.status = status;
        });
        // `gate` already refuses clients' calls. From here on, it refuses the service's own entries too. This
        // also closes the clients' connections.
        shared.gate.disconnect();
        error.map_or(Ok(()), Err)
    }
}

/// Whether the stages and all effects have handled the entries below `end`.
fn is_all_handled<R>(gate: &Gate<R>, ports: &Ports, end: Sequence) -> bool {
    gate.processed() >= end && ports.effects.iter().all(|effect| effect.position() >= end)
}

/// Logs the remaining follow-up calls, and waits up to `FOLLOW_UP_TIMEOUT` for their commit.
///
/// If a follow-up doesn't reach the log, the next run repeats the effect that made it.
fn write_last_follow_ups<D: Declaration>(own_calls: &mut OwnCalls, leading: &Leading<'_, D>, ports: &Ports) {
    let deadline = Instant::now() + FOLLOW_UP_TIMEOUT;
    // Only a live leader logs calls, so a standby or a recovering run never enters this loop.
    while ports.is_live.get() {
        if own_calls.write_follow_ups(leading).is_err() {
            return;
        }
        let are_all_committed = ports.effects.iter().all(|effect| effect.are_follow_ups_committed());
        if are_all_committed || Instant::now() >= deadline {
            return;
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
}
