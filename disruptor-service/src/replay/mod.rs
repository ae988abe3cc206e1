//! Replays a stored log through this build, without changing any file.
//!
//! | module | contents |
//! |---|---|
//! | `directory` | reads the streams while the service may be running |
//! | `pass` | one replay, and its comparison with the recorded results |

mod directory;
mod pass;

use std::fmt;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use directory::{LogDirectory, recorded_outputs, unreadable};
use disruptor_journal::Sequence;
use pass::{Compared, Pass};

use crate::base::declaration::{Declaration, Keeps};
use crate::base::failure::{Failure, FailureKind};
use crate::base::sync::lock;
use crate::handler::state::State;
use crate::recovery::{Survey, judge, survey};
use crate::ring::plan::Plan;
use crate::run::checks::{check_forced_skip, effect_that_acted_on, is_handled_in_log};
use crate::run::shared::Shared;
use crate::snapshot::{Snapshot, WorkerState};
use crate::stages::machine::{Machine, show, show_all};
use crate::stored::answered::Answered;
use crate::stored::decisions::Decisions;
use crate::stored::limits::Limits;
use crate::stored::manifest::Manifest;

/// Replays a service's log through this build. A replay runs no effects and writes no files, so it is safe
/// while the service is running. To get one, call [`Builder::replay`](crate::Builder::replay).
pub struct Replay<D: Declaration> {
    pub(crate) shared: Arc<Shared<D>>,
    pub(crate) log: PathBuf,
    pub(crate) outputs: PathBuf,
}

/// The result of [`Replay::verify`]. Print it with `{}`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    /// The sequence at which the replay started.
    pub first: Sequence,
    /// The sequence after the last entry that was replayed.
    pub next: Sequence,
    /// The number of calls that were replayed.
    pub calls: u64,
    /// The number of calls at the end of the log that couldn't be compared, because the leader hadn't
    /// recorded their hashes yet.
    pub unverified: u64,
    /// The first difference, if there is one.
    pub difference: Option<Difference>,
    /// True if this build would start. It would despite a difference that lies before the newest snapshot.
    pub starts: bool,
}

/// The first entry for which this build's results differ from the recorded results.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Difference {
    /// The entry's sequence.
    pub sequence: Sequence,
    /// What differs.
    pub reason: String,
    /// The encoded input, if the entry is a call.
    pub input: Option<Vec<u8>>,
    /// This build's encoded reply. The log has only a hash of the recorded reply.
    pub reply: Option<Vec<u8>>,
    /// This build's outputs.
    pub outputs: Vec<Vec<u8>>,
    /// The outputs that are stored in the output stream, or `None` if they can't be read from that stream.
    pub recorded_outputs: Option<Vec<Vec<u8>>>,
}

/// A service's state after one entry of its log. Formatting it with `{}` prints each stage's saved state.
pub struct StateAt<D: Declaration> {
    machine: Machine<D>,
    saved: Snapshot,
}

/// The stored data, and the decisions that this build's settings would add to it.
struct Stored {
    log: LogDirectory,
    survey: Survey,
    decisions: Decisions,
}

/// A place from which this build can replay the log.
struct Start {
    /// The first entry that is replayed.
    first: Sequence,
    /// The stored data, reduced so that a replay of it begins at `first`.
    survey: Survey,
}

