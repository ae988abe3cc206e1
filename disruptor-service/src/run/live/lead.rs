//! The live leader's periodic work: snapshots, checkpoints, and its own entries.

use std::time::Duration;

use disruptor_engine::PublishError;
use disruptor_engine::supervise::Backoff;

use super::{Mark, POLL_INTERVAL, Run};
use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::base::skip::Skip;
use crate::base::sync::lock;
use crate::run::leader::Leading;
use crate::stored::decisions::Decisions;
use crate::stored::entry::Entry;

/// How often the leader writes its hashes to the log, and syncs the positions of the effects.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

/// How many snapshots are taken, at least, in the time for which retention keeps an event.
const SNAPSHOTS_PER_RETENTION_AGE: u32 = 4;

/// How long a retention by size waits before it asks for another snapshot, if the last one has failed.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(2);

impl<D: Declaration> Run<D> {
    /// Does the leader's periodic work. Returns how long to sleep.
    pub(super) fn lead(&mut self, backoff: &mut Backoff) -> Result<Duration, Failure> {
        if self.shared.gate.start_timeouts_and_check_for_loss() {
            // A caller may be waiting for an entry that a disk failure has lost. A marker makes the collector
            // run, and fail that caller.
            self.handle.send_marker();
        }
        if lock(&self.shared.voters).has_news {
            self.record_builds()?;
        }
        self.request_snapshot();
        if self.last_checkpoint.at.elapsed() >= CHECKPOINT_INTERVAL {
            self.make_checkpoint()?;
            // After an error, as on a full disk, the next checkpoint tries again.
            drop(self.erase_expired_reasons());
            // The service works, so a later failure should be retried after the shortest delay.
            backoff.reset();
        }
        let max_backlog = self.shared.config.max_backlog;
        self.deliveries.write_and_limit_backlog(&self.shared.gate, &self.handle.ports, max_backlog);
        let leading = Leading::new(&self.shared, &self.handle, &self.log);
        let max_sleep = self.own_calls.write(&leading, POLL_INTERVAL)?;
        self.sessions.write(&leading, max_sleep)
    }

    /// Logs a request for a snapshot if one is due or was asked for, unless another is in progress.
    fn request_snapshot(&mut self) {
        let shared = &self.shared;
        let ports = &self.handle.ports;
        self.snapshot_request_in_flight.take_if(|receipt| !shared.gate.is_in_flight(receipt));
        ports.wake_at_calls_and_ticks.set(i64::MAX);
        if self.snapshot_request_in_flight.is_some() || ports.is_snapshotting.get() {
            return;
        }
        let calls_and_ticks = ports.calls_and_ticks.get();
        if self.is_snapshot_due(calls_and_ticks) || lock(&shared.commands).wants_snapshot {
            self.log_snapshot_request(calls_and_ticks);
        } else {
            ports.wake_at_calls_and_ticks.set(self.snapshot_due_at_count());
        }
    }

    /// Returns the count of this run's calls and ticks at which a snapshot becomes due.
    fn snapshot_due_at_count(&self) -> i64 {
        self.last_snapshot_request.calls_and_ticks.saturating_add_unsigned(self.shared.config.snapshot_calls)
    }

    /// Whether a snapshot is due, now that this run has seen this many calls and ticks.
    fn is_snapshot_due(&self, calls_and_ticks: i64) -> bool {
        let last_request = self.last_snapshot_request;
        let has_new_work = calls_and_ticks > last_request.calls_and_ticks;
        let is_late = has_new_work && last_request.at.elapsed() >= self.shared.config.snapshot_interval;
        let is_due_for_retention = self.is_snapshot_due_for_age() || self.is_snapshot_due_for_size();
        is_late || calls_and_ticks >= self.snapshot_due_at_count() || is_due_for_retention
    }

