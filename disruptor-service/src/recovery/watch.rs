//! Keeps a run that isn't live in step with the manifest and the skips, and records the manifest when the run
//! goes live.

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use crate::base::failure::{Failure, RunError};
use crate::base::skip::Skip;
use crate::ring::ports::Ports;
use crate::stored::builds::Build;
use crate::stored::decisions::{self, Decisions};
use crate::stored::manifest::{self, Manifest, UNRECORDED};

/// The manifest of a run.
pub(crate) struct Watch {
    /// The manifest under which the stages run.
    pub(crate) planned: Manifest,
    /// The stored manifest from which the plan was made.
    pub(crate) stored: Manifest,
    /// Changes whenever the manifest's note is written or replicated.
    pub(crate) manifest_version: u64,
    /// The end of the log at which a leader has made the plan. `None` if a standby has made it.
    pub(crate) planned_for_log_end: Option<Sequence>,
    /// The skips with which the run has started.
    pub(crate) skips: Vec<Skip>,
    /// The version of the decisions' note that was last checked.
    pub(crate) checked_decisions_version: Option<u64>,
    /// The [`Decisions::accepted_below`] with which the run has started.
    pub(crate) accepted_below: Sequence,
    /// The first entry that the run has read.
    pub(crate) first_entry: Sequence,
}

impl Watch {
    /// Checks whether the stored decisions or the stored manifest have changed. Fails with
    /// [`RunError::Replan`] if the run must restart because of a change. `next` is the first entry that the
    /// run hasn't read.
    pub(crate) fn follow_decisions_and_manifest(
        &mut self,
        log: &Stream,
        ports: &Ports,
        next: Sequence,
    ) -> Result<(), RunError> {
        self.check_decisions(log)?;
        self.adopt_manifest(log, ports, next)
    }

    /// Fails with `Replan` if the stored decisions have changed so that the run can't go on.
    fn check_decisions(&mut self, log: &Stream) -> Result<(), RunError> {
        let version = Some(log.note_version(decisions::NOTE));
        if version == self.checked_decisions_version {
            return Ok(());
        }
        self.checked_decisions_version = version;
        let decisions = Decisions::load(log)?;
        if self.can_go_on_under(&decisions) { Ok(()) } else { Err(RunError::Replan) }
    }

    /// Adopts a newly stored manifest, or fails with `Replan` if the run can't go on under it. `next` is the
    /// first entry that the run hasn't read.
    fn adopt_manifest(&mut self, log: &Stream, ports: &Ports, next: Sequence) -> Result<(), RunError> {
        let version = log.note_version(manifest::NOTE);
        if version == self.manifest_version {
            return Ok(());
        }
        self.manifest_version = version;
        let Some(new_manifest) = Manifest::load(log)? else { return Ok(()) };
        if new_manifest == self.stored {
            return Ok(());
        }
        // A manifest reaches a standby before the entries to which it applies, so there is time to switch.
        // But the switch must change neither the rules for the entries read so far, nor how the stages run.
        let can_switch =
            self.has_same_rules_below(&new_manifest, next) && self.planned.runs_like(&new_manifest);
        if !can_switch {
            return Err(RunError::Replan);
        }
        self.switch_to(new_manifest, ports);
        Ok(())
    }

    /// Whether `other` and the planned manifest apply the same rules to the entries that the run has read,
    /// which are those below `next`.
    fn has_same_rules_below(&self, other: &Manifest, next: Sequence) -> bool {
        let ours = self.planned.strict_from;
        let theirs = other.strict_from;
        let no_read_entry_is_strict = ours >= next && theirs >= next;
        ours == theirs || no_read_entry_is_strict
    }

    fn switch_to(&mut self, stored: Manifest, ports: &Ports) {
        ports.strict_from.set(stored.strict_from);
        self.planned = stored.clone();
        self.stored = stored;
    }

    /// Whether the run can go on under `decisions`, which may differ from those with which it started.
    fn can_go_on_under(&self, decisions: &Decisions) -> bool {
        // The last skip isn't known to be replicated yet, so it may still be undone.
        if decisions.is_tentative {
            return false;
        }
        // The run skips only the calls in `self.skips`. If a skip was added, the run must end before it
        // reaches that call, which might succeed in this build and so be applied.
        let has_same_skips = decisions.has_skips(&self.skips);
        // Decisions can also be taken back: a new leader undoes those that weren't replicated.
        let still_accepts_divergence = decisions.accepted_below >= self.accepted_below;
        has_same_skips && still_accepts_divergence
    }

