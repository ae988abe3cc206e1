//! Ends a recovery: waits for the replay, and makes the run a standby, or live.
//!
//! A new leader must have handled every call that the old leader has answered. So its target is the end of
//! its log, and not only what it knows to be committed. Going live then has a fixed order:
//!
//! 1. The stored outputs and snapshots must follow from the log. Otherwise a part of the log is missing, and
//!    new calls would get sequences that have had other results.
//! 2. The manifest is stored and replicated, because the next entries depend on it.
//! 3. The service's own entries may enter the log, so that overdue timers come before the first call.
//! 4. The gate accepts calls.
//!
//! A *run* lasts from a recovery to a failure or a stop, and is *live* once this replica leads and has
//! replayed its log. Its *plan* is the manifest that it runs under, and is kept in its `Watch`.
//! `RunError::Replan` makes the supervisor start another run, with a new plan. A run's *ports* are the data
//! that its stages share with the service's threads. The *gate* admits entries to the log, and isn't one of
//! the ring's gates. The *collector* is the built-in stage that releases replies and outputs. A *marker* is
//! an empty slot of the ring, which makes the stages run.

use std::time::{Duration, Instant, SystemTime};

use disruptor_journal::Sequence;

use super::{POLL_INTERVAL, Run, StoredSnapshot, Target};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::status::Phase;
use crate::base::sync::{lock, nanos};
use crate::recovery::pending_effect;
use crate::recovery::watch::Watch;
use crate::run::couriers::courier;
use crate::run::effects;
use crate::run::leader::Leading;
use crate::snapshot::{NOTES, newest_snapshot};
use crate::stored::entry::Entry;
use crate::stored::source::Source;

impl<D: Declaration> Run<D> {
    /// One turn of a run that isn't live. Once the replay has reached its target, the run goes live if this
    /// replica leads, and otherwise becomes a standby. Returns how long the supervisor may sleep.
    pub(super) fn catch_up(&mut self) -> Result<Duration, RunError> {
        self.retarget_if_elected();
        self.follow_notes()?;
        self.renew_target();
        if self.shared.gate.processed() < self.target.end {
            // This empty slot makes the collector check the new target, even if no further entry arrives.
            self.handle.send_marker();
            return Ok(POLL_INTERVAL);
        }
        self.end_replay();
        if self.target.leads {
            self.go_live()?;
            return Ok(Duration::ZERO);
        }
        self.adopt_snapshot()?;
        // A standby gets here in every turn, and `update` wakes all waiters, so call it only for a change.
        if lock(&self.shared.current).status.phase != Phase::Standby {
            self.shared.update(|current| current.status.phase = Phase::Standby);
        }
        Ok(POLL_INTERVAL)
    }

    /// Moves the replay's target to the end of the log if this replica has just become the leader. Until
    /// then, the target is what was committed when the run started.
    fn retarget_if_elected(&mut self) {
        if !self.target.leads && self.handle.ports.signals.leads.get() {
            self.target = Target { leads: true, end: self.log.next_sequence() };
            self.shared.update(|current| {
                current.status.phase = Phase::Recovering;
                current.status.recovery_to = self.target.end;
            });
        }
    }

    /// Applies what the leader has stored in the log's notes: its list of effects, its manifest, and the
    /// calls that it skips. Fails with `Replan` if the run can't go on with those.
    fn follow_notes(&self) -> Result<(), RunError> {
        let ports = &self.handle.ports;
        let mut watch = lock(&self.handle.watch);
        // Mark the effects that this build has and the leader's doesn't. On a standby, such an effect passes
        // over its calls instead of waiting for the leader.
        effects::compare(&self.log, ports, &watch.planned);
        // Check for new decisions, such as a skip, and adopt the leader's manifest.
        watch.follow(&self.log, ports, self.log.committed())?;
        Ok(())
    }

    /// Limits the target to the end of the log, and tells the collector to wake the supervisor there.
    fn renew_target(&mut self) {
        // If the log's disk has failed since the target was set, the log may now be shorter.
        self.target.end = self.log.next_sequence().min(self.target.end);
        self.handle.ports.wake_at_sequence.set(self.target.end);
    }

    /// Cancels the wake-up at the target. Also reports the end of the recovery to the `Isolation`, if there
    /// is one, with which a server finds out what has crashed its process.
    fn end_replay(&self) {
        let ports = &self.handle.ports;
        ports.wake_at_sequence.set(Sequence::MAX);
        ports.signals.with_isolation(|it| it.end_recovery());
    }

