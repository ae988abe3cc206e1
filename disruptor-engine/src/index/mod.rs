//! The index of a stream, which finds events by key and by time.
//!
//! The index is a cache of the journal. It reads committed events back from the journal, so publishers never
//! wait for it. It collects them in a buffer, and writes each full buffer as a sorted file, a [`Run`]. A run
//! belongs to one segment, and is removed after that segment. Runs that are missing, damaged or stale are
//! rebuilt.
//!
//! A database such as `redb` would add to the binary, keep a file open for each pipeline, sync a second log,
//! and delete entries one by one for retention.
//!
//! | module | purpose |
//! |---|---|
//! | `run` | the files |
//! | `search` | the lookups |

mod run;
mod search;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use disruptor_journal::{EventLocation, Tail};
use disruptor_runtime::Sequence;
use twox_hash::XxHash64;

pub(crate) use search::{Direction, Hit, HitReader};

use crate::Error;
use crate::envelope::Event;
use crate::memory::{Account, Reservation, Use};
use run::{Block, Entry, Run};

/// The subdirectory of a stream that holds its index.
pub(crate) const DIRECTORY: &str = "index";

/// The buffer is written as a run once it has this many records. Lookups search the buffer linearly.
const MAX_BUFFERED_RECORDS: usize = 32 << 10;

/// A new block begins after this many bytes of events. A search by time reads one block.
const BLOCK_BYTES: u32 = 64 << 10;

/// The maximum number of bytes that one [`Index::extend`] reads.
const STEP_BYTES: usize = 4 << 20;

/// Runs of similar size are merged once there are this many.
const MERGE_FACTOR: u32 = 8;

/// All runs with fewer records than this count as the same size.
const MIN_TIER_RECORDS: u32 = 4 << 10;

/// Returns the hash of a key. Different keys can have the same hash, so lookups compare the key in the event.
#[inline]
pub(crate) fn hash(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}

#[inline]
fn checksum(event: &[u8]) -> u32 {
    XxHash64::oneshot(0, event) as u32
}

/// The loaded state of an index. It holds no open file.
#[derive(Debug)]
pub(crate) struct Index {
    directory: PathBuf,
    /// The oldest retained sequence when the index was loaded.
    first: Sequence,
    /// The runs from `first` on, without gaps.
    runs: Vec<Run>,
    /// Intact runs after a gap, the newest first. They are used again once the gap is filled.
    later: Vec<Run>,
    /// Describes the events after `runs`, whose records are in `entries` and `blocks`.
    buffer: Run,
    entries: Vec<Entry>,
    blocks: Vec<Block>,
    reservation: Reservation,
}

/// Returns the paths in the index's directory, which may not exist.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Removes the runs that have only events below `first`. A run that can't be removed is just never used.
pub(crate) fn remove_before(directory: &Path, first: Sequence) {
    for path in list(directory).unwrap_or_default() {
        if Run::end_of(&path).is_some_and(|end| end <= first) {
            let _ = fs::remove_file(path);
        }
    }
}

/// Returns the journal's checksum of the frame with the run's last event, or `None` if that frame can't be
/// read.
fn frame_checksum(tail: &Tail, run: &Run) -> Result<Option<u32>, Error> {
    Ok(tail.open_segment(run.segment)?.and_then(|segment| segment.frame_checksum(run.last_frame).ok()))
}

/// Returns the runs that match the journal, whose oldest event is `first`, and removes all other files. Files
/// that can't be read are ignored.
fn read_runs(directory: &Path, tail: &Tail, first: Sequence) -> Result<Vec<Run>, Error> {
    let mut runs = Vec::new();
    for path in list(directory).unwrap_or_default() {
        let Ok(decoded) = Run::read(&path) else { continue };
        if let Some(run) = decoded
            && run.path(directory) == path
            && (first..run.end).contains(&run.first)
            && run.end <= tail.durable()
            && frame_checksum(tail, &run)? == Some(run.frame_checksum)
        {
            runs.push(run);
        } else {
            let _ = fs::remove_file(path);
        }
    }
    Ok(runs)
}

/// Removes the file of each run that overlaps an earlier one. Returns the other runs, the oldest first.
fn remove_overlaps(directory: &Path, mut runs: Vec<Run>) -> Vec<Run> {
    // A crash during a merge leaves both the merged run and its parts. The merged run sorts first.
    runs.sort_unstable_by_key(|run| (run.first, -run.end));
    let mut kept: Vec<Run> = Vec::new();
    for run in runs {
        if kept.last().is_none_or(|last| last.end <= run.first) {
            kept.push(run);
        } else {
            let _ = fs::remove_file(run.path(directory));
        }
    }
    kept
}

impl Index {
    /// Loads the runs that match the journal, and removes all other files. Files that can't be read are
    /// ignored.
    pub(crate) fn load(directory: PathBuf, tail: &Tail, memory: &Account) -> Result<Self, Error> {
        let first = tail.first_sequence()?;
        let mut later = remove_overlaps(&directory, read_runs(&directory, tail, first)?);
        later.reverse();
        let buffer = Run { first, end: first, ..Run::default() };
        let reservation = memory.empty(Use::Pipelines);
        let mut index = Self {
            directory,
            first,
            runs: Vec::new(),
            later,
            buffer,
            entries: Vec::new(),
            blocks: Vec::new(),
            reservation,
        };
        index.adopt_later_runs();
        Ok(index)
    }

    /// Returns the oldest retained sequence.
    pub(crate) fn first(&self) -> Sequence {
        self.first
    }

    /// Returns the sequence below which every event is indexed.
    pub(crate) fn end(&self) -> Sequence {
        self.buffer.end
    }

