//! Replays the log once, and compares the results with the recorded ones.

use std::collections::BTreeMap;
use std::path::Path;

use disruptor_engine::Event;
use disruptor_journal::Sequence;

use super::directory::{recorded_outputs, unreadable};
use super::{Difference, Verification};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::stamp::Stamp;
use crate::stages::machine::{Machine, Results};
use crate::stored::answered::Answered;
use crate::stored::entry::{Entry, SnapshotHash};
use crate::stored::hashes::{Hashes, SnapshotHashes};

/// A replay that is in progress.
pub(super) struct Pass<D: Declaration> {
    pub(super) machine: Machine<D>,
    pub(super) entries: disruptor_journal::Replay,
}

/// Which recorded results apply to this build.
#[derive(Clone, Copy)]
pub(super) struct Compared<'a> {
    /// A divergence that is found below this sequence is accepted, and so isn't reported.
    pub(super) accepted_below: Sequence,
    /// Only the snapshots that end after this sequence are compared.
    pub(super) snapshots_after: Sequence,
    /// This build's stages can't reproduce the results of the entries before this sequence.
    pub(super) replays_from: Sequence,
    /// This build's version. The hashes of snapshots are compared only between equal versions.
    pub(super) build: u32,
    /// The directory of the output stream.
    pub(super) outputs: &'a Path,
    pub(super) answered: Option<Answered>,
}

/// An entry that the machine has just applied.
pub(super) struct Stepped<'a, D: Declaration> {
    sequence: Sequence,
    entry: Entry<'a>,
    results: Results,
    machine: &'a mut Machine<D>,
}

/// An entry for which the log has no hash so far.
struct Unverified {
    is_call: bool,
    results: Results,
}

/// What the comparison of hashes at one entry has found.
enum Finding {
    Nothing,
    Divergence(Failure),
    /// This build couldn't save a snapshot that the leader has saved.
    UnsavedSnapshot(Failure),
}

impl Finding {
    fn of(verified: Result<(), Failure>) -> Self {
        verified.err().map_or(Self::Nothing, Self::Divergence)
    }
}

/// Hashes the results of a replay, and compares them with the leader's hashes in the log.
struct Verifier<'a> {
    compared: Compared<'a>,
    /// The replay has applied the entries `first..next`, of which `calls` are calls.
    first: Sequence,
    next: Sequence,
    calls: u64,
    hashes: Hashes,
    snapshot_hashes: SnapshotHashes,
    unverified: BTreeMap<Sequence, Unverified>,
    /// The end of the last snapshot that this build couldn't save, and the failure.
    failed_save: Option<(Sequence, Failure)>,
}

impl<'a> Verifier<'a> {
    fn new(first: Sequence, compared: Compared<'a>) -> Self {
        Self {
            compared,
            first,
            next: first,
            calls: 0,
            hashes: Hashes::new(first, compared.replays_from),
            snapshot_hashes: SnapshotHashes::default(),
            unverified: BTreeMap::new(),
            failed_save: None,
        }
    }

    /// Hashes and counts an applied entry. `schedule_changes` describes the calls that the entry has
    /// scheduled or cancelled.
    ///
    /// `results` stay in `unverified` until the replay reaches the leader's hash for this entry, later in the
    /// log. If the log ends first, the results are compared with the output stream.
    fn add(&mut self, sequence: Sequence, entry: Entry<'_>, results: Results, schedule_changes: &[Vec<u8>]) {
        self.hashes.push(sequence, results.hash());
        for change in schedule_changes {
            self.hashes.push_schedule(sequence, change);
        }
        let is_call = matches!(entry, Entry::Call { .. });
        self.unverified.insert(sequence, Unverified { is_call, results });
        self.next = sequence + 1;
        self.calls += u64::from(is_call);
    }