impl<D: Declaration> Replay<D> {
    /// Replays the log, and compares the replies, outputs and snapshots with the hashes in the log. A first
    /// replay recovers as [`start`](crate::Builder::start) would. If possible, a second replay begins
    /// further back, to cover as much of the log as retention has kept.
    ///
    /// # Errors
    /// Returns the [`Failure`] that would stop the service, other than a divergence.
    pub fn verify(&self) -> Result<Verification, Failure> {
        let mut stored = self.open()?;
        // This is the manifest as this build would record it, which may differ from the stored one.
        let manifest = self.plan(stored.survey.clone())?.manifest;
        let recovery = self.replay_like_real_start(&mut stored, &manifest)?;
        // The recovery has checked only the entries from its snapshot on. Replay again from further back.
        // This build can't reproduce the recorded results of the entries before `replays_from`.
        let wanted = manifest.replays_from..recovery.first;
        let mut oldest_first = self.possible_starts(&stored, &manifest).into_iter().rev();
        let Some(oldest) = oldest_first.find(|start| wanted.contains(&start.first)) else {
            return Ok(recovery);
        };
        let mut verified = self.replay_and_compare(&stored, &oldest.survey, &manifest)?;
        // Prefer the longer replay's difference, because it may be earlier in the log.
        verified.difference = verified.difference.or(recovery.difference);
        // Only the recovery shows what the service would do if it were started on this data.
        verified.starts = recovery.starts;
        Ok(verified)
    }

    /// Replays as the service would at its start, and sets `starts` to whether that start would succeed.
    fn replay_like_real_start(
        &self,
        stored: &mut Stored,
        manifest: &Manifest,
    ) -> Result<Verification, Failure> {
        let mut unused_skips = self.shared.config.skips.clone();
        let mut unused_acceptances = self.shared.config.accepted_divergences.clone();
        loop {
            let verified = self.replay_with_skips(stored, manifest, &mut unused_skips)?;
            let Some(difference) = &verified.difference else {
                return Ok(Verification { starts: true, ..verified });
            };
            if !use_up(&mut unused_acceptances, difference.sequence) {
                return Ok(Verification { starts: false, ..verified });
            }
            // Record the acceptance, in memory only, and replay again. It turns off the comparison of all
            // hashes that are in the log so far.
            stored.decisions.accepted_below = stored.survey.log.end;
        }
    }

    /// Replays from the snapshot that the service would start from. If an entry fails and the service would
    /// skip it, this records the skip in `stored`, in memory only, and replays again.
    ///
    /// `unused_skips` has the sequences that the operator has asked to skip. Each is removed once it is used.
    fn replay_with_skips(
        &self,
        stored: &mut Stored,
        manifest: &Manifest,
        unused_skips: &mut Vec<Sequence>,
    ) -> Result<Verification, Failure> {
        loop {
            let failure = match self.replay_and_compare(stored, &stored.survey, manifest) {
                Ok(verified) => return Ok(verified),
                Err(failure) => failure,
            };
            if !self.decide_to_skip(stored, &failure, unused_skips)? {
                return Err(failure);
            }
            stored.decisions.skip_or_accept_divergence(&failure, Some(manifest), stored.survey.log.end);
        }
    }

    /// Returns true if the service, at its start, would skip the entry that has failed.
    ///
    /// `unused_skips` has the sequences that the operator has asked to skip. Each request is used only once.
    fn decide_to_skip(
        &self,
        stored: &Stored,
        failure: &Failure,
        unused_skips: &mut Vec<Sequence>,
    ) -> Result<bool, Failure> {
        let Some(sequence) = failure.sequence.filter(|_| failure.can_be_skipped()) else { return Ok(false) };
        // A refusal is a client's call whose output can't be stored. The leader skips it by itself, but only
        // if no earlier run can have handled it.
        if failure.is_refusal && !self.may_be_handled(stored, sequence)? {
            return Ok(true);
        }
        let has_operator_asked = use_up(unused_skips, sequence);
        Ok(has_operator_asked && !self.is_too_late_to_skip(stored, failure, sequence)?)
    }

    /// Returns the state after the entry with this sequence.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the log doesn't have that sequence, if a stage fails before it, or if the
    /// builder's settings don't fit the stored data.
    pub fn state_at(&self, sequence: Sequence) -> Result<StateAt<D>, Failure> {
        let stored = self.open()?;
        let start = self.nearest_start(&stored, sequence)?;
        let mut pass = self.begin_pass(&stored, start.survey)?;
        while pass.machine.next_sequence() <= sequence {
            if pass.step()?.is_none() {
                break;
            }
        }
        Ok(StateAt { saved: pass.machine.snapshot()?, machine: pass.machine })
    }

