//! Keeps a run that isn't live in step with the manifest and the skips, and records the manifest when the run
//! goes live.
//!
//! A *run* lasts from a recovery to a failure or a stop, and is *live* once this replica leads and has
//! replayed its log. Its *plan* is the manifest that it has derived from the stored one and from this build's
//! stages. `RunError::Replan` ends the run, and starts another one with a new plan. A run's *ports* are the
//! data that its stages share with the service's threads.
//!
//! The *decisions* are an operator's, and are stored in a note of the log: the *skips* of calls that have
//! failed, and the sequence below which a divergence is accepted.

use disruptor_engine::Stream;
use disruptor_journal::Sequence;

use crate::base::failure::{Failure, RunError};
use crate::base::skip::Skip;
use crate::ring::ports::Ports;
use crate::stored::decisions::{self, Decisions};
use crate::stored::manifest::{self, Manifest, UNRECORDED};

/// The manifest of a run.
pub(crate) struct Watch {
    /// The manifest under which the stages run.
    pub(crate) planned: Manifest,
    /// The stored manifest from which the plan was made.
    pub(crate) stored: Manifest,
    /// Changes whenever the manifest's note is written or replicated.
    pub(crate) note_version: u64,
    /// The end of the log at which a leader has made the plan. `None` if a standby has made it.
    pub(crate) planned_at: Option<Sequence>,
    /// The skips with which the run has started.
    pub(crate) skips: Vec<Skip>,
    /// The version of the decisions' note that was last checked.
    pub(crate) skips_version: Option<u64>,
    /// The [`Decisions::accepted_below`] with which the run has started.
    pub(crate) accepted_below: Sequence,
    /// The first entry that the run has read.
    pub(crate) first: Sequence,
}

impl Watch {
    /// Takes in what the leader has recorded since the run began, or fails with [`RunError::Replan`] if that
    /// needs another run. `next` is the first entry that the run hasn't read.
    pub(crate) fn follow(&mut self, log: &Stream, ports: &Ports, next: Sequence) -> Result<(), RunError> {
        self.check_decisions(log)?;
        self.adopt_manifest(log, ports, next)
    }

    /// Fails with `Replan` if the stored decisions have changed so that the run can't go on.
    fn check_decisions(&mut self, log: &Stream) -> Result<(), RunError> {
        // `skips_version` is the version of the whole note, so it changes with any decision.
        let version = Some(log.note_version(decisions::NOTE));
        if version == self.skips_version {
            return Ok(());
        }
        self.skips_version = version;
        let decisions = Decisions::load(log)?;
        if self.can_go_on_under(&decisions) { Ok(()) } else { Err(RunError::Replan) }
    }

    /// Adopts a newly stored manifest, or fails with `Replan` if the run can't go on under it. `next` is the
    /// first entry that the run hasn't read. A manifest reaches a standby before the entries to which it
    /// applies, so the standby can switch in time.
    fn adopt_manifest(&mut self, log: &Stream, ports: &Ports, next: Sequence) -> Result<(), RunError> {
        let version = log.note_version(manifest::NOTE);
        if version == self.note_version {
            return Ok(());
        }
        self.note_version = version;
        let Some(new_manifest) = Manifest::load(log)? else { return Ok(()) };
        if new_manifest == self.stored {
            return Ok(());
        }
        // The run can go on only if the new manifest keeps the rules for the entries that were read so far,
        // and if the stages would run the same under it.
        if !self.has_same_rules_below(&new_manifest, next) || !self.planned.runs_like(&new_manifest) {
            return Err(RunError::Replan);
        }
        self.switch_to(new_manifest, ports);
        Ok(())
    }

    /// Whether `other` has the same rules as the plan for the entries below `next`, which the run has read.
    fn has_same_rules_below(&self, other: &Manifest, next: Sequence) -> bool {
        // From `strict_from` on, stricter rules apply to timers and outputs. The two manifests may disagree
        // on that sequence as long as the run has reached neither.
        let ours = self.planned.strict_from;
        let theirs = other.strict_from;
        let no_read_entry_is_strict = ours >= next && theirs >= next;
        ours == theirs || no_read_entry_is_strict
    }

    /// Lets the run go on under a manifest that is stored in the log.
    fn switch_to(&mut self, stored: Manifest, ports: &Ports) {
        ports.strict_from.set(stored.strict_from);
        self.planned = stored.clone();
        self.stored = stored;
    }

