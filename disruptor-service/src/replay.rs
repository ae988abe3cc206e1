//! Replays a stored log through this build, without changing any file.

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use disruptor_engine::{Error, Event, Reader};
use disruptor_journal::Sequence;

use crate::decisions::{self, Decisions};
use crate::declaration::{Declaration, Keeps};
use crate::entry::{Entry, SnapshotHash};
use crate::failure::{Failure, FailureKind};
use crate::hashes::{Hashes, SnapshotHashes};
use crate::machine::{Machine, Results, show, show_all};
use crate::outputs::parse_causation;
use crate::shared::Shared;
use crate::snapshot::{NOTES, Snapshot};
use crate::state::State;
use crate::sync::lock;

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
    /// The number of calls at the end of the log that couldn't be compared, because the leader hadn't recorded
    /// their hashes yet.
    pub unverified: u64,
    /// The first difference, if there is one.
    pub difference: Option<Difference>,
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

/// A replay that is in progress.
struct Pass<D: Declaration> {
    machine: Machine<D>,
    entries: disruptor_journal::Replay,
}

impl<D: Declaration> Replay<D> {
    /// Replays as much of the log as retention has kept, and compares the replies, outputs and snapshots with
    /// the hashes in the log. It also checks that this build can load the newest snapshot.
    ///
    /// # Errors
    /// Returns the [`Failure`] that would stop the service, other than a divergence.
    pub fn verify(&self) -> Result<Verification, Failure> {
        let (journal, decisions) = self.open()?;
        let snapshots = self.snapshots(&journal)?;
        if let Some(snapshot) = snapshots.last() {
            self.start(&journal, Some(snapshot), &decisions)?;
        }
        let oldest = snapshots.first().filter(|_| journal.first_sequence() > 0);
        let mut pass = self.start(&journal, oldest, &decisions)?;
        let first = pass.machine.next();
        let (mut hashes, mut snapshot_hashes) = (Hashes::new(first), SnapshotHashes::default());
        let mut report = Verification { first, next: first, calls: 0, unverified: 0, difference: None };
        let mut unverified = std::collections::VecDeque::new();
        while let Some((sequence, entry, results, machine)) = pass.step()? {
            hashes.push(sequence, results.hash());
            report.next = sequence + 1;
            let verified = match entry {
                Entry::Call { .. } => {
                    report.calls += 1;
                    unverified.push_back(sequence);
                    Ok(())
                }
                Entry::Hashes(record) => hashes.verify(record),
                Entry::Snapshot => {
                    let hash = machine.snapshot()?.hash();
                    snapshot_hashes.verify(SnapshotHash {
                        next: sequence + 1,
                        build: self.shared.config.version,
                        hash,
                    })
                }
                Entry::SnapshotHash(hash) => snapshot_hashes.verify(hash),
                Entry::Tick | Entry::Version(_) => Ok(()),
            };
            unverified.drain(..unverified.partition_point(|call| *call < hashes.first()));
            if let Err(failure) = verified
                && sequence >= decisions.accepted_below
            {
                report.difference = Some(self.explain(self.start(&journal, oldest, &decisions)?, failure)?);
                break;
            }
        }
        Ok(Verification { unverified: unverified.len() as u64, ..report })
    }

    /// Returns the state after the entry with this sequence.
    ///
    /// # Errors
    /// Returns a [`Failure`] if the log doesn't have that sequence, or if a stage fails before it.
    pub fn state_at(&self, sequence: Sequence) -> Result<StateAt<D>, Failure> {
        let (journal, decisions) = self.open()?;
        let snapshots = self.snapshots(&journal)?;
        let oldest =
            snapshots.first().filter(|_| journal.first_sequence() > 0).map_or(0, |it| it.cursor.next - 1);
        if !(oldest..journal.next_sequence()).contains(&sequence) {
            let last = journal.next_sequence() - 1;
            let reason = match last {
                ..0 => "the log is empty".to_owned(),
                _ => format!("the log has no state at sequence {sequence}; choose from {oldest} to {last}"),
            };
            return Err(Failure::new(FailureKind::Unreadable, reason));
        }
        let snapshot = snapshots.iter().rfind(|snapshot| snapshot.cursor.next <= sequence + 1);
        let mut pass = self.start(&journal, snapshot, &decisions)?;
        while pass.machine.next() <= sequence && pass.step()?.is_some() {}
        Ok(StateAt { saved: pass.machine.snapshot()?, machine: pass.machine })
    }

