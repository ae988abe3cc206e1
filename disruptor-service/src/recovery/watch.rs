//! Keeps a run that isn't live in step with the manifest and the skips, and records the manifest when the run
//! goes live.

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
    /// The skips with which the run has started, and the last version of their note that had the same.
    pub(crate) skips: Vec<Skip>,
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

    /// Fails if the run no longer fits the decisions. A new skip needs a new plan at once, because this
    /// replica's build may not fail at the skipped call.
    fn check_decisions(&mut self, log: &Stream) -> Result<(), RunError> {
        let version = Some(log.note_version(decisions::NOTE));
        if version == self.skips_version {
            return Ok(());
        }
        self.skips_version = version;
        let decisions = Decisions::load(log)?;
        if self.fits(&decisions) { Ok(()) } else { Err(RunError::Replan) }
    }

    /// Adopts a new manifest, or fails if the run can't go on under it. A manifest reaches a standby before
    /// the entries to which it applies.
    fn adopt_manifest(&mut self, log: &Stream, ports: &Ports, next: Sequence) -> Result<(), RunError> {
        let version = log.note_version(manifest::NOTE);
        if version == self.note_version {
            return Ok(());
        }
        self.note_version = version;
        let Some(stored) = Manifest::load(log)?.filter(|it| *it != self.stored) else { return Ok(()) };
        // The manifest comes too late if it has other rules for an entry that the run has read.
        let is_late = stored.strict_from.min(next) != self.planned.strict_from.min(next);
        if is_late || !self.planned.runs_like(&stored) {
            return Err(RunError::Replan);
        }
        ports.strict_from.set(stored.strict_from);
        self.planned = stored.clone();
        self.stored = stored;
        Ok(())
    }

    /// Returns true if the run may go on under these decisions. They may lack one with which it has started,
    /// because a new leader undoes what a former one hasn't replicated.
    fn fits(&self, decisions: &Decisions) -> bool {
        !decisions.is_tentative
            && decisions.skips == self.skips
            && decisions.accepted_below >= self.accepted_below
    }

    /// Returns true if the run needs a new plan before it can go live with a log that ends at `end`. A change
    /// such as a new stateful stage or a reshard applies from the end of the log on. A standby plans such a
    /// change without a sequence, and a leader's plan has the wrong sequence if the end has moved since.
    pub(crate) fn is_premature(&self, end: Sequence) -> bool {
        let mut stateful = self.planned.stages.iter().filter(|stage| !stage.is_effect);
        let is_placed = stateful.all(|stage| stage.first.max(stage.resharded_at) <= end);
        let has_moved = self.planned_at.is_some_and(|at| at != end && self.planned != self.stored);
        !is_placed
            || has_moved
            || self.planned.messages_from == UNRECORDED
            || self.planned.rebuilt_at == UNRECORDED
    }

    /// Returns the sequence after which this run's snapshots must have the same hashes as the leader's, or
    /// `UNRECORDED` if the hashes are never compared.
    pub(crate) fn first_compared_snapshot(&self) -> Sequence {
        self.planned.first_compared_snapshot(self.first)
    }

    /// Returns a sequence if this standby must replace its states with a snapshot that the leader takes after
    /// that sequence. That is so if the leader runs the same `build`, but this run may have other states: a
    /// new build may keep more in its states, and each replica began to do that at its own upgrade.
    pub(crate) fn adopts_snapshot_after(&self, build: u32) -> Option<Sequence> {
        let must_adopt = self.stored.build == build && !self.stored.shares_states(self.first);
        if must_adopt { Some(self.stored.build_from) } else { None }
    }

    /// Stores the planned manifest, whose changes then apply from the current end of the log on. If the last
    /// leader had another `build`, or may have had other states than this run, the manifest also records that
    /// standbys must adopt a later snapshot.
    pub(crate) fn record(&mut self, log: &Stream, ports: &Ports, build: u32) -> Result<(), Failure> {
        let mut recorded = self.planned.clone().recorded_at(log.next_sequence());
        // Earlier releases don't record the build, but it had at least the log's version.
        let last_build = i64::from(recorded.build).max(ports.version.get());
        if last_build != i64::from(build) || !recorded.shares_states(self.first) {
            recorded.build = build;
            recorded.build_from = log.next_sequence();
        }
        if recorded != self.stored {
            recorded.generation = self.stored.generation + 1;
        }
        if Manifest::load(log).ok().flatten().as_ref() != Some(&recorded) {
            recorded.save(log)?;
        }
        ports.strict_from.set(recorded.strict_from);
        self.planned = recorded.clone();
        self.stored = recorded;
        Ok(())
    }
}