    /// Ends a standby's run with [`RunError::Replan`] once the leader of a new build has stored a snapshot,
    /// so that the next run starts from the leader's states.
    fn adopt_snapshot(&mut self) -> Result<(), RunError> {
        let Some(new_build_from) = self.adopts_snapshot_after() else { return Ok(()) };
        // With `ignores_snapshots`, the next run wouldn't load the snapshot anyway.
        if self.shared.config.ignores_snapshots {
            return Ok(());
        }
        let snapshot_end = self.newest_snapshot_end()?;
        let mut current = lock(&self.shared.current);
        // Only a snapshot that the new build has written will do.
        if snapshot_end <= new_build_from {
            return Ok(());
        }
        // This run must first produce the outputs up to the snapshot.
        if self.shared.gate.processed() < snapshot_end {
            return Ok(());
        }
        // Try each snapshot only once. If an earlier run has already ended for this one, it couldn't be
        // used, so wait for a newer one.
        if current.adopted_snapshot == snapshot_end {
            return Ok(());
        }
        current.adopted_snapshot = snapshot_end;
        Err(RunError::Replan)
    }

    /// Returns a sequence if the replicas may have different states since an upgrade to this build. Standbys
    /// must then take their states from a snapshot that the leader writes after that sequence.
    fn adopts_snapshot_after(&self) -> Option<Sequence> {
        lock(&self.handle.watch).adopts_snapshot_after(self.shared.config.version)
    }

    /// Returns the sequence at which the newest stored snapshot ends. It reads the snapshots again only if
    /// their notes have changed.
    fn newest_snapshot_end(&mut self) -> Result<Sequence, Failure> {
        let note_versions = NOTES.map(|name| self.log.note_version(name));
        let end = match self.stored_snapshot {
            Some(known) if known.note_versions == note_versions => known.end,
            _ => newest_snapshot(&self.log)?,
        };
        self.stored_snapshot = Some(StoredSnapshot { note_versions, end });
        Ok(end)
    }

    /// Makes the run live. The module's documentation gives the reasons for the order of the steps.
    fn go_live(&mut self) -> Result<(), RunError> {
        let end = self.log.next_sequence();
        self.check_history(end)?;
        self.record_manifest(end)?;
        self.allow_own_entries(end);
        self.save_new_states();
        // This empty slot moves the effects past the entries that aren't calls.
        self.handle.send_marker();
        self.write_first_entries()?;
        self.start_sessions_and_channels()?;
        self.shared.gate.accept_calls(true);
        self.shared.update(|current| current.status.phase = Phase::Live);
        Ok(())
    }

    /// Lets the service write its own entries to the log, which ends at `end`, and marks the run as live.
    fn allow_own_entries(&self, end: Sequence) {
        let ports = &self.handle.ports;
        // The gate needs the due time of the first scheduled call. A stage in another process might have
        // scheduled that call, so first receive what such stages have reported.
        ports.receive();
        self.shared.gate.connect(&self.log, ports.due().call);
        let was_live = ports.is_live.set(true);
        assert!(!was_live, "a run goes live once");
        // `live_from` says that no other replica has answered a call from that sequence on. A value from an
        // earlier run of the same leadership is still true, so keep it. `supervise` clears any older value.
        lock(&self.shared.current).live_from.get_or_insert(end);
    }

    /// Begins the leader's work for the sessions, and starts to deliver the messages of the channels.
    fn start_sessions_and_channels(&mut self) -> Result<(), Failure> {
        let ports = &self.handle.ports;
        // Each open session gets a whole grace period to reconnect.
        lock(&ports.sessions).lead(nanos(SystemTime::now()), self.shared.config.grace_nanos());
        // No receiver has confirmed a delivery yet, so this logs nothing. But if a channel is full, it makes
        // the gate refuse clients' calls, so it must precede the first call.
        self.deliveries.write(&self.shared.gate, ports, self.shared.config.max_backlog);
        courier::start(&self.shared, ports).map_err(Failure::no_thread)?;
        Ok(())
    }

    /// Fails if the stored outputs or snapshots reach beyond `end`, the end of the log, or if the replay has
    /// produced outputs that differ from the stored ones.
    fn check_history(&self, end: Sequence) -> Result<(), Failure> {
        let handled_below = self.preconditions.handled_below;
        if end < handled_below {
            let reason =
                format!("the log ends here, but the outputs or a snapshot reach sequence {handled_below}");
            return Err(Failure::new(FailureKind::LogBehind, reason).at(end));
        }
        // This is `Sequence::MAX` unless the replay has found an entry whose outputs differ.
        let first_mismatch = &self.handle.ports.mismatch;
        if first_mismatch.get() < end {
            let reason = "the outputs differ from those in the output stream";
            return Err(Failure::new(FailureKind::Diverged, reason).at(first_mismatch.get()));
        }
        Ok(())
    }

