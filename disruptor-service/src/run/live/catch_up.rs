//! Ends a recovery: waits for the replay, and makes the run a standby, or live.
//!
//! A new leader must have handled every call that the old leader has answered. So its goal is the end of
//! its log, and not only what it knows to be committed. Going live then has a fixed order:
//!
//! 1. The stored outputs and snapshots must follow from the log. Otherwise a part of the log is missing, and
//!    new calls would get sequences that have had other results.
//! 2. The manifest is stored and replicated, because the next entries depend on it.
//! 3. The service's own entries may enter the log, so that overdue timers come before the first call.
//! 4. The gate accepts calls.

use std::time::{Duration, Instant, SystemTime};

use disruptor_journal::Sequence;

use super::{CatchUpGoal, POLL_INTERVAL, Run, StoredSnapshot};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::status::Phase;
use crate::base::sync::{lock, nanos};
use crate::recovery::check_dropped_effects;
use crate::recovery::watch::Watch;
use crate::run::couriers::courier;
use crate::run::effects;
use crate::run::leader::Leading;
use crate::snapshot::{NOTES, read_newest_snapshot_end};
use crate::stored::entry::Entry;
use crate::stored::source::Source;

impl<D: Declaration> Run<D> {
    /// Checks on the replay of a run that isn't live, and returns how long the supervisor may sleep before it
    /// calls this again. Once the replay has reached `goal.end`, the run goes live if this replica leads,
    /// and otherwise becomes a standby.
    pub(super) fn catch_up(&mut self) -> Result<Duration, RunError> {
        // A standby's `goal.end` covers only what was committed when the run started, so a new leader
        // extends it.
        if !self.goal.leads && self.handle.ports.signals.leads.get() {
            self.goal = CatchUpGoal { leads: true, end: self.log.next_sequence() };
            self.shared.update(|current| {
                current.status.phase = Phase::Recovering;
                current.status.recovery_to = self.goal.end;
            });
        }
        self.apply_leaders_notes()?;
        self.follow_builds()?;
        // A disk failure may have shortened the log since `goal.end` was set.
        self.goal.end = self.log.next_sequence().min(self.goal.end);
        self.handle.ports.wake_at_sequence.set(self.goal.end);
        if self.shared.gate.processed() < self.goal.end {
            // The collector, which sends the wake-up at `goal.end`, may be idle. A marker makes it run.
            self.handle.send_marker();
            return Ok(POLL_INTERVAL);
        }
        let ports = &self.handle.ports;
        ports.cancel_wake_at_sequence();
        ports.signals.with_isolation(|it| it.end_recovery());
        if self.goal.leads {
            self.go_live()?;
            return Ok(Duration::ZERO);
        }
        self.replan_to_adopt_snapshot()?;
        // A standby gets here in every call, and `update` wakes all waiters, so update only on a change.
        let is_standby = lock(&self.shared.current).status.phase == Phase::Standby;
        // While it recovers, the cluster prefers other leaders.
        if !is_standby && self.first_unverified_call()?.is_none() {
            self.shared.update(|current| current.status.phase = Phase::Standby);
        }
        Ok(POLL_INTERVAL)
    }

    /// Applies what the leader has stored in the log's notes: its list of effects, its manifest, and its
    /// decisions to skip calls. Fails with `Replan` if a change in those notes requires a new run.
    fn apply_leaders_notes(&self) -> Result<(), RunError> {
        let ports = &self.handle.ports;
        let mut watch = lock(&self.handle.watch);
        effects::mark_unknown_to_leader(&self.log, ports, &watch.planned);
        watch.follow_decisions_and_manifest(&self.log, ports, self.log.committed())?;
        Ok(())
    }

