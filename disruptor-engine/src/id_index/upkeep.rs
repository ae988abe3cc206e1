//! Merges the files of the index, rebuilds damaged ones, and removes those that have expired.

use std::fs;
use std::sync::Arc;
use std::time::Instant;

use disruptor_journal::Tail;
use disruptor_runtime::Sequence;

use super::file::{Durability, IdFile};
use super::unsaved::Unsaved;
use super::{IdIndex, LiveFile};
use crate::Error;
use crate::lock::lock;

/// A new id is looked up in the filter of every file, so this many files of similar size are merged.
const MERGED_FILES: usize = 4;

/// No merge makes a file with more records. A rebuild holds them all in memory.
const MAX_RECORDS: usize = 8 << 20;

/// Whether merging these files at least triples the events of each. That limits how often a record is copied.
fn is_worth_merging(live_files: &[LiveFile]) -> bool {
    let events = live_files.iter().map(|live| live.file.events.end - live.file.events.start);
    let records: usize = live_files.iter().map(|live| live.file.record_count).sum();
    records <= MAX_RECORDS && events.clone().max().unwrap_or(0) * 3 <= events.sum()
}

fn remove_files(live_files: Vec<LiveFile>) {
    for live in live_files {
        // If the file remains, the next opening removes it.
        let _ = fs::remove_file(&live.file.path);
    }
}

impl IdIndex {
    /// Does one step of the upkeep, and returns whether there may be more to do. Only one thread may call
    /// this at a time. `has_room` says whether this many bytes fit on the disk.
    pub(crate) fn tidy(&self, tail: &Tail, has_room: impl Fn(usize) -> bool) -> Result<bool, Error> {
        self.remove_expired(tail);
        let live_files = lock(&self.live_files);
        if let Some(damaged) = live_files.list.iter().find(|live| live.file.is_damaged()) {
            let damaged = Arc::clone(&damaged.file);
            drop(live_files);
            return self.rebuild(&damaged, tail).map(|()| true);
        }
        let Some(parts) =
            live_files.list.windows(MERGED_FILES).find(|live_files| is_worth_merging(live_files))
        else {
            return Ok(false);
        };
        let expires_at = parts.iter().map(|live| live.expires_at).max().expect("there are parts");
        let parts: Vec<_> = parts.iter().map(|live| Arc::clone(&live.file)).collect();
        drop(live_files);
        if !has_room(parts.iter().map(|part| part.disk_bytes()).sum()) {
            return Ok(false);
        }
        match self.merge(&parts, expires_at) {
            // The next step rebuilds that part.
            Err(_) if parts.iter().any(|part| part.is_damaged()) => Ok(true),
            merged => merged.map(|()| true),
        }
    }

    fn merge(&self, parts: &[Arc<IdFile>], expires_at: Instant) -> Result<(), Error> {
        let events = parts[0].events.start..parts[parts.len() - 1].events.end;
        let record_count = parts.iter().map(|part| part.record_count).sum();
        let time = parts.iter().map(|part| part.time).max().expect("there are parts");
        let readers = parts.iter().map(|part| part.read_from(0).map_err(Error::io("read", &part.path)));
        let mut readers = readers.collect::<Result<Vec<_>, _>>()?;
        let next_record = || {
            let mut least = None;
            for (index, reader) in readers.iter_mut().enumerate() {
                if let Some(record) = reader.peek()?
                    && least.is_none_or(|(_, other)| record < other)
                {
                    least = Some((index, record));
                }
            }
            let (index, record) = least.expect("the records are counted");
            readers[index].advance();
            Ok(record)
        };
        let file = IdFile::new(&self.directory, events, record_count, time);
        // If a power failure damaged this file, the next opening would have to read all its events.
        let live = self.write(file, expires_at, Durability::Synced, next_record)?;
        let replaced = lock(&self.live_files).insert(live);
        remove_files(replaced);
        Ok(())
    }

    /// Writes a file again, from the journal.
    fn rebuild(&self, damaged: &IdFile, tail: &Tail) -> Result<(), Error> {
        let mut events = tail.follow(damaged.events.start.max(tail.first_sequence()?))?;
        let mut unsaved = Unsaved::default();
        while let Some(event) = events.next_event()?.filter(|event| event.sequence < damaged.events.end) {
            unsaved.add(event.sequence, event.bytes);
        }
        self.save(damaged.events.clone(), unsaved.records, Durability::Synced)
    }

    /// Removes the files whose time is up, unless they have ids that are still in the window.
    pub(crate) fn remove_expired(&self, tail: &Tail) {
        let (now, window_start) = (Instant::now(), tail.durable() - self.id_window);
        let is_expired = |live: &&LiveFile| live.expires_at <= now && live.file.events.end <= window_start;
        let end =
            lock(&self.live_files).list.iter().take_while(is_expired).last().map(|live| live.file.events.end);
        // Store the new beginning first. Otherwise the next opening would take the files for lost.
        if let Some(end) = end
            && self.store_first(&mut lock(&self.has_first_file), end).is_ok()
        {
            self.remove_before(end);
        }
    }

    /// Removes the files that have only events below `first`.
    pub(crate) fn remove_before(&self, first: Sequence) {
        let mut live_files = lock(&self.live_files);
        let count = live_files.list.partition_point(|live| live.file.events.end <= first);
        let removed = live_files.list.drain(..count).collect();
        live_files.fit_into_memory();
        drop(live_files);
        remove_files(removed);
    }

    pub(crate) fn has_files(&self) -> bool {
        !lock(&self.live_files).list.is_empty()
    }
}
