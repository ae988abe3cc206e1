//! Replays the log once, and compares the results with the recorded ones.

use std::collections::BTreeMap;
use std::path::Path;

use disruptor_engine::Event;
use disruptor_journal::Sequence;

use super::directory::{recorded_outputs, unreadable};
use super::{Difference, Verification};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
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

/// An entry's sequence, the entry, its results, and the machine that has applied the entry.
type Stepped<'a, D> = (Sequence, Entry<'a>, Results, &'a mut Machine<D>);

impl<D: Declaration> Pass<D> {
    pub(super) fn step(&mut self) -> Result<Option<Stepped<'_, D>>, Failure> {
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

    /// Replays the rest of the log. Returns the counts, and the first divergence.
    pub(super) fn verify(
        mut self,
        compared: Compared<'_>,
    ) -> Result<(Verification, Option<Failure>), Failure> {
        let first = self.machine.next();
        let (mut hashes, mut snapshot_hashes) =
            (Hashes::new(first, compared.replays_from), SnapshotHashes::default());
        let mut report =
            Verification { first, next: first, calls: 0, unverified: 0, difference: None, starts: true };
        // The entries without a recorded hash so far: whether each is a call, and its outputs.
        let (mut unverified, mut unsaved, mut divergence) = (BTreeMap::new(), None, None);
        while divergence.is_none()
            && let Some((sequence, entry, results, machine)) = self.step()?
        {
            hashes.push(sequence, results.hash());
            machine.schedule_changes.iter().for_each(|change| hashes.push_schedule(sequence, change));
            let is_call = matches!(entry, Entry::Call { .. });
            unverified.insert(sequence, (is_call, results));
            (report.next, report.calls) = (sequence + 1, report.calls + u64::from(is_call));
            let verified = match entry {
                Entry::Hashes(record) => {
                    let verified = hashes.verify(sequence, record);
                    unverified = unverified.split_off(&hashes.first());
                    verified
                }
                Entry::Snapshot => match machine.snapshot() {
                    Ok(snapshot) => {
                        let (next, build, hash) = (sequence + 1, compared.build, snapshot.hash());
                        snapshot_hashes.verify(SnapshotHash { next, build, hash })
                    }
                    Err(failure) => {
                        unsaved = Some((sequence + 1, failure));
                        Ok(())
                    }
                },
                Entry::SnapshotHash(hash) if hash.next > compared.hashes_from => {
                    // The leader could save its states here, so it counts that this build can't.
                    if let Some((_, failure)) = unsaved.take_if(|(next, _)| *next == hash.next) {
                        return Err(failure);
                    }
                    snapshot_hashes.verify(hash)
                }
                _ => Ok(()),
            };
            divergence = verified.err().filter(|_| sequence >= compared.accepted_below);
        }
        report.unverified = unverified.values().filter(|(is_call, _)| *is_call).count() as u64;
        let outputs = || differing_outputs(&unverified.split_off(&compared.accepted_below), compared.outputs);
        Ok((report, divergence.or_else(outputs)))
    }

    /// Replays up to the entry that differs, because [`verify`](Self::verify) keeps only hashes.
    pub(super) fn explain(mut self, failure: Failure, outputs: &Path) -> Result<Difference, Failure> {
        let (sequence, mut reason) = (failure.sequence.unwrap_or_default(), failure.reason);
        let (mut input, mut results) = (None, Results::default());
        while self.machine.next() <= sequence
            && let Some((_, entry, latest, _)) = self.step()?
        {
            input = if let Entry::Call { input, .. } = entry { Some(input.to_vec()) } else { None };
            results = latest;
        }
        let recorded = recorded_outputs(outputs, sequence..sequence + 1);
        let (outputs, recorded_outputs) =
            (results.payloads(), recorded.map(|mut it| it.remove(&sequence).unwrap_or_default()));
        match &recorded_outputs {
            Some(recorded) if *recorded != outputs => "the outputs differ".clone_into(&mut reason),
            Some(_) if input.is_some() => {
                "the reply, a message or an output's key differs".clone_into(&mut reason)
            }
            _ => {}
        }
        Ok(Difference { sequence, reason, input, reply: results.reply, outputs, recorded_outputs })
    }
}

/// Compares the entries that have no hash with the output stream, as a recovery does. A crash may have cut
/// that stream short, even within an entry.
fn differing_outputs(entries: &BTreeMap<Sequence, (bool, Results)>, stream: &Path) -> Option<Failure> {
    entries.values().find(|(is_call, results)| *is_call || results.outputs().next().is_some())?;
    let recorded = recorded_outputs(stream, *entries.keys().next()?..*entries.keys().last()? + 1)?;
    let last = *recorded.keys().last()?;
    let differs = |(sequence, (_, results)): &(&Sequence, &(bool, Results))| {
        let (own, recorded) = (results.payloads(), recorded.get(sequence).map_or(&[][..], Vec::as_slice));
        if **sequence == last { !own.starts_with(recorded) } else { own != recorded }
    };
    let (sequence, _) = entries.range(..=last).find(differs)?;
    Some(Failure::new(FailureKind::Diverged, "the outputs differ").at(*sequence))
}
