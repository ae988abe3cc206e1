//! The live leader's periodic work: snapshots, checkpoints, and its own entries.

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
        if self.shared.gate.tend_callers() {
            // The marker makes the collector fail the lost calls, even if no further entry arrives.
            self.handle.send_marker();
        }
        self.request_snapshot();
        if self.checkpoint.at.elapsed() >= CHECKPOINT_INTERVAL {
            self.make_checkpoint()?;
            backoff.reset();
        }
        self.deliveries.write(&self.shared.gate, &self.handle.ports, self.shared.config.max_backlog);
        let leading = Leading::new(&self.shared, &self.handle, &self.log);
        let sleep = self.own_calls.write(&leading, POLL_INTERVAL)?;
        self.sessions.write(&leading, sleep)
    }

    /// Logs a request for a snapshot if one is due or was asked for, unless another is in progress. If none
    /// is due, it makes the collector wake the supervisor after enough calls.
    fn request_snapshot(&mut self) {
        let shared = &self.shared;
        let ports = &self.handle.ports;
        self.snapshot_request.take_if(|receipt| !shared.gate.is_in_flight(receipt));
        ports.wake_at_work.set(i64::MAX);
        if self.snapshot_request.is_some() || ports.is_snapshotting.get() {
            return;
        }
        let work = ports.work.get();
        let last_request = self.snapshot;
        let due_at_work = last_request.work.saturating_add_unsigned(shared.config.snapshot_calls);
        let has_new_work = work > last_request.work;
        let is_late = has_new_work && last_request.at.elapsed() >= shared.config.snapshot_interval;
        let is_due = work >= due_at_work || is_late || self.holds_back_retention();
        let is_wanted = is_due || lock(&shared.commands).snapshot;
        if !is_wanted {
            ports.wake_at_work.set(due_at_work);
            return;
        }
        // If the log refuses the entry, the next turn tries again.
        let Ok(receipt) = shared.gate.append(Entry::Snapshot, SystemTime::now()) else { return };
        lock(&shared.commands).snapshot = false;
        self.snapshot_request = Some(receipt);
        self.snapshot = Mark::now(work);
        self.has_requested_snapshot = true;
    }

    /// Returns true if a new snapshot is due so that retention by age can remove old data. One is needed even
    /// without new calls, because the older stored snapshot keeps retention from removing the log after it,
    /// and both stored snapshots contain replies.
    fn holds_back_retention(&self) -> bool {
        let Some(age) = self.retention_age else { return false };
        let interval = (age / SNAPSHOTS_PER_RETENTION_AGE).max(CHECKPOINT_INTERVAL);
        let since_request = self.snapshot.at.elapsed();
        // `since_request` starts at zero in each run, so a service that often restarts would never reach the
        // interval. Until the run's first request, the stored snapshot's age therefore counts too.
        let snapshot = lock(&self.shared.current).status.snapshot;
        let is_old = snapshot.is_none_or(|it| it.time.elapsed().is_ok_and(|elapsed| elapsed >= interval));
        since_request >= interval || (is_old && !self.has_requested_snapshot)
    }

    /// Asks the collector to log the hashes of any new calls, and syncs the positions of the effects.
    fn make_checkpoint(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        let work = ports.work.get();
        if work > self.checkpoint.work || ports.wants_hashes.get() {
            ports.wants_hashes.set(true);
            self.handle.send_marker();
        }
        self.checkpoint = Mark::now(work);
        self.store_positions()
    }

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