    /// Whether the run must plan its manifest again before it can go live. It must if a planned change, such
    /// as a new stateful stage, wouldn't take effect exactly at `end`, the end of the log.
    pub(crate) fn needs_new_plan(&self, end: Sequence) -> bool {
        // A standby doesn't know where the log ends, so it plans its changes for the highest sequence. A
        // leader plans them for the log's end, but that end may have moved since.
        self.has_change_after(end) || self.has_changes_for_other_end(end)
    }

    /// Whether the plan has a change that takes effect only after `end`, the end of the log.
    fn has_change_after(&self, end: Sequence) -> bool {
        // A standby doesn't know where the log ends, so it plans changes at `UNRECORDED`, the highest
        // sequence.
        let plan = &self.planned;
        let removes_stage_that_sent_messages = plan.messages_from == UNRECORDED;
        let rebuilds_states = plan.rebuilt_at == UNRECORDED;
        if removes_stage_that_sent_messages || rebuilds_states {
            return true;
        }
        let mut stateful = plan.stages.iter().filter(|stage| !stage.is_effect);
        stateful.any(|stage| stage.first > end || stage.resharded_at > end)
    }

    /// Whether the plan changes the stored manifest, and was made when the log didn't end at `end`.
    fn has_changes_for_other_end(&self, end: Sequence) -> bool {
        let Some(end_when_planned) = self.planned_for_log_end else { return false };
        let has_end_moved = end_when_planned != end;
        has_end_moved && self.planned != self.stored
    }

    /// Returns the sequence after which this run's snapshots must have the same hashes as the leader's. If
    /// the hashes are never compared, the result is `UNRECORDED`, the highest sequence.
    pub(crate) fn snapshots_compared_after(&self) -> Sequence {
        self.planned.snapshots_compared_after(self.first_entry)
    }

    /// Returns `Some(sequence)` if this standby must replace its states with a snapshot that the leader has
    /// taken after `sequence`. `build` is the id of this standby's build.
    pub(crate) fn standby_needs_snapshot_after(&self, build: u32) -> Option<Sequence> {
        let leader_runs_same_build = self.stored.build == build;
        // Even with the same build, the states can differ: a new build may keep extra data in them, and each
        // replica collects that data only from its own upgrade on. Only a run whose `first_entry` is after
        // `build_from` is sure to match the leader.
        let states_may_differ = !self.stored.run_shares_leaders_states(self.first_entry);
        if leader_runs_same_build && states_may_differ { Some(self.stored.build_from) } else { None }
    }

    /// Stores the planned manifest, whose changes then apply from the current end of the log on. `build` is
    /// this new leader's.
    pub(crate) fn store_manifest(
        &mut self,
        log: &Stream,
        ports: &Ports,
        build: &Build,
    ) -> Result<(), Failure> {
        let manifest = self.manifest_to_record(log, ports, build);
        // If the saved manifest can't be loaded, it is overwritten.
        if !matches!(Manifest::load(log), Ok(Some(saved)) if saved == manifest) {
            manifest.save(log)?;
        }
        self.switch_to(manifest, ports);
        Ok(())
    }

    /// Returns the planned manifest as it must be stored for a leader that goes live now.
    fn manifest_to_record(&self, log: &Stream, ports: &Ports, build: &Build) -> Manifest {
        let mut manifest = self.planned.clone().effective_by(log.next_sequence());
        // A manifest without shapes has the last leader's version instead of an id, or else the log has it.
        if i64::from(manifest.build).max(ports.version.get()).max(1) == i64::from(build.version) {
            manifest.build = build.id;
        }
        let build = build.id;
        // Replicas are upgraded at different times, so even the same build can have other states than
        // the last leader.
        if manifest.build != build || !manifest.run_shares_leaders_states(self.first_entry) {
            // The standbys' states may then differ from this leader's too. So tell each standby that runs
            // `build` to replace its states with a snapshot that this leader takes after `build_from`.
            manifest.build = build;
            manifest.build_from = log.next_sequence();
        }
        if manifest != self.stored {
            manifest.generation = self.stored.generation + 1;
        }
        manifest
    }
}
