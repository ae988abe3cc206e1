//! Stores the last two snapshots as notes of the log, and keeps retention from removing the entries that they
//! need.

use disruptor_engine::{Error, HOLD_PREFIX, Position, Stream};
use disruptor_journal::Sequence;

use super::{Age, Snapshot};
use crate::base::failure::Failure;
use crate::stored::manifest::Manifest;
use crate::stored::outputs::Produced;

pub(crate) const NOTES: [&str; 2] = ["snapshot-0", "snapshot-1"];

/// Returns the sequence at which a new output stream must start, so that outputs have the same sequences on
/// all replicas. Pass it to [`Options::first_sequence`](crate::Options::first_sequence).
///
/// It is 0 unless retention has removed the start of the log, or a stage was resharded.
///
/// # Errors
/// Returns a [`Failure`] if the log or its snapshots can't be read.
pub fn first_output(log: &Stream) -> Result<Sequence, Failure> {
    let moved_at = last_move_of_states(log)?;
    let has_whole_log = log.first_sequence().map_err(Failure::storage)? == 0;
    if has_whole_log && moved_at == 0 {
        return Ok(0);
    }
    // A replay must begin at a snapshot, and can only compute the outputs after it. The older snapshot gives
    // more outputs, so prefer it. But a snapshot from before a reshard's move of the states is of no use,
    // because a replay from there wouldn't lead to the current states.
    let produced = match candidates(log)?.as_slice() {
        [_newest, older] if older.age.next >= moved_at => older.produced,
        [newest, ..] => newest.produced,
        [] => Produced::NONE,
    };
    Ok(produced.count as Sequence)
}

/// Returns the sequence at which a reshard has last moved states to other workers, or 0 if none has.
fn last_move_of_states(log: &Stream) -> Result<Sequence, Failure> {
    match Manifest::load(log) {
        Ok(manifest) => Ok(manifest.map_or(0, |manifest| manifest.moved_at())),
        // The manifest may be damaged. Fall back on the copy of it in the newest snapshot.
        Err(_) => Ok(candidates(log)?.first().map_or(0, |newest| newest.moved_at)),
    }
}

/// Like [`first_output`], for a new replica that only needs the outputs from the sequence `needed` on. The
/// replica can then start from the newest snapshot before that output, instead of replaying the whole log.
/// If there is no such snapshot, the result is that of `first_output`, and can be later than `needed`.
///
/// # Errors
/// Fails like [`first_output`].
pub fn first_output_for(log: &Stream, needed: Sequence) -> Result<Sequence, Failure> {
    let moved_at = last_move_of_states(log)?;
    for snapshot in candidates(log)? {
        // A replay from before a reshard's move of the states wouldn't lead to the current states.
        if snapshot.age.next < moved_at {
            break;
        }
        let next_output = snapshot.produced.count as Sequence;
        if next_output <= needed {
            return Ok(next_output);
        }
    }
    first_output(log)
}

/// Returns the sequence at which the newest snapshot ends, even if the log doesn't reach that far.
pub(crate) fn newest_snapshot(log: &Stream) -> Result<Sequence, Failure> {
    let mut newest = 0;
    for name in NOTES {
        // A note's own sequence is the end of the log when the note was written, not the end of the snapshot.
        // So read the snapshot's sequence from its contents.
        match log.note(name) {
            Ok(Some(bytes)) => newest = newest.max(Snapshot::head(&bytes).map_or(0, |head| head.cursor.next)),
            Ok(None) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(Failure::storage(error)),
        }
    }
    Ok(newest)
}

/// A stored snapshot from which the log can be replayed.
struct Candidate {
    note: usize,
    age: Age,
    /// The outputs up to the snapshot. Their count is the sequence of the next output.
    produced: Produced,
    /// Where a reshard had last moved states to other workers, according to the snapshot.
    moved_at: Sequence,
}

/// Returns the usable snapshots, the newest first. A snapshot is usable if its end lies within the log, so
/// that a replay can continue from there. Damaged notes are left out, and recovery reports them.
fn candidates(log: &Stream) -> Result<Vec<Candidate>, Failure> {
    let replayable = log.first_sequence().map_err(Failure::storage)?..=log.next_sequence();
    let mut candidates = Vec::new();
    for (note, name) in NOTES.into_iter().enumerate() {
        let snapshot = match log.note(name) {
            Ok(Some(bytes)) => Snapshot::decode(&bytes)?,
            Ok(None) | Err(Error::Damaged { .. }) => continue,
            Err(error) => return Err(Failure::storage(error)),
        };
        if replayable.contains(&snapshot.cursor.next) {
            let moved_at = snapshot.manifest.as_ref().map_or(0, Manifest::moved_at);
            candidates.push(Candidate { note, age: snapshot.age(), produced: snapshot.produced, moved_at });
        }
    }
    candidates.sort_by_key(|candidate| std::cmp::Reverse(candidate.age));
    Ok(candidates)
}

pub(crate) struct Store {
    log: Stream,
    /// Retention keeps the log from this position on.
    hold: Position,
    /// `None` means that the notes must be read again, because another leader may have replaced them.
    newest: Option<Stored>,
}

#[derive(Clone, Copy)]
struct Stored {
    /// The index in [`NOTES`].
    note: usize,
    /// The first sequence that the snapshot doesn't include.
    next: Sequence,
}

impl Store {
    pub(crate) fn open(log: &Stream) -> Result<Self, Failure> {
        let first = log.first_sequence().map_err(Failure::storage)?;
        // `hold` is a named position that only keeps retention from removing entries. If it is new, it starts
        // at `first`, and so keeps the whole log.
        let hold = log.position(&format!("{HOLD_PREFIX}snapshots"), first).map_err(Failure::storage)?;
        Ok(Self { log: log.clone(), hold, newest: None })
    }

    /// Stores a snapshot that ends at `next`, in place of the older of the two stored snapshots.
    pub(crate) fn save(&mut self, next: Sequence, bytes: &[u8]) -> Result<(), Failure> {
        let previous = self.newest.or_else(|| self.read_newest());
        // The two notes take turns, so the previous snapshot stays.
        let note = previous.map_or(0, |previous| 1 - previous.note);
        self.log.save_note(NOTES[note], bytes).map_err(Failure::storage)?;
        self.newest = Some(Stored { note, next });
        if let Some(previous) = previous {
            // Move the position from which retention keeps the log. The previous snapshot needs the entries
            // that follow it, and the detection of retried calls may need earlier ones.
            let kept_from = previous.next.min(self.first_kept_for_ids(next));
            assert!(kept_from <= next, "retention keeps the entries that follow the new snapshot");
            self.hold.advance(kept_from);
            self.hold.store().map_err(Failure::storage)?;
        }
        Ok(())
    }

    /// Returns the first entry to keep so that retried calls are still detected after a restart. The log then
    /// rereads the ids of its last `id_window` entries. `next` is the end of the new snapshot.
    fn first_kept_for_ids(&self, next: Sequence) -> Sequence {
        // A retention by age limits how long a call may be stored, so then no entry is kept just for its id.
        if self.log.retention_age().is_some() { next } else { next - self.log.id_window() }
    }

    /// Finds the newest usable snapshot in the notes. Returns `None` if there is none, if the notes can't be
    /// read, or if a snapshot has an unknown format. `save` may then overwrite that snapshot, which is safe:
    /// the service runs despite an unknown format only if the operator has set `ignore_snapshots`.
    fn read_newest(&self) -> Option<Stored> {
        let candidates = candidates(&self.log).ok()?;
        candidates.first().map(|newest| Stored { note: newest.note, next: newest.age.next })
    }
}
