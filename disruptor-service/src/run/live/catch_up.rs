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

use std::time::{Duration, Instant, SystemTime};

use disruptor_journal::Sequence;

use super::{POLL_INTERVAL, Run, StoredSnapshot, Target};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind, RunError};
use crate::base::status::Phase;
use crate::base::sync::{lock, nanos};
use crate::recovery::pending_effect;
use crate::run::couriers::courier;
use crate::run::effects;
use crate::run::leader::Leading;
use crate::snapshot::{NOTES, newest_snapshot};
use crate::stored::entry::Entry;
use crate::stored::source::Source;

impl<D: Declaration> Run<D> {
    /// One turn of a run that isn't live. Once the replay has reached its target, the run goes live if this
    /// replica leads, and otherwise becomes a standby. The target is what was committed when the run started,
    /// or the end of the log when this replica became the leader. Returns how long the supervisor may sleep.
    pub(super) fn catch_up(&mut self) -> Result<Duration, RunError> {
        let ports = &self.handle.ports;
        if !self.target.leads && ports.signals.leads.get() {
            self.target = Target { leads: true, end: self.log.next_sequence() };
            self.shared.update(|current| {
                current.status.phase = Phase::Recovering;
                current.status.recovery_to = self.target.end;
            });
        }
        let mut watch = lock(&self.handle.watch);
        effects::compare(&self.log, ports, &watch.planned);
        watch.follow(&self.log, ports, self.log.committed())?;
        drop(watch);
        // If the log's disk has failed since the target was set, the log may now be shorter.
        self.target.end = self.log.next_sequence().min(self.target.end);
        ports.wake_at_sequence.set(self.target.end);
        if self.shared.gate.processed() < self.target.end {
            // The marker makes the collector check the new target, even if no further entry arrives.
            self.handle.send_marker();
            return Ok(POLL_INTERVAL);
        }
        ports.wake_at_sequence.set(Sequence::MAX);
        ports.signals.with_isolation(|it| it.end_recovery());
        if self.target.leads {
            self.go_live()?;
            return Ok(Duration::ZERO);
        }
        self.adopt_snapshot()?;
        if lock(&self.shared.current).status.phase != Phase::Standby {
            self.shared.update(|current| current.status.phase = Phase::Standby);
        }
        Ok(POLL_INTERVAL)
    }

    /// Ends a standby's run with [`RunError::Replan`] once the leader of a new build has stored a snapshot,
    /// so that the next run starts from the leader's states.
    fn adopt_snapshot(&mut self) -> Result<(), RunError> {
        let config = &self.shared.config;
        let build_from = lock(&self.handle.watch).adopts_snapshot_after(config.version);
        let Some(build_from) = build_from else { return Ok(()) };
        if config.ignores_snapshots {
            return Ok(());
        }
        let end = self.newest_snapshot_end()?;
        let last_adopted = &mut lock(&self.shared.current).adopted_snapshot;
        // Adopt only a snapshot that the new build has written, and only once this run has produced the
        // outputs up to it.
        let may_adopt = end > build_from && end <= self.shared.gate.processed();
        // Try each snapshot once: if the next run can't use it, that run waits for another.
        if !may_adopt || end == *last_adopted {
            return Ok(());
        }
        *last_adopted = end;
        Err(RunError::Replan)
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

    /// Makes the run live, in the order that this module's documentation lists.
    fn go_live(&mut self) -> Result<(), RunError> {
        let end = self.log.next_sequence();
        self.check_history(end)?;
        self.record_manifest(end)?;
        let ports = &self.handle.ports;
        ports.receive();
        self.shared.gate.connect(&self.log, ports.due().call);
        let was_live = ports.is_live.set(true);
        assert!(!was_live, "a run goes live once");
        lock(&self.shared.current).live_from.get_or_insert(end);
        self.save_new_states();
        // The marker moves the effects past the entries that aren't calls.
        self.handle.send_marker();
        self.write_first_entries()?;
        let ports = &self.handle.ports;
        lock(&ports.sessions).lead(nanos(SystemTime::now()), self.shared.config.grace_nanos());
        self.deliveries.write(&self.shared.gate, ports, self.shared.config.max_backlog);
        courier::start(&self.shared, ports).map_err(Failure::no_thread)?;
        self.shared.gate.accept_calls(true);
        self.shared.update(|current| current.status.phase = Phase::Live);
        Ok(())
    }

    /// Fails unless the log, which ends at `end`, accounts for the stored outputs and snapshots.
    fn check_history(&self, end: Sequence) -> Result<(), Failure> {
        let handled_below = self.preconditions.handled_below;
        if end < handled_below {
            let reason =
                format!("the log ends here, but the outputs or a snapshot reach sequence {handled_below}");
            return Err(Failure::new(FailureKind::LogBehind, reason).at(end));
        }
        let mismatch = &self.handle.ports.mismatch;
        if mismatch.get() < end {
            let reason = "the outputs differ from those in the output stream";
            return Err(Failure::new(FailureKind::Diverged, reason).at(mismatch.get()));
        }
        Ok(())
    }

    /// Stores the manifest and the list of effects, and waits until the standbys have both, so that no call
    /// depends on a note that a failover could lose. Ends the run with `RunError::Replan` if its plan doesn't
    /// fit a log that ends at `end`.
    fn record_manifest(&self, end: Sequence) -> Result<(), RunError> {
        let mut watch = lock(&self.handle.watch);
        if watch.is_premature(end) {
            return Err(RunError::Replan);
        }
        // Only a leader can tell whether a removed effect still has calls, so a plan that was made as a
        // standby gets that check now.
        if watch.planned_at.is_none() {
            pending_effect(&watch.stored, &watch.planned, &self.log.pending_effects()?, &self.shared.config)?;
        }
        let generation = watch.stored.generation;
        watch.record(&self.log, &self.handle.ports, self.shared.config.version)?;
        let has_other_effects = effects::announce(&self.log, &watch.planned)?;
        let has_changed = has_other_effects || watch.stored.generation != generation;
        drop(watch);
        let must_wait = has_changed || lock(&self.shared.current).has_unreplicated_notes;
        if must_wait && !self.shared.wait_for_standbys(&self.log) {
            // The service is stopping, so this run ends, and no other follows.
            return Err(RunError::Replan);
        }
        Ok(())
    }

    /// Requests a snapshot if no stored snapshot has the run's states, or if the standbys must adopt the
    /// states of this new build. After a reshard, it writes a snapshot at once and waits for it, because only
    /// this build can compute those states again.
    fn save_new_states(&mut self) {
        let standbys_must_adopt =
            lock(&self.handle.watch).adopts_snapshot_after(self.shared.config.version).is_some();
        if self.preconditions.has_resharded {
            self.write_snapshot(Instant::now().checked_add(self.shared.config.timeout));
        } else if self.preconditions.needs_snapshot {
            lock(&self.shared.commands).snapshot = true;
        }
        if standbys_must_adopt {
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
        // If this service was restored from a backup, a halted channel tells its new messages from the old
        // ones by their times. Messages of overdue scheduled calls would get the old due times, so a tick
        // first moves the log's time to the present.
        if !D::TARGETS.is_empty() && self.handle.ports.due().call <= nanos(SystemTime::now()) {
            drop(gate.append(Entry::Tick, SystemTime::now()));
        }
        // Overdue timers of all workers fire before the first call.
        self.own_calls.write(&Leading::new(&self.shared, &self.handle, &self.log), POLL_INTERVAL)?;
        Ok(())
    }
}