    /// Returns the latest place from which a replay can reach the state after the entry `sequence`: a
    /// snapshot, or the start of the log. Fails if there is none.
    fn nearest_start(&self, stored: &Stored, sequence: Sequence) -> Result<Start, Failure> {
        let manifest = self.plan(stored.survey.clone())?.manifest;
        let latest_first = self.possible_starts(stored, &manifest);
        // `sequence` must be in `lowest..=highest`: from the state with which the earliest possible replay
        // begins, to the log's last entry.
        let highest = stored.survey.log.end - 1;
        if highest < 0 {
            return Err(unreadable("the log is empty"));
        }
        let lowest = match latest_first.last() {
            Some(earliest) if earliest.first > 0 => earliest.first - 1,
            _ => 0,
        };
        let no_state = || {
            unreadable(format!(
                "the log has no state at sequence {sequence}; choose from {lowest} to {highest}"
            ))
        };
        if !(lowest..=highest).contains(&sequence) {
            return Err(no_state());
        }
        latest_first.into_iter().find(|start| start.first <= sequence + 1).ok_or_else(no_state)
    }

    /// Prints the state at this sequence or, for `None`, the result of [`verify`](Self::verify). Returns the
    /// program's exit code: 1 for a difference or a failure, and 2 if the log can't be read.
    pub fn print(&self, state_at: Option<Sequence>) -> ExitCode {
        let printed = match state_at {
            Some(sequence) => self.state_at(sequence).map(|state| {
                print_line(io::stdout(), state.to_string());
                ExitCode::SUCCESS
            }),
            None => self.verify().map(|verified| {
                print_line(io::stdout(), verified.to_string());
                ExitCode::from(u8::from(verified.difference.is_some()))
            }),
        };
        printed.unwrap_or_else(|failure| {
            print_line(io::stderr(), format_args!("error: {failure}"));
            ExitCode::from(if failure.kind == FailureKind::Unreadable { 2 } else { 1 })
        })
    }

    /// Reads the service's stored data, and adds the skips that this build's settings force.
    fn open(&self) -> Result<Stored, Failure> {
        let log = LogDirectory::open(&self.log)?;
        let config = &self.shared.config;
        // Report a `Storage` failure as `Unreadable`. `Storage` tells the user that the service retries by
        // itself, which a replay doesn't do.
        let as_unreadable = |failure: Failure| {
            if failure.kind == FailureKind::Storage { unreadable(failure.reason) } else { failure }
        };
        let decisions = Decisions::load(&log).map_err(as_unreadable)?;
        // A replay writes no outputs, so the survey needn't know which ones are stored.
        let written_outputs = None;
        let survey = survey(&log, &lock(&self.shared.recipe), config, &decisions, written_outputs);
        let mut stored = Stored { survey: survey.map_err(as_unreadable)?, log, decisions };
        self.force_skips(&mut stored).map_err(as_unreadable)?;
        Ok(stored)
    }

    /// Records the skips that were configured with `force_skip` in `stored`, in memory only. Fails for a skip
    /// that the service would refuse.
    fn force_skips(&self, stored: &mut Stored) -> Result<(), Failure> {
        for &sequence in &self.shared.config.forced_skips {
            // The stages may have gone past a skip that is already recorded. `check_forced_skip` would then
            // take the input for handled, and refuse. So don't check such a skip again.
            if stored.decisions.skipped_inputs().contains(&sequence) {
                continue;
            }
            check_forced_skip(sequence, stored.survey.log.end, || self.is_surely_handled(stored, sequence))?;
            stored.decisions.force_skip(sequence);
        }
        Ok(())
    }

    /// Returns true if an earlier run may have handled this entry. Unlike `is_surely_handled`, it also
    /// returns true if the output stream can't be read.
    fn may_be_handled(&self, stored: &Stored, sequence: Sequence) -> Result<bool, Failure> {
        let Some(outputs) = recorded_outputs(&self.outputs, sequence..Sequence::MAX) else {
            // The outputs can't be read, so there may be some.
            return Ok(true);
        };
        Ok(!outputs.is_empty() || self.is_handled_per_snapshot_or_log(stored, sequence)?)
    }