    /// After an upgrade, makes a standby adopt the leader's states. Once the leader has stored a suitable
    /// snapshot, this ends the run with [`RunError::Replan`], and the next run loads that snapshot.
    fn replan_to_adopt_snapshot(&mut self) -> Result<(), RunError> {
        let Some(new_build_from) = self.standby_needs_snapshot_after() else { return Ok(()) };
        // With `ignores_snapshots`, the next run wouldn't load the snapshot anyway.
        if self.shared.config.ignores_snapshots {
            return Ok(());
        }
        // The snapshots are stored in these notes, so the cached result is valid until a note changes.
        let note_versions = NOTES.map(|name| self.log.note_version(name));
        let snapshot_end = match self.cached_snapshot {
            Some(cached) if cached.note_versions == note_versions => cached.end,
            _ => read_newest_snapshot_end(&self.log)?,
        };
        self.cached_snapshot = Some(StoredSnapshot { note_versions, end: snapshot_end });

        let mut current = lock(&self.shared.current);
        // Only a snapshot that the new build has written will do.
        if snapshot_end <= new_build_from {
            return Ok(());
        }
        // Don't end this run until it has produced the outputs up to the snapshot.
        if self.shared.gate.processed() < snapshot_end {
            return Ok(());
        }
        // If an earlier run has already ended for this snapshot, the snapshot must be unusable. So wait for a
        // newer one.
        if current.last_adopted_snapshot_end == snapshot_end {
            return Ok(());
        }
        current.last_adopted_snapshot_end = snapshot_end;
        Err(RunError::Replan)
    }

    /// Returns `Some(sequence)` if an upgrade may have left the replicas with different states. The leader
    /// must then take a snapshot after `sequence`, and the standbys must load that snapshot.
    fn standby_needs_snapshot_after(&self) -> Option<Sequence> {
        lock(&self.handle.watch).standby_needs_snapshot_after(self.shared.build.id)
    }

    /// Makes the run live. The module's documentation gives the reasons for the order of the steps.
    fn go_live(&mut self) -> Result<(), RunError> {
        let end = self.log.next_sequence();
        self.check_history(end)?;
        self.record_manifest(end)?;
        self.allow_own_entries();
        self.save_new_states();
        // The log may end with entries that aren't calls. A marker makes the effects run, so that their
        // positions move past those entries.
        self.handle.send_marker();
        self.write_first_entries()?;
        self.start_sessions_and_channels()?;
        self.shared.gate.start_accepting_calls();
        self.shared.update(|current| current.status.phase = Phase::Live);
        Ok(())
    }

    /// Lets the service write its own entries to the log, and marks the run as live.
    fn allow_own_entries(&self) {
        let ports = &self.handle.ports;
        // `connect` needs the due time of the first scheduled call. A stage in another process may have
        // scheduled that call, so first receive what those stages have sent.
        ports.receive_from_stage_processes();
        if !std::mem::replace(&mut lock(&self.shared.current).has_led, true) {
            // Otherwise the clock has kept running, and may be ignoring a jump.
            self.log.steady_clock().restart(ports.time.get().cast_unsigned());
        }
        self.shared.gate.connect(&self.log, ports.due().call);
        let was_live = ports.is_live.set(true);
        assert!(!was_live, "a run goes live once");
    }

    fn start_sessions_and_channels(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        lock(&ports.sessions).lead(nanos(SystemTime::now()), self.shared.config.grace_nanos());
        // If a channel is full, even the first call must be refused. So apply `max_backlog` here. Despite its
        // name, the method has nothing to write yet.
        self.deliveries.write_and_limit_backlog(&self.shared.gate, ports, self.shared.config.max_backlog);
        courier::start(&self.shared, ports).map_err(Failure::no_thread)?;
        Ok(())
    }

    /// Fails if the stored outputs or snapshots reach beyond `end`, the end of the log, or if the replay has
    /// produced results that differ from earlier ones, or may.
    fn check_history(&self, end: Sequence) -> Result<(), Failure> {
        let handled_below = self.preconditions.handled_below;
        if end < handled_below {
            let reason =
                format!("the log ends here, but the outputs or a snapshot reach sequence {handled_below}");
            return Err(Failure::new(FailureKind::LogBehind, reason).at(end));
        }
        // This is `Sequence::MAX` unless the replay has found an entry whose outputs differ.
        let first_mismatch = &self.handle.ports.first_mismatch;
        if first_mismatch.get() < end {
            let reason = "the outputs differ from those in the output stream";
            return Err(Failure::new(FailureKind::Diverged, reason).at(first_mismatch.get()));
        }
        self.first_unverified_call()?.map_or(Ok(()), |call| Err(Failure::unverified(call)))
    }

