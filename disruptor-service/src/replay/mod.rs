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
use crate::run::checks::{effect_beyond, is_handled_in_log};
use crate::run::shared::Shared;
use crate::snapshot::{Snapshot, WorkerState};
use crate::stages::machine::{Machine, show, show_all};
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

impl<D: Declaration> Replay<D> {
    /// Recovers as [`start`](crate::Builder::start) would. Then it replays as much of the log as retention
    /// has kept, and compares the replies, outputs and snapshots with the hashes in the log.
    ///
    /// # Errors
    /// Returns the [`Failure`] that would stop the service, other than a divergence.
    pub fn verify(&self) -> Result<Verification, Failure> {
        let mut stored = self.open()?;
        let manifest = self.plan(stored.survey.clone())?.manifest;
        let recovery = self.recover(&mut stored, &manifest)?;
        // The recovery hasn't checked the entries before `recovery.first`, so replay again from the oldest
        // possible start. This build can't reproduce the results before `replays_from`.
        let mut earlier = self.earlier_starts(&stored, &manifest);
        earlier.retain(|(first, _)| (manifest.replays_from..recovery.first).contains(first));
        // The list has the latest start first.
        let Some((_, oldest)) = earlier.pop() else { return Ok(recovery) };
        let from_oldest = self.check(&stored, &oldest, &manifest)?;
        let difference = from_oldest.difference.or(recovery.difference);
        Ok(Verification { difference, starts: recovery.starts, ..from_oldest })
    }

    /// Replays from the snapshot that a real start would choose. Like that start, it skips a call that the
    /// service refuses, and applies the skips and accepted divergences of the builder's settings. Each such
    /// decision is added to `stored`, in memory only, and the replay then begins again.
    fn recover(&self, stored: &mut Stored, manifest: &Manifest) -> Result<Verification, Failure> {
        let log_end = stored.survey.log.end;
        let mut unused_skips = self.shared.config.skips.clone();
        let mut unused_acceptances = self.shared.config.accepted_divergences.clone();
        loop {
            let verified = match self.check(stored, &stored.survey, manifest) {
                Ok(verified) => verified,
                Err(failure) => {
                    if !self.would_skip(stored, &failure, &mut unused_skips)? {
                        return Err(failure);
                    }
                    stored.decisions.allow(&failure, Some(manifest), log_end);
                    continue;
                }
            };
            let Some(difference) = &verified.difference else {
                return Ok(Verification { starts: true, ..verified });
            };
            let is_accepted = use_up(&mut unused_acceptances, difference.sequence);
            if !is_accepted {
                return Ok(Verification { starts: false, ..verified });
            }
            // Accepting one divergence turns off the comparison of all hashes that are in the log so far.
            stored.decisions.accepted_below = log_end;
        }
    }

    /// Returns true if a real start would skip this failure: by itself, or by using up one of the `skips`.
    fn would_skip(
        &self,
        stored: &Stored,
        failure: &Failure,
        skips: &mut Vec<Sequence>,
    ) -> Result<bool, Failure> {
        let sequence = match failure.sequence {
            Some(sequence) if failure.can_be_skipped() => sequence,
            _ => return Ok(false),
        };
        // The leader skips a call whose output can't be stored, unless an earlier run has handled the call.
        if failure.is_refusal && !self.is_handled(stored, sequence)? {
            return Ok(true);
        }
        Ok(use_up(skips, sequence) && self.may_skip(stored, failure, sequence)?)
    }

    /// Returns the state after the entry with this sequence.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the log doesn't have that sequence, or if a stage fails before it.
    pub fn state_at(&self, sequence: Sequence) -> Result<StateAt<D>, Failure> {
        let stored = self.open()?;
        let starts = self.earlier_starts(&stored, &self.plan(stored.survey.clone())?.manifest);
        let last = stored.survey.log.end - 1;
        if last < 0 {
            return Err(unreadable("the log is empty"));
        }
        // A replay that starts at `first` begins with the state after the entry `first - 1`. `starts` has the
        // latest start first.
        let oldest = starts.last().map_or(0, |(first, _)| (first - 1).max(0));
        let survey = match starts.into_iter().find(|(first, _)| *first <= sequence + 1) {
            Some((_, survey)) if (oldest..=last).contains(&sequence) => survey,
            _ => {
                let reason =
                    format!("the log has no state at sequence {sequence}; choose from {oldest} to {last}");
                return Err(unreadable(reason));
            }
        };
        let mut pass = self.start(&stored, survey)?;
        while pass.machine.next() <= sequence {
            let has_log_ended = pass.step()?.is_none();
            if has_log_ended {
                break;
            }
        }
        Ok(StateAt { saved: pass.machine.snapshot()?, machine: pass.machine })
    }

    /// Prints the state at this sequence or, for `None`, the result of [`verify`](Self::verify). Returns the
    /// program's exit code: 1 for a difference or a failure, and 2 if the log can't be read.
    #[must_use]
    pub fn print(&self, state_at: Option<Sequence>) -> ExitCode {
        let result = match state_at {
            Some(sequence) => self.state_at(sequence).map(|state| (state.to_string(), 0)),
            None => self.verify().map(|it| (it.to_string(), u8::from(it.difference.is_some()))),
        };
        // Ignore errors while printing, so that the exit code is correct even if the output is closed.
        ExitCode::from(match result {
            Ok((text, code)) => {
                drop(writeln!(io::stdout(), "{text}"));
                code
            }
            Err(failure) => {
                drop(writeln!(io::stderr(), "error: {failure}"));
                if failure.kind == FailureKind::Unreadable { 2 } else { 1 }
            }
        })
    }