    /// Stores the manifest and the list of effects, and waits until the standbys have both, so that no call
    /// depends on a note that a failover could lose. Fails if the run's plan doesn't fit the log.
    fn record_manifest(&self, end: Sequence) -> Result<(), RunError> {
        let mut watch = lock(&self.handle.watch);
        self.check_plan(&watch, end)?;
        let has_changed = self.store_plan(&mut watch)?;
        drop(watch);
        // `has_unreplicated_notes` is set if an earlier wait for the standbys was cut short, or if an
        // operator has forced a skip since then.
        let must_wait = has_changed || lock(&self.shared.current).has_unreplicated_notes;
        if must_wait && !self.shared.wait_for_standbys(&self.log) {
            // The wait fails only if the service is stopping. `Replan` then starts no other run.
            return Err(RunError::Replan);
        }
        Ok(())
    }

    /// Fails unless the run may go live with its planned manifest, and a log that ends at `end`.
    fn check_plan(&self, watch: &Watch, end: Sequence) -> Result<(), RunError> {
        // A change, such as a new stateful stage, must take effect at `end`. The plan can have another
        // sequence for it if this replica planned as a standby, or if the log's end has moved since.
        if watch.is_premature(end) {
            return Err(RunError::Replan);
        }
        let was_planned_as_standby = watch.planned_at.is_none();
        if was_planned_as_standby {
            // Fail if the plan removes an effect that still has calls to handle, unless the option
            // `removed_stage` names it. A standby can't check that when it plans, because its positions lag.
            pending_effect(&watch.stored, &watch.planned, &self.log.pending_effects()?, &self.shared.config)?;
        }
        Ok(())
    }

    /// Stores the planned manifest and its list of effects. Returns true if either has changed.
    fn store_plan(&self, watch: &mut Watch) -> Result<bool, Failure> {
        let old_generation = watch.stored.generation;
        watch.record(&self.log, &self.handle.ports, self.shared.config.version)?;
        // `announce` stores the list of effects for the standbys, and removes the positions of all other
        // effects.
        let has_other_effects = effects::announce(&self.log, &watch.planned)?;
        Ok(has_other_effects || watch.stored.generation != old_generation)
    }

    /// Writes or requests a snapshot, if the states with which the run goes live need one.
    fn save_new_states(&mut self) {
        let standbys_must_adopt = self.adopts_snapshot_after().is_some();
        if self.preconditions.has_resharded {
            // This run has divided a shard's states among other workers, with this build's `reshard`. A later
            // build couldn't repeat that, so write the states now, and wait for the write.
            self.write_snapshot(Instant::now().checked_add(self.shared.config.timeout));
        } else if self.preconditions.needs_snapshot {
            // No stored snapshot has these states. The flag makes the leader request one in a later turn.
            lock(&self.shared.commands).snapshot = true;
        }
        if standbys_must_adopt {
            // After this upgrade, the standbys wait for a snapshot from which to take the leader's states.
            lock(&self.shared.commands).snapshot = true;
        }
    }

    /// Writes the entries that must come before the first call.
    fn write_first_entries(&mut self) -> Result<(), Failure> {
        let gate = &self.shared.gate;
        let version = self.shared.config.version;
        // A new log starts at the build's version, because it has no old entries to stay compatible with. If
        // this entry is lost, the operator can call `upgrade` to write it again.
        if version > 1 && self.log.next_sequence() == 0 {
            drop(gate.append(Entry::Version(version), SystemTime::now()));
        }
        let has_channels = !D::TARGETS.is_empty();
        let has_overdue_call = || self.handle.ports.due().call <= nanos(SystemTime::now());
        if has_channels && has_overdue_call() {
            // The tick moves the log's time to the present. Without it, the messages that the overdue call
            // sends would carry the call's old due time. That matters after a restore from a backup: a halted
            // channel then resumes by skipping messages that are no newer than the receiver's last one.
            drop(gate.append(Entry::Tick, SystemTime::now()));
        }
        // Overdue timers of all workers fire before the first call.
        self.own_calls.write(&Leading::new(&self.shared, &self.handle, &self.log), POLL_INTERVAL)?;
        Ok(())
    }
}
