//! Stores the last two snapshots as notes of the log, and keeps retention from removing the entries that they
//! need.

use std::io::ErrorKind;

use disruptor_engine::{Error, HOLD_PREFIX, Position, Stream};
use disruptor_journal::Sequence;

use super::{Recency, Snapshot};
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
    let states_moved_at = last_move_of_states(log)?;
    let has_whole_log = log.first_sequence().map_err(Failure::storage)? == 0;
    if has_whole_log && states_moved_at == 0 {
        return Ok(0);
    }
    // A new replica must start from one of the two stored snapshots, and can only compute the outputs after
    // that snapshot. Prefer `older`, which yields more outputs, unless a reshard came after it.
    let produced = match usable_snapshots(log)?.as_slice() {
        [_newest, older] if older.recency.next >= states_moved_at => older.produced,
        [newest, ..] => newest.produced,
        [] => Produced::NONE,
    };
    Ok(produced.count as Sequence)
}

/// Returns the sequence at which a reshard has last moved states to other workers, or 0 if none has.
fn last_move_of_states(log: &Stream) -> Result<Sequence, Failure> {
    match Manifest::load(log) {
        Ok(manifest) => Ok(manifest.map_or(0, |manifest| manifest.states_moved_at())),
        // The manifest may be damaged. Fall back on the copy of it in the newest snapshot.
        Err(_) => Ok(usable_snapshots(log)?.first().map_or(0, |newest| newest.states_moved_at)),
    }
}

/// Like [`first_output`], but for a new replica that only needs the outputs from the sequence `needed` on.
///
/// The result is the first output after the newest snapshot that ends before the output `needed`. The replica
/// can start from that snapshot, instead of replaying the whole log. If there is no such snapshot, this
/// returns what `first_output` returns, which can be later than `needed`.
///
/// # Errors
/// Fails like [`first_output`].
pub fn first_output_for(log: &Stream, needed: Sequence) -> Result<Sequence, Failure> {
    let states_moved_at = last_move_of_states(log)?;
    for snapshot in usable_snapshots(log)? {
        // The loop goes from new to old. If a reshard came after this snapshot, it also came after the rest.
        // A replay can't repeat a move of the states, so an earlier snapshot is of no use.
        if snapshot.recency.next < states_moved_at {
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
pub(crate) fn read_newest_snapshot_end(log: &Stream) -> Result<Sequence, Failure> {
    let mut newest = 0;
    for name in NOTES {
        // Each snapshot is stored in a note, a named value beside the log. The note's own sequence only says
        // where the log ended when the note was written. So read the snapshot's end from its bytes.
        match log.note(name) {
            Ok(Some(bytes)) => {
                newest = newest.max(Snapshot::decode_head(&bytes).map_or(0, |head| head.cursor.next));
            }
            Ok(None) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(Failure::storage(error)),
        }
    }
    Ok(newest)
}

/// A stored snapshot from which the log can be replayed.
struct Candidate {
    note_index: usize,
    recency: Recency,
    /// The outputs up to the snapshot. Their count is the sequence of the next output.
    produced: Produced,
    /// Where a reshard had last moved states to other workers, according to the snapshot.
    states_moved_at: Sequence,
}

/// Returns the usable snapshots, the newest first. A snapshot is usable if its end lies within the log, so
/// that a replay can continue from there. Each snapshot is stored in a note, a named value beside the log. A
/// damaged note is skipped here, and the service's recovery reports it.
fn usable_snapshots(log: &Stream) -> Result<Vec<Candidate>, Failure> {
    let replayable = log.first_sequence().map_err(Failure::storage)?..=log.next_sequence();
    let mut candidates = Vec::new();
    for (note_index, name) in NOTES.into_iter().enumerate() {
        let snapshot = match log.note(name) {
            Ok(Some(bytes)) => Snapshot::decode(&bytes)?,
            Ok(None) | Err(Error::Damaged { .. }) => continue,
            Err(error) => return Err(Failure::storage(error)),
        };
        if replayable.contains(&snapshot.cursor.next) {
            let states_moved_at = snapshot.manifest.as_ref().map_or(0, Manifest::states_moved_at);
            let recency = snapshot.recency();
            candidates.push(Candidate { note_index, recency, produced: snapshot.produced, states_moved_at });
        }
    }
    candidates.sort_by_key(|candidate| std::cmp::Reverse(candidate.recency));
    Ok(candidates)
}

pub(crate) struct Store {
    log: Stream,
    /// Retention keeps the log from this position on.
    retention_hold: Position,
    /// `None` means that the notes must be read again, because another leader may have replaced them.
    newest: Option<Stored>,
}

#[derive(Clone, Copy)]
struct Stored {
    /// The index in [`NOTES`].
    note_index: usize,
    /// The first sequence that the snapshot doesn't include.
    next: Sequence,
}

impl Store {
    pub(crate) fn open(log: &Stream) -> Result<Self, Failure> {
        let first = log.first_sequence().map_err(Failure::storage)?;
        // `hold` is a named position that only keeps retention from removing entries. If it is new, it starts
        // at `first`, and so keeps the whole log.
        let hold = log.position(&format!("{HOLD_PREFIX}snapshots"), first).map_err(Failure::storage)?;
        Ok(Self { log: log.clone(), retention_hold: hold, newest: None })
    }

    /// Stores a snapshot that ends at `next`, in place of the older of the two stored snapshots.
    pub(crate) fn save(&mut self, next: Sequence, bytes: &[u8]) -> Result<(), Failure> {
        // A snapshot with an unknown format counts as none, and may be overwritten. That is safe: with such a
        // snapshot, the service runs only if the operator has set `ignore_snapshots`.
        let previous = self.newest.or_else(|| {
            usable_snapshots(&self.log)
                .ok()?
                .first()
                .map(|it| Stored { note_index: it.note_index, next: it.recency.next })
        });
        // `NOTES` names the two places for a snapshot. Use the place that doesn't hold `previous`.
        let note_index = previous.map_or(0, |previous| (previous.note_index + 1) % NOTES.len());
        let saved = self.log.save_note(NOTES[note_index], bytes);
        if saved.is_ok() {
            self.newest = Some(Stored { note_index, next });
        }
        // `previous` stays stored, so retention must keep the entries after it. On a full disk, the entries
        // of the snapshot that was to be replaced make room for the next attempt.
        let is_disk_full = matches!(&saved, Err(Error::Io { error, .. })
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        if let Some(previous) = previous
            && (saved.is_ok() || is_disk_full)
        {
            self.retention_hold.advance(previous.next.min(next));
            self.retention_hold.store().map_err(Failure::storage)?;
        }
        saved.map_err(Failure::storage)
    }

    /// Returns the position from which the stored snapshots need the log.
    pub(crate) fn hold(&self) -> Position {
        self.retention_hold.clone()
    }
}