    /// Appends a request for a snapshot to the log. `calls_and_ticks` is the current count, from which the
    /// distance to the next snapshot is measured.
    fn log_snapshot_request(&mut self, calls_and_ticks: i64) {
        // Clear the wish first. The entry may be committed at once, and then doesn't serve a later wish.
        let was_wanted = std::mem::take(&mut lock(&self.shared.commands).wants_snapshot);
        match self.shared.gate.append(Entry::Snapshot) {
            Ok(receipt) => self.snapshot_request_in_flight = Some(receipt),
            // The disks may be full, and stay so until a snapshot lets retention remove entries.
            Err(CallError::Publish(PublishError::Unavailable { .. })) => {
                self.handle.ask_feeder(|requests| requests.unlogged_snapshot = true);
            }
            // The next call of `request_snapshot` tries again.
            Err(_) => {
                lock(&self.shared.commands).wants_snapshot |= was_wanted;
                return;
            }
        }
        self.last_snapshot_request = Mark::now(calls_and_ticks);
        self.has_requested_snapshot = true;
    }

    /// Whether the older snapshot needs entries that a retention by size will soon want to remove. That ends
    /// with the second snapshot after those entries.
    fn is_snapshot_due_for_size(&self) -> bool {
        let has_just_failed = || {
            lock(&self.shared.current).status.snapshot_problem.is_some()
                && self.last_snapshot_request.at.elapsed() < SNAPSHOT_RETRY_DELAY
        };
        self.holds.log.get() < self.log.near_size_limit() && !has_just_failed()
    }

    /// Whether retention by age needs a new snapshot, so that it can remove old data.
    ///
    /// The last two snapshots are stored. Both contain old replies, and the older one needs the log that
    /// follows it. So even an idle service must keep replacing its snapshots.
    fn is_snapshot_due_for_age(&self) -> bool {
        let Some(age) = self.retention_age else { return false };
        let interval = (age / SNAPSHOTS_PER_RETENTION_AGE).max(CHECKPOINT_INTERVAL);
        let has_interval_passed = self.last_snapshot_request.at.elapsed() >= interval;
        // Each run starts the interval again, so frequent restarts could keep the interval from ever passing.
        // A run's first snapshot is therefore also due if the stored snapshot is missing or too old.
        let newest = lock(&self.shared.current).status.snapshot;
        let is_first_snapshot_due = newest
            .is_none_or(|newest| newest.time.elapsed().is_ok_and(|age| age >= interval))
            && !self.has_requested_snapshot;
        has_interval_passed || is_first_snapshot_due
    }

    /// Asks the collector to log any new hashes, and syncs the positions of the effects.
    fn make_checkpoint(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        let calls_and_ticks = ports.calls_and_ticks.get();
        let has_new_work = calls_and_ticks > self.last_checkpoint.calls_and_ticks;
        // The collector clears `must_log_all_hashes` once it is done. If the flag is still set, for example
        // because the log had no room, make the collector try again.
        if has_new_work || ports.must_log_all_hashes.get() {
            ports.must_log_all_hashes.set(true);
            // The collector must run even if no further entry arrives.
            self.handle.send_marker();
        }
        self.last_checkpoint = Mark::now(calls_and_ticks);
        // Positions only grow, so their sum changes whenever one of them does.
        let sum = ports.effect_positions().map(|position| position.get()).sum();
        if sum != self.stored_position_sum {
            ports.effect_positions().try_for_each(|position| position.store()).map_err(Failure::storage)?;
            self.stored_position_sum = sum;
        }
        Ok(())
    }

    /// Erases the reasons of the skips whose entries a retention by age has removed. A reason may quote its
    /// input.
    fn erase_expired_reasons(&self) -> Result<(), Failure> {
        let has_reason = |skip: &&Skip| !skip.reason.is_empty();
        let oldest =
            lock(&self.shared.current).status.skips.iter().filter(has_reason).map(|it| it.sequence).min();
        let (Some(oldest), Some(_)) = (oldest, self.log.retention_age()) else { return Ok(()) };
        let first = self.log.first_sequence().map_err(Failure::storage)?;
        if oldest < first {
            let erase = |skips: &mut [Skip]| {
                skips.iter_mut().filter(|skip| skip.sequence < first).for_each(|skip| skip.reason.clear());
            };
            let mut decisions = Decisions::load(&self.log)?;
            erase(&mut decisions.skips);
            decisions.save(&self.log)?;
            self.shared.update(|current| erase(&mut current.status.skips));
        }
        Ok(())
    }
}