    /// Returns true if the stored data proves that an earlier run has handled this entry. An output of this
    /// entry or of any later one is such a proof, because entries are handled in order.
    fn is_surely_handled(&self, stored: &Stored, sequence: Sequence) -> Result<bool, Failure> {
        // Outputs that can't be read prove nothing.
        let outputs = recorded_outputs(&self.outputs, sequence..Sequence::MAX).unwrap_or_default();
        Ok(!outputs.is_empty() || self.is_handled_per_snapshot_or_log(stored, sequence)?)
    }

    /// Returns true if the failed entry `sequence` can't be skipped, because an earlier run has acted on it.
    fn is_too_late_to_skip(
        &self,
        stored: &Stored,
        failure: &Failure,
        sequence: Sequence,
    ) -> Result<bool, Failure> {
        if failure.kind == FailureKind::Input {
            // If an earlier run has handled the input, the caller may already have its reply.
            return self.is_surely_handled(stored, sequence);
        }
        // A timer or an effect has failed. It can be skipped unless some effect has acted on `sequence`.
        Ok(effect_that_acted_on(&stored.log, sequence)?.is_some())
    }

    /// Returns true if the stages have handled this entry, according to a snapshot, a later entry of the log,
    /// or an effect's stored position. The output stream isn't checked.
    fn is_handled_per_snapshot_or_log(&self, stored: &Stored, sequence: Sequence) -> Result<bool, Failure> {
        let is_in_snapshot = stored.survey.snapshots.iter().any(|it| it.snapshot.cursor.next > sequence);
        Ok(is_in_snapshot || is_handled_in_log(&stored.log, sequence)?)
    }

    /// Plans a leader's start on the stored data that `survey` describes: which snapshot to load, and which
    /// manifest to record. Fails if this build must not run on that data.
    fn plan(&self, survey: Survey) -> Result<Plan, Failure> {
        judge(D::STAGES, &self.shared.config, survey)
    }

    /// Returns the places from which this build can replay under `manifest`, the latest first: each usable
    /// snapshot, and sequence 0 if the whole log can be replayed.
    fn possible_starts(&self, stored: &Stored, manifest: &Manifest) -> Vec<Start> {
        let mut starts = Vec::new();
        for candidate in &stored.survey.snapshots {
            // `start_if_usable` would choose the newest usable snapshot, so show it only this one.
            let survey = stored.survey.with_only(Some(candidate), manifest);
            starts.extend(self.start_if_usable(candidate.snapshot.cursor.next, survey));
        }
        let without_snapshots = stored.survey.with_only(None, manifest);
        starts.extend(self.start_if_usable(0, without_snapshots));
        starts
    }

    /// Checks whether this build can replay from the entry `first`, given the stored data that `survey`
    /// describes. Returns `None` if the build refuses that data, or would begin at another entry.
    fn start_if_usable(&self, first: Sequence, survey: Survey) -> Option<Start> {
        let plan = self.plan(survey.clone()).ok()?;
        // Even if `survey` has a snapshot, the plan may ignore it and begin at 0.
        let planned_first = plan.snapshot.map_or(0, |snapshot| snapshot.cursor.next);
        (planned_first == first).then_some(Start { first, survey })
    }

    /// Sets up a replay: creates the stages, restores the snapshot that the plan for `survey` chooses, if
    /// any, and opens the log at the first entry to replay.
    fn begin_pass(&self, stored: &Stored, survey: Survey) -> Result<Pass<D>, Failure> {
        let recipe = lock(&self.shared.recipe);
        let decisions = stored.decisions.clone();
        let machine =
            Machine::new(&recipe, &self.shared.config, self.plan(survey)?, decisions, Limits::NONE)?;
        Ok(Pass { entries: stored.log.journal.replay(machine.next_sequence()).map_err(unreadable)?, machine })
    }