    /// Prints the state at this sequence or, for `None`, the result of [`verify`](Self::verify). Returns the
    /// program's exit code: 1 for a difference or a failure, and 2 if the log can't be read.
    #[must_use]
    pub fn print(&self, state_at: Option<Sequence>) -> ExitCode {
        let result = match state_at {
            Some(sequence) => self.state_at(sequence).map(|state| (state.to_string(), 0)),
            None => self.verify().map(|it| (it.to_string(), it.difference.is_some().into())),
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

    fn open(&self) -> Result<(disruptor_journal::Reader, Decisions), Failure> {
        let path = self.log.join("journal");
        if !path.is_dir() {
            return Err(unreadable(format!("{} has no log", self.log.display())));
        }
        let journal = disruptor_journal::Reader::open(path).map_err(unreadable)?;
        Ok((
            journal,
            Decisions::decode(Reader::note(&self.log, decisions::NOTE).map_err(unreadable)?.as_deref())?,
        ))
    }

    /// Returns the snapshots from which the log can be replayed, the oldest first.
    fn snapshots(&self, journal: &disruptor_journal::Reader) -> Result<Vec<Snapshot>, Failure> {
        let mut snapshots = Vec::new();
        for name in NOTES.into_iter().filter(|_| !self.shared.config.ignores_snapshots) {
            match Reader::note(&self.log, name) {
                Ok(Some(bytes)) => snapshots.push(Snapshot::decode(&bytes)?),
                Ok(None) | Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(unreadable(error)),
            }
        }
        snapshots.retain(|it| (journal.first_sequence()..=journal.next_sequence()).contains(&it.cursor.next));
        snapshots.sort_by_key(|snapshot| snapshot.cursor.next);
        if snapshots.is_empty() && journal.first_sequence() > 0 {
            let reason =
                "retention has removed the log before this sequence, and there is no usable snapshot";
            return Err(Failure::new(FailureKind::Snapshot, reason).at(journal.first_sequence()));
        }
        Ok(snapshots)
    }

    fn start(
        &self,
        journal: &disruptor_journal::Reader,
        snapshot: Option<&Snapshot>,
        decisions: &Decisions,
    ) -> Result<Pass<D>, Failure> {
        let machine = Machine::new(
            &lock(&self.shared.recipe),
            &self.shared.config,
            snapshot.cloned(),
            decisions.clone(),
            usize::MAX,
        )?;
        Ok(Pass { entries: journal.replay(machine.next()).map_err(unreadable)?, machine })
    }

    /// Replays again up to the entry that differs, because the first pass kept only hashes.
    fn explain(&self, mut pass: Pass<D>, failure: Failure) -> Result<Difference, Failure> {
        let (sequence, mut reason) = (failure.sequence.unwrap_or_default(), failure.reason);
        let (mut input, mut results) = (None, Results::default());
        while pass.machine.next() <= sequence
            && let Some((_, entry, latest, _)) = pass.step()?
        {
            input = if let Entry::Call { input, .. } = entry { Some(input.to_vec()) } else { None };
            results = latest;
        }
        let (outputs, recorded_outputs) = (results.payloads(), recorded_outputs(&self.outputs, sequence));
        match &recorded_outputs {
            Some(recorded) if *recorded != outputs => "the outputs differ".clone_into(&mut reason),
            Some(_) if input.is_some() => "the reply or an output's key differs".clone_into(&mut reason),
            _ => {}
        }
        Ok(Difference { sequence, reason, input, reply: results.reply, outputs, recorded_outputs })
    }
}

/// An entry's sequence, the entry, its results, and the machine that has applied the entry.
type Stepped<'a, D> = (Sequence, Entry<'a>, Results, &'a mut Machine<D>);

impl<D: Declaration> Pass<D> {
    fn step(&mut self) -> Result<Option<Stepped<'_, D>>, Failure> {
        let Some(stored) = self.entries.next_event().map_err(unreadable)? else { return Ok(None) };
        let event = Event::decode(stored.sequence, stored.bytes);
        let Some((event, entry)) = event.and_then(|event| Some((event, Entry::decode(&event)?))) else {
            return Err(
                Failure::new(FailureKind::Version, "the entry has an unknown format").at(stored.sequence)
            );
        };
        let results = self.machine.apply((event.sequence, event.time_nanos()), entry)?;
        Ok(Some((event.sequence, entry, results, &mut self.machine)))
    }
}

/// Returns an entry's outputs from the output stream, unless the stream starts too late or can't be read.
fn recorded_outputs(stream: &Path, sequence: Sequence) -> Option<Vec<Vec<u8>>> {
    let journal = disruptor_journal::Reader::open(stream.join("journal")).ok()?;
    let mut events = journal.replay(journal.first_sequence()).ok()?;
    let (mut found, mut is_complete) = (Vec::new(), journal.first_sequence() == 0);
    while let Some(stored) = events.next_event().ok()? {
        let event = Event::decode(stored.sequence, stored.bytes)?;
        match parse_causation(&event) {
            Some((earlier, _)) if earlier < sequence => is_complete = true,
            Some((same, _)) if same == sequence => found.push(event.payload().to_vec()),
            Some(_) => break,
            None => {}
        }
    }
    is_complete.then_some(found)
}

fn unreadable(error: impl fmt::Display) -> Failure {
    Failure::new(FailureKind::Unreadable, error)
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
        for saved in &self.saved.states {
            let (timers, state) = saved.split().unwrap_or_default();
            write!(f, "\n{}: {}", saved.stage, show(state))?;
            if timers.len() > 0 {
                write!(f, "\n{}: {} pending timers", saved.stage, timers.len())?;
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
        let Some(it) = &self.difference else {
            write!(f, "no difference in {} calls, from sequence {first} on", calls - unverified)?;
            return match unverified {
                0 => Ok(()),
                _ => write!(f, "; the log has no hashes yet for {unverified} more calls"),
            };
        };
        write!(f, "first difference at sequence {}: {}", it.sequence, it.reason)?;
        for (name, bytes) in [("input", &it.input), ("reply of this build", &it.reply)] {
            bytes.iter().try_for_each(|bytes| write!(f, "\n  {name}: {}", show(bytes)))?;
        }
        write!(f, "\n  outputs of this build: {}", show_all(&it.outputs))?;
        it.recorded_outputs
            .iter()
            .try_for_each(|outputs| write!(f, "\n  recorded outputs: {}", show_all(outputs)))
    }
}