    /// Whether the run can go on under these decisions, which are the log's current ones.
    fn can_go_on_under(&self, decisions: &Decisions) -> bool {
        // The last skip isn't known to be replicated yet, so it may still be undone.
        if decisions.is_tentative {
            return false;
        }
        // A new skip must end the run at once. If this build doesn't fail at the skipped call, the run could
        // otherwise apply that call.
        let has_same_skips = decisions.skips == self.skips;
        // A skip or an acceptance can also disappear, because a new leader undoes the decisions that a former
        // leader hasn't replicated.
        let still_accepts_divergence = decisions.accepted_below >= self.accepted_below;
        has_same_skips && still_accepts_divergence
    }

    /// Returns true if the run needs a new plan before it can go live with a log that ends at `end`. A new
    /// stateful stage, a reshard or a similar change must take effect at `end`, and the plan may have another
    /// sequence for it.
    pub(crate) fn is_premature(&self, end: Sequence) -> bool {
        self.has_change_after(end) || self.has_changes_for_other_end(end)
    }

    /// Whether the plan has a change that takes effect only after `end`, the end of the log.
    fn has_change_after(&self, end: Sequence) -> bool {
        // A standby doesn't know where the log ends, so it plans each change at `UNRECORDED`, the highest
        // sequence.
        let plan = &self.planned;
        let removes_stage_that_sent_messages = plan.messages_from == UNRECORDED;
        let rebuilds_states = plan.rebuilt_at == UNRECORDED;
        if removes_stage_that_sent_messages || rebuilds_states {
            return true;
        }
        // The other such changes are a new stateful stage, which begins at `first`, and a reshard.
        let mut stateful = plan.stages.iter().filter(|stage| !stage.is_effect);
        stateful.any(|stage| stage.first > end || stage.resharded_at > end)
    }

    /// Whether this run, as a leader, has planned changes for the end of the log, and the log no longer ends
    /// there. `end` is where it ends now.
    fn has_changes_for_other_end(&self, end: Sequence) -> bool {
        let Some(end_when_planned) = self.planned_at else { return false };
        end_when_planned != end && self.planned != self.stored
    }

    /// Returns the sequence after which this run's snapshots must have the same hashes as the leader's, or
    /// `UNRECORDED` if the hashes are never compared.
    pub(crate) fn first_compared_snapshot(&self) -> Sequence {
        self.planned.first_compared_snapshot(self.first)
    }

    /// Returns a sequence if this standby, which runs `build`, must replace its states with a snapshot that
    /// the leader takes after that sequence.
    pub(crate) fn adopts_snapshot_after(&self, build: u32) -> Option<Sequence> {
        let leader_runs_same_build = self.stored.build == build;
        // A new build may keep more in its states. The replicas were upgraded at different entries, so their
        // states may differ.
        let states_may_differ = !self.stored.shares_states(self.first);
        if leader_runs_same_build && states_may_differ { Some(self.stored.build_from) } else { None }
    }

    /// Stores the planned manifest, whose changes then apply from the current end of the log on. `build` is
    /// the version that this new leader runs.
    pub(crate) fn record(&mut self, log: &Stream, ports: &Ports, build: u32) -> Result<(), Failure> {
        let recorded = self.manifest_to_record(log, ports, build);
        // A note that can't be read is overwritten.
        let is_saved = matches!(Manifest::load(log), Ok(Some(saved)) if saved == recorded);
        if !is_saved {
            recorded.save(log)?;
        }
        self.switch_to(recorded, ports);
        Ok(())
    }

    /// Returns the planned manifest as it must be stored for a leader that goes live now.
    fn manifest_to_record(&self, log: &Stream, ports: &Ports, build: u32) -> Manifest {
        // `recorded_at` makes each change that has no sequence yet take effect at the end of the log.
        let mut manifest = self.planned.clone().recorded_at(log.next_sequence());
        if self.may_differ_from_last_leader(&manifest, ports, build) {
            // When a standby with the same build sees these fields, it replaces its states with a snapshot
            // that this leader takes after `build_from`.
            manifest.build = build;
            manifest.build_from = log.next_sequence();
        }
        if manifest != self.stored {
            manifest.generation = self.stored.generation + 1;
        }
        manifest
    }

    /// Whether the last leader ran a version other than `build`, or may have had other states than this run.
    fn may_differ_from_last_leader(&self, manifest: &Manifest, ports: &Ports, build: u32) -> bool {
        // A build is identified by its version. Earlier releases don't record `manifest.build`, so also use
        // the version of the log's latest entry: the last leader had at least that version.
        let version_of_log = ports.version.get();
        let last_build = i64::from(manifest.build).max(version_of_log);
        let is_other_build = last_build != i64::from(build);
        // The replicas' states may differ up to the last upgrade. This run is sure to share the last leader's
        // states only if its first entry came after that upgrade.
        is_other_build || !manifest.shares_states(self.first)
    }
}