    /// Whether retention has removed events since the index was loaded.
    pub(crate) fn is_outdated(&self, tail: &Tail) -> Result<bool, Error> {
        // An empty index knows no segment whose removal it could check.
        if self.end() == self.first {
            return Ok(tail.first_sequence()? != self.first);
        }
        Ok(tail.open_segment(self.runs.first().unwrap_or(&self.buffer).segment)?.is_none())
    }

    /// Indexes more events below `limit`, but at most [`STEP_BYTES`]. It also stops after the first event of
    /// another segment. If the buffer gets full or reaches the runs in `later`, it stops and writes it.
    ///
    /// # Errors
    /// The outer error comes from the journal. The inner error means that the index can't be written.
    pub(crate) fn extend(&mut self, tail: &Tail, limit: Sequence) -> Result<io::Result<()>, Error> {
        let gap_end = self.later.last().map_or(Sequence::MAX, |run| run.first);
        let limit = limit.min(gap_end);
        let mut bytes = 0;
        let mut events = tail.follow_near(self.end(), self.buffer.segment, self.buffer.last_frame)?;
        while self.end() < limit && bytes < STEP_BYTES && !self.is_full() {
            let Some((event, location)) = events.next_located()? else { break };
            let ends_segment = location.segment != self.buffer.segment && self.end() > self.first;
            if ends_segment && let Err(error) = self.finish_segment(tail) {
                return Ok(Err(error));
            }
            self.add(event.bytes, location);
            bytes += event.bytes.len();
            if ends_segment {
                break;
            }
        }
        let held = self.entries.capacity() * size_of::<Entry>() + self.blocks.capacity() * size_of::<Block>();
        self.reservation.resize(held);
        Ok(if self.is_full() || self.end() == gap_end { self.flush(tail) } else { Ok(()) })
    }

    /// Writes the buffer, because a run belongs to one segment, and merges all runs of the buffer's segment.
    fn finish_segment(&mut self, tail: &Tail) -> io::Result<()> {
        self.flush(tail)?;
        let ends_segment = true;
        self.merge(ends_segment)
    }

    fn is_full(&self) -> bool {
        self.entries.len() + self.blocks.len() >= MAX_BUFFERED_RECORDS
    }

    /// Adds the next event to the buffer.
    #[inline]
    fn add(&mut self, event: &[u8], location: EventLocation) {
        let EventLocation { segment, frame, offset, .. } = location;
        let number = (self.buffer.end - self.buffer.first) as u32;
        if let Some(key) = Event::key_of(event) {
            let hash = hash(key) as u32;
            let length = event.len() as u32;
            self.entries.push(Entry { hash, number, offset, length, checksum: checksum(event) });
        }
        let max_time = self.buffer.max_time.max(Event::time_of(event).unwrap_or(0));
        match self.blocks.last_mut() {
            Some(block) if frame - block.frame < BLOCK_BYTES => block.max_time = max_time,
            _ => self.blocks.push(Block { number, frame, max_time }),
        }
        self.buffer = Run { end: self.buffer.end + 1, segment, max_time, last_frame: frame, ..self.buffer };
    }

    /// Writes the buffer as a run, before the index is dropped. A buffer with at most one block isn't
    /// written, because so few events are quick to index again.
    pub(crate) fn save(&mut self, tail: &Tail) {
        if self.blocks.len() > 1 {
            // If the write fails, the next lookup indexes these events again.
            let _ = self.flush(tail);
        }
    }

    /// Writes the buffer as a run, and merges the newest runs if there are enough of them.
    fn flush(&mut self, tail: &Tail) -> io::Result<()> {
        if !self.blocks.is_empty() {
            let checksum = frame_checksum(tail, &self.buffer).map_err(io::Error::other)?;
            let entries = self.entries.len() as u32;
            let blocks = self.blocks.len() as u32;
            let frame_checksum = checksum.ok_or(ErrorKind::NotFound)?;
            let run = Run { frame_checksum, entries, blocks, ..self.buffer };
            self.entries.sort_unstable_by_key(Entry::order);
            run.write(&self.directory, &mut |writer| {
                for entry in &self.entries {
                    writer.add_entry(*entry)?;
                }
                for block in &self.blocks {
                    writer.add_block(*block)?;
                }
                Ok(())
            })?;
            self.entries.clear();
            self.blocks.clear();
            self.push(run);
        }
        self.adopt_later_runs();
        let ends_segment = false;
        self.merge(ends_segment)
    }

    /// Appends a run, and begins an empty buffer after it.
    fn push(&mut self, run: Run) {
        self.buffer = Run { first: run.end, max_time: 0, ..run };
        self.runs.push(run);
    }

    /// Moves the runs from `later` back into use, once the index has filled the gap before them.
    fn adopt_later_runs(&mut self) {
        while let Some(run) = self.later.pop_if(|run| run.first == self.buffer.end) {
            self.push(run);
        }
    }

    /// Merges the newest runs if there are many of similar size. At the end of a segment, this merges all the
    /// segment's runs.
    fn merge(&mut self, ends_segment: bool) -> io::Result<()> {
        let tier = |run: &Run| (run.records() / MIN_TIER_RECORDS).max(1).ilog(MERGE_FACTOR);
        while let Some(last) = self.runs.last() {
            let is_part =
                |run: &&Run| run.segment == last.segment && (ends_segment || tier(run) <= tier(last));
            let count = self.runs.iter().rev().take_while(is_part).count();
            let min_runs = if ends_segment { 2 } else { MERGE_FACTOR as usize };
            if count < min_runs {
                break;
            }
            let start = self.runs.len() - count;
            let merged = Run::merge(&self.runs[start..], &self.directory)?;
            for part in self.runs.splice(start.., [merged]) {
                // If the file remains, the next load removes it.
                let _ = fs::remove_file(part.path(&self.directory));
            }
        }
        Ok(())
    }
}