    /// If the entry has hashes from the leader, compares them with this replay's. If the entry asks for a
    /// snapshot, hashes this replay's states for a later comparison.
    fn compare<D: Declaration>(
        &mut self,
        sequence: Sequence,
        entry: Entry<'_>,
        machine: &mut Machine<D>,
    ) -> Finding {
        match entry {
            Entry::Hashes(record) => {
                let verified = self.hashes.verify(sequence, record);
                // Keep only the entries for which the leader's hashes are still to come.
                self.unverified = self.unverified.split_off(&self.hashes.first_uncovered());
                Finding::of(verified)
            }
            Entry::Snapshot => self.hash_own_snapshot(sequence + 1, machine),
            Entry::SnapshotHash(hash) => self.compare_leaders_snapshot(hash),
            Entry::Call { .. }
            | Entry::Tick
            | Entry::Version(_)
            | Entry::Session(..)
            | Entry::Received(_)
            | Entry::Channel(_) => Finding::Nothing,
        }
    }

    /// Takes the snapshot that ends at `next`, and remembers its hash. The leader's hash of the same snapshot
    /// follows later in the log, and `compare_leaders_snapshot` then compares the two.
    fn hash_own_snapshot<D: Declaration>(&mut self, next: Sequence, machine: &mut Machine<D>) -> Finding {
        match machine.snapshot() {
            Ok(snapshot) => {
                let hash = SnapshotHash { next, build: self.compared.build, hash: snapshot.hash() };
                Finding::of(self.snapshot_hashes.compare_and_remember(hash))
            }
            Err(failure) => {
                // Only remember the failure, because the leader may have failed to save this snapshot too.
                self.failed_save = Some((next, failure));
                Finding::Nothing
            }
        }
    }

    /// Compares the leader's `hash` of a snapshot with this replay's. `hash.next` is where the snapshot ends.
    fn compare_leaders_snapshot(&mut self, hash: SnapshotHash) -> Finding {
        // The snapshots up to `snapshots_after` can't be compared, for example because the leader had other
        // stages then.
        if hash.next <= self.compared.snapshots_after {
            return Finding::Nothing;
        }
        // The leader has a hash, so it has saved this snapshot. If this replay couldn't save it, report that.
        if let Some((_, failure)) = self.failed_save.take_if(|(snapshot_end, _)| *snapshot_end == hash.next) {
            return Finding::UnsavedSnapshot(failure);
        }
        Finding::of(self.snapshot_hashes.compare_and_remember(hash))
    }

    fn report(&self) -> Verification {
        Verification {
            first: self.first,
            next: self.next,
            calls: self.calls,
            unverified: self.unverified.values().filter(|entry| entry.is_call).count() as u64,
            // Placeholders for the callers to fill in.
            difference: None,
            starts: true,
        }
    }
}