    /// Replays the log, and compares this build's results with the recorded ones. `survey` has the snapshots
    /// from which the replay may begin.
    fn replay_and_compare(
        &self,
        stored: &Stored,
        survey: &Survey,
        manifest: &Manifest,
    ) -> Result<Verification, Failure> {
        let pass = self.begin_pass(stored, survey.clone())?;
        // These values say which of the recorded hashes apply to this build, and so are compared.
        let compared = Compared {
            accepted_below: stored.decisions.accepted_below,
            snapshots_after: manifest.snapshots_compared_after(pass.machine.next_sequence()),
            replays_from: manifest.replays_from,
            build: self.shared.build.id,
            outputs: &self.outputs,
            answered: Answered::load(&self.log).filter(|it| it.to > stored.decisions.accepted_below),
        };
        let (mut report, divergence) = pass.verify(compared)?;
        if let Some(divergence) = divergence {
            // The first pass has kept too little to describe the difference, so replay again.
            let second_pass = self.begin_pass(stored, survey.clone())?;
            report.difference = Some(second_pass.explain(divergence, &self.outputs)?);
        }
        Ok(report)
    }
}

/// Prints a line, and ignores errors, so that the exit code is correct even if the output is closed.
fn print_line(mut output: impl Write, text: impl fmt::Display) {
    drop(writeln!(output, "{text}"));
}

/// Returns true if the sequence is among the `allowed` ones, and removes it, so that each permission is used
/// only once.
fn use_up(allowed: &mut Vec<Sequence>, sequence: Sequence) -> bool {
    allowed.extract_if(.., |it| *it == sequence).count() > 0
}

impl<D: Declaration> StateAt<D> {
    /// Returns the state of the stage that keeps an `S`.
    pub fn state<S: State, const STAGE: usize>(&mut self) -> S
    where
        D: Keeps<S, STAGE>,
    {
        const { assert!(D::STAGES[STAGE].workers == 1, "this stage is a shard: use `workers`") };
        self.workers().remove(0)
    }

    /// Returns the state of each worker of a shard.
    pub fn workers<S: State, const STAGE: usize>(&mut self) -> Vec<S>
    where
        D: Keeps<S, STAGE>,
    {
        self.machine.states(STAGE)
    }
}

impl<D: Declaration> fmt::Display for StateAt<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "after sequence {}", self.saved.cursor.next - 1)?;
        for worker in &self.saved.states {
            let WorkerState { timers, state, .. } = WorkerState::decode(&worker.bytes).unwrap_or_default();
            let name = self.machine.name_of(&worker.stage);
            write!(f, "\n{name}: {}", show(state))?;
            if timers.len() > 0 {
                write!(f, "\n{name}: {} pending timers", timers.len())?;
            }
        }
        Ok(())
    }
}

impl<D: Declaration> fmt::Debug for StateAt<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<D: Declaration> fmt::Debug for Replay<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replay").field("log", &self.log).finish_non_exhaustive()
    }
}

impl fmt::Display for Verification {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { first, calls, unverified, .. } = self;
        let Some(difference) = &self.difference else {
            write!(f, "no difference in {} calls, from sequence {first} on", calls - unverified)?;
            if *unverified > 0 {
                write!(f, "; the log has no hashes yet for {unverified} more calls")?;
            }
            return Ok(());
        };
        write!(f, "first difference at sequence {}: {}", difference.sequence, difference.reason)?;
        for (name, bytes) in [("input", &difference.input), ("reply of this build", &difference.reply)] {
            if let Some(bytes) = bytes {
                write!(f, "\n  {name}: {}", show(bytes))?;
            }
        }
        write!(f, "\n  outputs of this build: {}", show_all(&difference.outputs))?;
        if let Some(outputs) = &difference.recorded_outputs {
            write!(f, "\n  recorded outputs: {}", show_all(outputs))?;
        }
        if self.starts {
            f.write_str("\nthis build would start, because the newest snapshot is after that sequence")?;
        }
        Ok(())
    }
}