    /// Stores the manifest, the list of effects and the builds as notes of the log, and waits until the
    /// standbys have them. Otherwise a call could depend on a note that a failover loses. `end` is the end of
    /// the log.
    fn record_manifest(&mut self, end: Sequence) -> Result<(), RunError> {
        let mut watch = lock(&self.handle.watch);
        self.check_plan(&watch, end)?;
        let has_changed = self.store_plan(&mut watch)?;
        drop(watch);
        let has_changed = self.record_builds()? || has_changed;
        // Even without a change, the standbys may lack a note. A stop may have interrupted an earlier wait,
        // or an operator may have forced the service to skip a call, which is stored in a note too.
        let must_wait = has_changed || lock(&self.shared.current).has_unreplicated_notes;
        if !must_wait {
            return Ok(());
        }
        if !self.shared.wait_for_note_replication(&self.log) {
            // The service is stopping. `Replan` ends this run, and the supervisor then starts no new one.
            return Err(RunError::Replan);
        }
        Ok(())
    }

    /// Fails unless the run may go live with the manifest `watch.planned`. The log ends at `end`.
    fn check_plan(&self, watch: &Watch, end: Sequence) -> Result<(), RunError> {
        // A newly planned change, such as a new stateful stage, must take effect at the sequence `end`. The
        // manifest can name another sequence if it was planned on a standby, or if the log's end has moved
        // since the planning.
        if watch.needs_new_plan(end) {
            return Err(RunError::Replan);
        }
        let was_planned_as_standby = watch.planned_for_log_end.is_none();
        if was_planned_as_standby {
            // Fail if the manifest accidentally drops an effect that still has calls to handle. A standby's
            // planning skips this check, because its copies of the effects' positions lag behind.
            let pending = self.log.pending_effects()?;
            check_dropped_effects(&watch.stored, &watch.planned, &pending, &self.shared.config)?;
        }
        Ok(())
    }

    /// Stores the planned manifest and its list of effects. Returns true if either has changed.
    fn store_plan(&self, watch: &mut Watch) -> Result<bool, Failure> {
        let old_generation = watch.stored.generation;
        watch.store_manifest(&self.log, &self.handle.ports, &self.shared.build)?;
        let has_manifest_changed = watch.stored.generation != old_generation;
        effects::remove_unused_positions(&self.log, &watch.planned)?;
        let has_list_changed = effects::save_list(&self.log, &watch.planned)?;
        Ok(has_list_changed || has_manifest_changed)
    }

    /// Writes or requests a snapshot of the stages' states, if the run needs one as it goes live.
    fn save_new_states(&mut self) {
        let standbys_need_snapshot = self.standby_needs_snapshot_after().is_some();
        if self.preconditions.has_resharded {
            // This build's `reshard` function has divided the states among new workers. A later build
            // couldn't repeat that division, so write the snapshot now, and wait for the write.
            self.write_unlogged_snapshot(Instant::now().checked_add(self.shared.config.timeout));
        } else if self.preconditions.needs_snapshot {
            // No stored snapshot has these states. The flag makes the leader take a snapshot later.
            lock(&self.shared.commands).wants_snapshot = true;
        }
        if standbys_need_snapshot {
            // The build was upgraded, so the standbys' states may differ from the leader's. The standbys wait
            // for a snapshot, from which they take the leader's states.
            lock(&self.shared.commands).wants_snapshot = true;
        }
    }

    /// Writes the entries that must come before the first call.
    fn write_first_entries(&mut self) -> Result<(), Failure> {
        let gate = &self.shared.gate;
        let version = self.shared.config.version;
        // An empty log starts at the build's version, because it has no old entries to stay compatible with.
        // If the `Version` entry is lost, the operator can call `upgrade` to write it again.
        if version > 1 && self.log.next_sequence() == 0 {
            drop(gate.append(Entry::Version(version)));
        }
        let has_channels = !D::TARGETS.is_empty();
        let has_overdue_call = || self.handle.ports.due().call <= self.log.steady_clock().now();
        if has_channels && has_overdue_call() {
            // The overdue call may send messages, which carry the log's time. The tick moves that time to the
            // present; otherwise it would be the call's old due time. Messages with an old time can be lost:
            // when a channel resumes after a restore from a backup, it delivers only the messages that are
            // newer than the receiver's last one.
            drop(gate.append(Entry::Tick));
        }
        // Write the entries for the overdue timers of all workers, so that they fire before the first call.
        self.own_calls.write(&Leading::new(&self.shared, &self.handle, &self.log), POLL_INTERVAL)?;
        Ok(())
    }
}