    fn open(&self) -> Result<Stored, Failure> {
        let log = LogDirectory::open(&self.log)?;
        let config = &self.shared.config;
        let as_unreadable =
            |it: Failure| if it.kind == FailureKind::Storage { unreadable(it.reason) } else { it };
        let mut decisions = Decisions::load(&log).map_err(as_unreadable)?;
        for sequence in &config.forced_skips {
            decisions.force_skip(*sequence);
        }
        let written_outputs = None;
        let survey = survey(&log, &lock(&self.shared.recipe), config, &decisions, written_outputs);
        Ok(Stored { survey: survey.map_err(as_unreadable)?, log, decisions })
    }

    /// Returns true if an earlier run may have handled this entry.
    fn is_handled(&self, stored: &Stored, sequence: Sequence) -> Result<bool, Failure> {
        let outputs = recorded_outputs(&self.outputs, sequence..Sequence::MAX);
        // If the outputs can't be read, assume that there are some. `may_skip` assumes the opposite.
        let may_have_output = outputs.is_none_or(|it| !it.is_empty());
        Ok(may_have_output || self.is_handled_without_outputs(stored, sequence)?)
    }

    /// Returns true if the operator may skip the failure at this sequence. An input may be skipped unless the
    /// stored data shows that an earlier run has handled it. A timer or an effect may be skipped unless an
    /// effect has acted on that sequence.
    fn may_skip(&self, stored: &Stored, failure: &Failure, sequence: Sequence) -> Result<bool, Failure> {
        if failure.kind != FailureKind::Input {
            return Ok(effect_beyond(&stored.log, sequence)?.is_none());
        }
        let has_output =
            recorded_outputs(&self.outputs, sequence..Sequence::MAX).is_some_and(|it| !it.is_empty());
        Ok(!has_output && !self.is_handled_without_outputs(stored, sequence)?)
    }

    /// Returns true if a snapshot, the log or an effect shows that the stages have handled this entry. The
    /// output stream isn't checked.
    fn is_handled_without_outputs(&self, stored: &Stored, sequence: Sequence) -> Result<bool, Failure> {
        let is_in_snapshot = stored.survey.snapshots.iter().any(|it| it.snapshot.cursor.next > sequence);
        Ok(is_in_snapshot || is_handled_in_log(&stored.log, sequence)?)
    }

    /// Judges the surveyed data as a leader would, and returns how this build starts on that data.
    fn plan(&self, survey: Survey) -> Result<Plan, Failure> {
        let leads = true;
        judge(D::STAGES, &self.shared.config, survey, leads)
    }

    /// Returns the places from which this build can replay under `manifest`, the latest first: each usable
    /// snapshot, and sequence 0 if the whole log can be replayed. Each place has its first sequence, and a
    /// survey that makes `plan` start there.
    fn earlier_starts(&self, stored: &Stored, manifest: &Manifest) -> Vec<(Sequence, Survey)> {
        let snapshots = stored.survey.snapshots.iter().map(|it| (it.snapshot.cursor.next, Some(it)));
        let whole_log = (0, None);
        let candidates = snapshots
            .chain([whole_log])
            .map(|(first, snapshot)| (first, stored.survey.with_only(snapshot, manifest)));
        let start_of = |plan: Plan| plan.snapshot.map_or(0, |snapshot| snapshot.cursor.next);
        // A candidate is usable if `plan` accepts its survey, and really starts there.
        candidates.filter(|(first, survey)| self.plan(survey.clone()).map(start_of) == Ok(*first)).collect()
    }

    fn start(&self, stored: &Stored, survey: Survey) -> Result<Pass<D>, Failure> {
        let recipe = lock(&self.shared.recipe);
        let decisions = stored.decisions.clone();
        let machine =
            Machine::new(&recipe, &self.shared.config, self.plan(survey)?, decisions, Limits::NONE)?;
        Ok(Pass { entries: stored.log.journal.replay(machine.next()).map_err(unreadable)?, machine })
    }

    /// Replays from the start that `plan` chooses for `survey`, and compares the results with the recorded
    /// ones. After a divergence, it replays again to describe the difference.
    fn check(&self, stored: &Stored, survey: &Survey, manifest: &Manifest) -> Result<Verification, Failure> {
        let pass = self.start(stored, survey.clone())?;
        let compared = Compared {
            accepted_below: stored.decisions.accepted_below,
            hashes_from: manifest.first_compared_snapshot(pass.machine.next()),
            replays_from: manifest.replays_from,
            build: self.shared.config.version,
            outputs: &self.outputs,
        };
        let (report, divergence) = pass.verify(compared)?;
        let explain = |failure| self.start(stored, survey.clone())?.explain(failure, &self.outputs);
        Ok(Verification { difference: divergence.map(explain).transpose()?, ..report })
    }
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
            return match unverified {
                0 => Ok(()),
                _ => write!(f, "; the log has no hashes yet for {unverified} more calls"),
            };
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