impl<D: Declaration> Pass<D> {
    /// Applies the next entry. Returns `None` at the end of the log.
    pub(super) fn step(&mut self) -> Result<Option<Stepped<'_, D>>, Failure> {
        let Some(stored) = self.entries.next_event().map_err(unreadable)? else { return Ok(None) };
        let unknown = || Failure::unknown_entry(stored.sequence);
        let event = Event::decode(stored.sequence, stored.bytes).ok_or_else(unknown)?;
        let entry = Entry::decode(&event).ok_or_else(unknown)?;
        let results = self.machine.apply(Stamp::of(&event), entry)?;
        Ok(Some(Stepped { sequence: event.sequence, entry, results, machine: &mut self.machine }))
    }

    /// Replays the rest of the log, and compares the results with the recorded ones. Returns the counts, and
    /// the first divergence that no operator has accepted. Fails if the replay itself fails.
    pub(super) fn verify(
        mut self,
        compared: Compared<'_>,
    ) -> Result<(Verification, Option<Failure>), Failure> {
        let mut verifier = Verifier::new(self.machine.next_sequence(), compared);
        let mut other_answer = None;
        while let Some(Stepped { sequence, entry, results, machine }) = self.step()? {
            verifier.add(sequence, entry, results, &machine.schedule_changes);
            if let Some(it) =
                compared.answered.filter(|it| (it.to, it.time) == (sequence + 1, machine.time()))
            {
                // The log's hashes and the outputs locate a difference more exactly, so this comes last.
                other_answer = verifier.hashes.verify_answered(it).err().map(|failure| failure.at(it.from));
            }
            let is_accepted = sequence < compared.accepted_below;
            match verifier.compare(sequence, entry, machine) {
                Finding::Nothing => {}
                Finding::Divergence(_) if is_accepted => {}
                Finding::Divergence(failure) => return Ok((verifier.report(), Some(failure))),
                Finding::UnsavedSnapshot(failure) => return Err(failure),
            }
        }
        // Make the report now, because it counts the calls in `unverified`, which `split_off` removes below.
        let report = verifier.report();
        // The log has no hashes for its last entries, so those entries are still in `unverified`. Compare
        // their outputs with the output stream instead, unless a divergence would be accepted anyway.
        let unaccepted = verifier.unverified.split_off(&compared.accepted_below);
        Ok((report, differing_outputs(&unaccepted, compared.outputs).or(other_answer)))
    }

    /// Describes a divergence, with the input and the results of the entry at which it was found. `stream` is
    /// the directory of the output stream.
    ///
    /// Call this on a new `Pass`. It replays the log again, because [`verify`](Self::verify) doesn't keep
    /// these details.
    pub(super) fn explain(mut self, failure: Failure, stream: &Path) -> Result<Difference, Failure> {
        let sequence = failure.sequence.unwrap_or_default();
        let mut input = None;
        let mut results = Results::default();
        while self.machine.next_sequence() <= sequence
            && let Some(step) = self.step()?
        {
            input = if let Entry::Call { input, .. } = step.entry { Some(input.to_vec()) } else { None };
            results = step.results;
        }
        let recorded_outputs = recorded_outputs(stream, sequence..sequence + 1)
            .map(|mut found| found.remove(&sequence).unwrap_or_default());
        let outputs = results.payloads();
        let is_call = input.is_some();
        let reason = match &recorded_outputs {
            Some(recorded) if *recorded != outputs => "the outputs differ".to_owned(),
            // The outputs' payloads are the same, so one of the call's other results must differ.
            Some(_) if is_call => "the reply, a message or an output's key differs".to_owned(),
            _ => failure.reason,
        };
        Ok(Difference { sequence, reason, input, reply: results.reply, outputs, recorded_outputs })
    }
}

/// Compares the outputs of these replayed entries with those in the output stream, whose directory is
/// `stream`. Returns the first divergence, or `None` if there is none or nothing can be compared.
fn differing_outputs(entries: &BTreeMap<Sequence, Unverified>, stream: &Path) -> Option<Failure> {
    if !entries.values().any(|entry| entry.is_call || entry.results.outputs().next().is_some()) {
        return None;
    }
    let (first, _) = entries.first_key_value()?;
    let (last, _) = entries.last_key_value()?;
    let recorded = recorded_outputs(stream, *first..*last + 1)?;
    // Stop at the last entry with recorded outputs, because those of later entries may not be stored yet.
    let (&last_recorded, _) = recorded.last_key_value()?;
    for (&sequence, entry) in entries.range(..=last_recorded) {
        let replayed = entry.results.payloads();
        let stored = recorded.get(&sequence).map(Vec::as_slice).unwrap_or_default();
        // A crash may have cut the output stream off in the middle of the last entry's outputs. So for
        // `last_recorded`, a prefix is enough.
        let is_same =
            if sequence == last_recorded { replayed.starts_with(stored) } else { replayed == stored };
        if !is_same {
            return Some(Failure::new(FailureKind::Diverged, "the outputs differ").at(sequence));
        }
    }
    None
}
