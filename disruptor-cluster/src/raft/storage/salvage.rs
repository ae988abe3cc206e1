//! Reads what is intact in a replica's files, for another replica or for a recovery. The replica may be
//! damaged, and open or closed. Everything here waits for the disk.

use std::io;
use std::sync::Arc;

use disruptor_engine::Sequence;
use disruptor_engine::replica::{Batch, ConsumerFiles};
use sha2::{Digest, Sha256};

use super::replica_directory::{ReplicaDirectory, log_name};
use super::wal::{self, Record};
use crate::raft::formats::message::{Reply, Wanted};
use crate::raft::formats::types::{
    Change, Content, Events, HistoryId, Id, ReplicaId, StoredEntry, next_index,
};
use crate::replication::repair;

/// The events in a former log that continue a stream. Any of them may have been acknowledged.
#[derive(Debug)]
pub(crate) struct Salvaged {
    pub(crate) batches: Vec<Arc<Batch>>,
    pub(crate) end: SalvagedEnd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SalvagedEnd {
    /// The entry with the last event.
    pub(crate) last: Id,
    /// The sequence after the last event.
    pub(crate) next: Sequence,
    /// The last event's SHA-256, by which it is compared with another history's.
    digest: [u8; 32],
}

impl SalvagedEnd {
    /// Whether `event` has the same bytes as the last salvaged event.
    pub(crate) fn is_last_event(&self, event: &[u8]) -> bool {
        self.digest[..] == Sha256::digest(event)[..]
    }
}

impl ReplicaDirectory {
    /// Reads the data that another replica wants for repairing its own files. `history` is the id of that
    /// replica's Raft log, and must match this replica's.
    pub(crate) fn salvage(&self, history: HistoryId, wanted: Wanted) -> io::Result<Reply> {
        let checkpoint = self.read_checkpoint()?;
        if checkpoint.known_history() != Some(history) {
            return Err(io::Error::other("the replica has another history"));
        }
        match wanted {
            // A journal has only committed events, so any replica of the same history can supply them.
            Wanted::Events(from) => self.salvage_journal(repair::Part::Events, from),
            Wanted::DeadLetters(from) => self.salvage_journal(repair::Part::DeadLetters, from),
            Wanted::Consumer(name, needed_entry) => {
                // The consumer's files must reflect the Raft log up to `needed_entry`. They reflect it at
                // least up to `checkpoint.applied`. But while this replica is still copying the leader's
                // stream (a catch-up), the files may be missing.
                let has_needed_entry = checkpoint.applied.last.is_some_and(|last| last >= needed_entry);
                if !has_needed_entry || self.is_mid_catch_up()? {
                    return Err(io::Error::other("the replica is behind"));
                }
                let files = ConsumerFiles::read(&self.directory, &name).map_err(io::Error::other)?;
                Ok(Reply::Files(files.into_files().map(|(name, it)| (name, it.into())).collect()))
            }
        }
    }

    /// Reads the journal of `part`, beginning at `from`. `part` must be `Events` or `DeadLetters`.
    fn salvage_journal(&self, part: repair::Part, from: Sequence) -> io::Result<Reply> {
        let journal = part.journal(&self.directory).expect("both parts have one");
        let batch = repair::salvage_events(&journal, from)?;
        // The second field of `Reply::Events` is for copying a leader's whole stream. A repair ignores it.
        Ok(Reply::Events(Events(Arc::new(batch)), from))
    }

    /// Whether the event with this sequence is intact in the log of the replica with this id.
    pub(super) fn log_has_event(&self, replica: ReplicaId, sequence: Sequence) -> io::Result<bool> {
        let log = self.log_directory(replica);
        Ok(log.try_exists()? && continuation(wal::salvage(&log)?, sequence).is_some())
    }

    /// Returns the events from the sequence `next` on that are in a former log, or `None` if there are none.
    /// A former log is one that this replica wrote before it took the id `current_id`.
    ///
    /// Damaged data is skipped. Any other read error is returned, because the unread log may hold events that
    /// were acknowledged.
    pub(crate) fn salvage_logs(&self, current_id: ReplicaId, next: Sequence) -> io::Result<Option<Salvaged>> {
        let logs = match self.list_logs() {
            Err(error) if repair::is_broken_file(&error) => return Ok(None),
            listed => listed?,
        };
        let mut continuations = Vec::new();
        for former_log in logs.iter().filter(|log| !log.ends_with(log_name(current_id))) {
            continuations.extend(continuation(wal::salvage(former_log)?, next));
        }
        // If several logs have such events, take those that end in the latest entry.
        Ok(continuations.into_iter().max_by_key(|salvaged| salvaged.end))
    }
}

/// Replays the records of a log, and returns the entries that no later record has replaced or removed.
fn remaining_entries(records: Vec<Record>) -> Vec<StoredEntry> {
    let mut entries: Vec<StoredEntry> = Vec::new();
    for record in records {
        match record {
            // An entry replaces the one with the same index, and all later ones.
            Record::Entry(entry) => {
                entries.truncate(entries.partition_point(|it| it.id.index < entry.id.index));
                entries.push(entry);
            }
            // Only the entries up to `last` stay, or none if it is `None`.
            Record::Truncate(last) => {
                entries.truncate(entries.partition_point(|it| it.id.index < next_index(last)));
            }
            Record::Vote(_) | Record::Committed(_) | Record::History(_) => {}
        }
    }
    entries
}

/// Returns the batches in a log's records that continue a stream from `next`, or `None` if there are none.
/// Records may be missing, so the result ends at the first gap in the events.
fn continuation(records: Vec<Record>, mut next: Sequence) -> Option<Salvaged> {
    let mut batches = Vec::new();
    let mut last_entry = None;
    for StoredEntry { id, content } in remaining_entries(records) {
        // Take a batch only if it contains `next`, the first event that is still needed. That skips the
        // batches that the stream has already, and those after a gap.
        if let Content::Change(Change::Events(Events(batch))) = content
            && (batch.first()..batch.end()).contains(&next)
        {
            next = batch.end();
            last_entry = Some(id);
            batches.push(batch);
        }
    }
    let last_event = batches.last()?.get(next - 1)?;
    let end = SalvagedEnd { last: last_entry?, next, digest: Sha256::digest(last_event).into() };
    Some(Salvaged { batches, end })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64, first: Sequence) -> Record {
        let batch = Batch::from_lengths(first, &[1, 1], b"ab").expect("the lengths are right");
        let content = Content::Change(Change::Events(Events(Arc::new(batch))));
        Record::Entry(StoredEntry { id: Id { term, leader: 1, index }, content })
    }

    #[test]
    fn a_former_log_counts_up_to_its_first_lost_or_replaced_event() {
        let end = |records, next| continuation(records, next).map(|it| (it.end.last.term, it.end.next));
        assert_eq!(end(vec![entry(1, 1, 0), entry(1, 2, 2), entry(1, 4, 6)], 1), Some((1, 4)));
        assert_eq!(end(vec![entry(1, 1, 0), entry(1, 2, 2), entry(2, 1, 0)], 0), Some((2, 2)));
        assert_eq!(end(vec![entry(1, 1, 0), Record::Truncate(None)], 0), None);
        assert_eq!(end(vec![entry(1, 2, 2)], 0), None);
    }
}
