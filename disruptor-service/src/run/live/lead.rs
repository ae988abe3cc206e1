//! The live leader's periodic work: snapshots, checkpoints, and its own entries.
//!
//! A *run* lasts from a recovery to a failure or a stop. The service's supervisor thread calls `lead` in a
//! loop, and each call is a *turn*. A *marker* is a slot that passes through the ring without an entry in the
//! log. `work` is the number of calls and timer ticks that the collector has seen in this run. A *checkpoint*
//! logs the hashes by which replicas detect a divergence, and stores the positions of the effects.

use std::time::{Duration, SystemTime};

use disruptor_engine::supervise::Backoff;

use super::{Mark, POLL_INTERVAL, Run};
use crate::base::declaration::Declaration;
use crate::base::failure::Failure;
use crate::base::sync::lock;
use crate::run::leader::Leading;
use crate::stored::entry::Entry;

/// How often the leader writes its hashes to the log, and syncs the positions of the effects.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// How many snapshots are taken, at least, in the time for which retention keeps an event.
const SNAPSHOTS_PER_RETENTION_AGE: u32 = 4;

impl<D: Declaration> Run<D> {
    /// Does the leader's periodic work. Returns how long to sleep.
    pub(super) fn lead(&mut self, backoff: &mut Backoff) -> Result<Duration, Failure> {
        // This starts the timeouts of the latest calls. It returns true if a disk failure has lost an entry
        // for which a caller may be waiting.
        if self.shared.gate.tend_callers() {
            // The marker makes the collector fail the lost calls, even if no further entry arrives.
            self.handle.send_marker();
        }
        self.request_snapshot();
        if self.checkpoint.at.elapsed() >= CHECKPOINT_INTERVAL {
            self.make_checkpoint()?;
            // The run works, so a later failure is retried after the shortest delay.
            backoff.reset();
        }
        // Log the messages that the channels' receivers have confirmed. While a channel is full, this also
        // makes the gate refuse the calls of clients.
        self.deliveries.write(&self.shared.gate, &self.handle.ports, self.shared.config.max_backlog);
        let leading = Leading::new(&self.shared, &self.handle, &self.log);
        // Log the service's own calls, which timers and effects have made, and then the sessions' entries.
        // Each writer gets a limit for the sleep, and returns that limit or a shorter one.
        let max_sleep = self.own_calls.write(&leading, POLL_INTERVAL)?;
        self.sessions.write(&leading, max_sleep)
    }

    /// Logs a request for a snapshot if one is due or was asked for, unless another is in progress.
    fn request_snapshot(&mut self) {
        let shared = &self.shared;
        let ports = &self.handle.ports;
        // Forget the last request once it has passed through the ring, or is lost.
        self.snapshot_request.take_if(|receipt| !shared.gate.is_in_flight(receipt));
        // Cancel any wake-up that the previous turn has asked the collector for.
        ports.wake_at_work.set(i64::MAX);
        let is_in_progress = self.snapshot_request.is_some() || ports.is_snapshotting.get();
        if is_in_progress {
            return;
        }
        let work = ports.work.get();
        // `commands.snapshot` is set by `Service::snapshot`, by a run that goes live with states that must be
        // stored, and when a snapshot by replay has failed or was too slow.
        let is_wanted = self.is_snapshot_due(work) || lock(&shared.commands).snapshot;
        if is_wanted {
            self.log_snapshot_request(work);
        } else {
            // The collector wakes the supervisor once there have been enough calls for a snapshot.
            ports.wake_at_work.set(self.snapshot_due_at_work());
        }
    }

    /// Returns the value of `work`, the count of this run's calls and ticks, at which a snapshot becomes due.
    /// That is `snapshot_calls` more than at the last request for a snapshot.
    fn snapshot_due_at_work(&self) -> i64 {
        self.snapshot.work.saturating_add_unsigned(self.shared.config.snapshot_calls)
    }

    /// Whether a snapshot is due, now that this run has seen `work` calls and ticks.
    fn is_snapshot_due(&self, work: i64) -> bool {
        let last_request = self.snapshot;
        let has_new_work = work > last_request.work;
        let is_late = has_new_work && last_request.at.elapsed() >= self.shared.config.snapshot_interval;
        is_late || work >= self.snapshot_due_at_work() || self.is_snapshot_due_for_retention()
    }

    /// Appends a request for a snapshot to the log, and remembers that it was made at this count of `work`.
    fn log_snapshot_request(&mut self, work: i64) {
        // If the log refuses the entry, the next turn tries again.
        let Ok(receipt) = self.shared.gate.append(Entry::Snapshot, SystemTime::now()) else { return };
        lock(&self.shared.commands).snapshot = false;
        self.snapshot_request = Some(receipt);
        self.snapshot = Mark::now(work);
        self.has_requested_snapshot = true;
    }

    /// Whether retention by age needs a new snapshot, so that it can remove old data.
    ///
    /// Retention needs new snapshots even without new calls. A service stores its last two snapshots, and
    /// they keep old data on the disk: both contain replies, and the older one needs the log that follows it.
    fn is_snapshot_due_for_retention(&self) -> bool {
        let Some(age) = self.retention_age else { return false };
        let interval = (age / SNAPSHOTS_PER_RETENTION_AGE).max(CHECKPOINT_INTERVAL);
        let has_interval_passed = self.snapshot.at.elapsed() >= interval;
        // `self.snapshot.at` is the time of this run's last request, or else of the run's start. So the
        // interval may never pass if the service often restarts. The run's first snapshot is therefore also
        // due if the stored one is too old.
        let is_due_from_earlier_run = self.lacks_snapshot_within(interval) && !self.has_requested_snapshot;
        has_interval_passed || is_due_from_earlier_run
    }

    /// Whether there is no stored snapshot, or the newest one is at least `age` old.
    fn lacks_snapshot_within(&self, age: Duration) -> bool {
        let Some(newest) = lock(&self.shared.current).status.snapshot else { return true };
        newest.time.elapsed().is_ok_and(|elapsed| elapsed >= age)
    }

    /// Asks the collector to log the hashes of any new calls, and syncs the positions of the effects.
    fn make_checkpoint(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        let work = ports.work.get();
        let has_new_work = work > self.checkpoint.work;
        // The collector clears `wants_hashes` once it has logged all hashes. If the flag is still set, for
        // example because the log had no room, make the collector try again.
        if has_new_work || ports.wants_hashes.get() {
            ports.wants_hashes.set(true);
            // This empty slot makes the collector run, even if no further entry arrives.
            self.handle.send_marker();
        }
        self.checkpoint = Mark::now(work);
        self.store_positions()
    }

    /// Stores the positions of all effects, if any of them has moved since the last time.
    fn store_positions(&mut self) -> Result<(), Failure> {
        let positions = || self.handle.ports.effects.iter().filter_map(|effect| effect.position.as_ref());
        // Positions only grow, so their sum changes whenever one of them does.
        let sum = positions().map(|position| position.get()).sum();
        if sum != self.stored_positions {
            for position in positions() {
                position.store().map_err(Failure::storage)?;
            }
            self.stored_positions = sum;
        }
        Ok(())
    }
}
