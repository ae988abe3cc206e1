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
    pub(super) accepted_below: Sequence,
    pub(super) hashes_from: Sequence,
    pub(super) replays_from: Sequence,
    pub(super) build: u32,
    pub(super) outputs: &'a Path,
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

    /// Replays the rest of the log, and compares it with the recorded hashes of entries and snapshots, or
    /// with the output stream where there are no hashes yet. Returns the counts, and the first divergence
    /// that isn't accepted.
    pub(super) fn verify(
        mut self,
        compared: Compared<'_>,
    ) -> Result<(Verification, Option<Failure>), Failure> {
        let first = self.machine.next();
        let mut hashes = Hashes::new(first, compared.replays_from);
        let mut snapshot_hashes = SnapshotHashes::default();
        let mut report =
            Verification { first, next: first, calls: 0, unverified: 0, difference: None, starts: true };

        let mut unverified = BTreeMap::new();
        // The end of the last snapshot that this build couldn't save, and the failure.
        let mut unsaved = None;
        let mut divergence = None;
        while divergence.is_none()
            && let Some(Stepped { sequence, entry, results, machine }) = self.step()?
        {
            hashes.push(sequence, results.hash());
            for change in &machine.schedule_changes {
                hashes.push_schedule(sequence, change);
            }
            let is_call = matches!(entry, Entry::Call { .. });
            unverified.insert(sequence, Unverified { is_call, results });
            report.next = sequence + 1;
            report.calls += u64::from(is_call);
            let verified = match entry {
                Entry::Hashes(record) => {
                    let verified = hashes.verify(sequence, record);
                    // Keep only the entries that no record has covered yet.
                    unverified = unverified.split_off(&hashes.first());
                    verified
                }
                Entry::Snapshot => match machine.snapshot() {
                    Ok(snapshot) => {
                        let hash =
                            SnapshotHash { next: sequence + 1, build: compared.build, hash: snapshot.hash() };
                        snapshot_hashes.verify(hash)
                    }
                    Err(failure) => {
                        unsaved = Some((sequence + 1, failure));
                        Ok(())
                    }
                },
                Entry::SnapshotHash(hash) if hash.next > compared.hashes_from => {
                    // The leader's hash proves that the states could be saved here. So it is a failure if
                    // this build couldn't save them.
                    if let Some((_, failure)) = unsaved.take_if(|(next, _)| *next == hash.next) {
                        return Err(failure);
                    }
                    snapshot_hashes.verify(hash)
                }
                Entry::SnapshotHash(_)
                | Entry::Call { .. }
                | Entry::Tick
                | Entry::Version(_)
                | Entry::Session(..)
                | Entry::Received(_)
                | Entry::Channel(_) => Ok(()),
            };
            if sequence >= compared.accepted_below {
                divergence = verified.err();
            }
        }
        report.unverified = unverified.values().filter(|entry| entry.is_call).count() as u64;
        if divergence.is_none() {
            let unaccepted = unverified.split_off(&compared.accepted_below);
            divergence = differing_outputs(&unaccepted, compared.outputs);
        }
        Ok((report, divergence))
    }

    /// Describes a divergence with its entry's input and results. It replays up to that entry, because
    /// [`verify`](Self::verify) keeps only hashes.
    pub(super) fn explain(mut self, failure: Failure, stream: &Path) -> Result<Difference, Failure> {
        let sequence = failure.sequence.unwrap_or_default();
        let mut input = None;
        let mut results = Results::default();
        while self.machine.next() <= sequence
            && let Some(Stepped { entry, results: latest, .. }) = self.step()?
        {
            input = if let Entry::Call { input, .. } = entry { Some(input.to_vec()) } else { None };
            results = latest;
        }
        let recorded = recorded_outputs(stream, sequence..sequence + 1);
        let outputs = results.payloads();
        let recorded_outputs = recorded.map(|mut it| it.remove(&sequence).unwrap_or_default());
        let reason = match &recorded_outputs {
            Some(recorded) if *recorded != outputs => "the outputs differ".to_owned(),
            Some(_) if input.is_some() => "the reply, a message or an output's key differs".to_owned(),
            _ => failure.reason,
        };
        Ok(Difference { sequence, reason, input, reply: results.reply, outputs, recorded_outputs })
    }
}

/// Compares the outputs of the entries that have no hash in the log with the output stream, as a recovery
/// does. Returns the first divergence, or `None` if there is none or nothing can be compared. A crash may
/// have cut the stream short, so the last recorded entry may lack some of its outputs.
fn differing_outputs(entries: &BTreeMap<Sequence, Unverified>, stream: &Path) -> Option<Failure> {
    if !entries.values().any(|entry| entry.is_call || entry.results.outputs().next().is_some()) {
        return None;
    }
    let sequences = *entries.keys().next()?..*entries.keys().last()? + 1;
    // Without recorded outputs, there is nothing to compare.
    let recorded = recorded_outputs(stream, sequences)?;
    let last = *recorded.keys().last()?;
    for (&sequence, entry) in entries.range(..=last) {
        let own = entry.results.payloads();
        let recorded = recorded.get(&sequence).map_or(&[][..], Vec::as_slice);
        let is_same = if sequence == last { own.starts_with(recorded) } else { own == recorded };
        if !is_same {
            return Some(Failure::new(FailureKind::Diverged, "the outputs differ").at(sequence));
        }
    }
    None
}
