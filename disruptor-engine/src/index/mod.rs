//! The index of a stream, which finds events by key and by time.
//!
//! The index is a cache of the journal. It reads committed events back from the journal, so publishers never
//! wait for it. It collects them in a buffer, and writes each full buffer as a sorted [`IndexFile`]. A file
//! belongs to one segment, and is removed after that segment. Files that are missing, damaged or stale are
//! rebuilt.
//!
//! The index has its own files because a database such as `redb` would add to the binary, keep a file open
//! for each pipeline, sync a second log, and delete entries one by one for retention.
//!
//! | module | purpose |
//! |---|---|
//! | `file` | the files |
//! | `search` | the lookups |

mod file;
mod search;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use disruptor_journal::{EventLocation, Follow, Tail};
use disruptor_runtime::Sequence;
use twox_hash::XxHash64;

pub(crate) use search::{Direction, Hit, HitReader};

use crate::Error;
use crate::envelope::Event;
use crate::memory::{Account, Reservation, Use};
use file::{Block, Entry, IndexFile};

/// The subdirectory of a stream that holds its index.
pub(crate) const DIRECTORY: &str = "index";

/// The buffer is written as a file once it has this many records. Lookups search the buffer linearly.
const MAX_BUFFERED_RECORDS: usize = 32 << 10;

/// A new block begins after this many bytes of events. A search by time reads one block.
const BLOCK_BYTES: u32 = 64 << 10;

/// The maximum number of bytes that one [`Index::extend`] reads.
const STEP_BYTES: usize = 4 << 20;

/// Files of similar size are merged once there are this many.
const MERGE_FACTOR: u32 = 8;

/// All files with fewer records than this count as the same size.
const MIN_TIER_RECORDS: u32 = 4 << 10;

/// Returns the hash of a key. Different keys can have the same hash, so lookups compare the key in the event.
#[inline]
pub(crate) fn hash(key: &[u8]) -> u64 {
    XxHash64::oneshot(0, key)
}

/// Returns the checksum that an entry stores, with which a lookup verifies the bytes that it reads from a
/// segment.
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
    /// The files from `first` on, without gaps.
    files: Vec<IndexFile>,
    /// Intact files after a gap, the newest first. They are used again once the gap is filled.
    files_after_gap: Vec<IndexFile>,
    /// Describes the events after `files`, whose records are only in memory.
    buffer: IndexFile,
    buffered_entries: Vec<Entry>,
    buffered_blocks: Vec<Block>,
    reservation: Reservation,
}

/// Returns the paths in the index's directory, which may not exist.
pub(crate) fn paths_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Removes the files that have only events below `first`. A file that can't be removed is just never used.
pub(crate) fn remove_before(directory: &Path, first: Sequence) {
    for path in paths_in(directory).unwrap_or_default() {
        if IndexFile::end_of(&path).is_some_and(|end| end <= first) {
            let _ = fs::remove_file(path);
        }
    }
}

/// Returns the journal's checksum of the frame with the file's last event, or `None` if that frame can't be
/// read.
fn frame_checksum(tail: &Tail, index_file: &IndexFile) -> Result<Option<u32>, Error> {
    Ok(tail
        .open_segment(index_file.segment)?
        .and_then(|segment| segment.frame_checksum(index_file.last_frame).ok()))
}

/// Returns the files in `directory` that match the journal, and removes the others. A file that can't be
/// read is skipped, and stays.
fn read_files(directory: &Path, tail: &Tail, first: Sequence) -> Result<Vec<IndexFile>, Error> {
    let mut files = Vec::new();
    for path in paths_in(directory).unwrap_or_default() {
        let Ok(file_if_intact) = IndexFile::read_head(&path) else { continue };
        if let Some(index_file) = file_if_intact
            && index_file.path(directory) == path
            && (first..index_file.end).contains(&index_file.first)
            && index_file.end <= tail.durable()
            // A journal only grows at its end. So if the file's last frame is unchanged, its earlier events
            // are too.
            && frame_checksum(tail, &index_file)? == Some(index_file.frame_checksum)
        {
            files.push(index_file);
        } else {
            let _ = fs::remove_file(path);
        }
    }
    Ok(files)
}

/// Returns a number that is the same for files of similar size. The files of each class are about
/// `MERGE_FACTOR` times as large as those of the class below.
fn size_class(index_file: &IndexFile) -> u32 {
    (index_file.record_count() / MIN_TIER_RECORDS).max(1).ilog(MERGE_FACTOR)
}

/// Removes each file that overlaps an earlier one. Returns the other files, the oldest first.
fn remove_overlaps(directory: &Path, mut files: Vec<IndexFile>) -> Vec<IndexFile> {
    // A crash during a merge leaves both the merged file and its parts. Among files with the same start, the
    // longest sorts first, so the merged file is kept.
    files.sort_unstable_by_key(|index_file| (index_file.first, std::cmp::Reverse(index_file.end)));
    let mut kept: Vec<IndexFile> = Vec::new();
    for index_file in files {
        if kept.last().is_some_and(|previous| index_file.first < previous.end) {
            let _ = fs::remove_file(index_file.path(directory));
        } else {
            kept.push(index_file);
        }
    }
    kept
}

impl Index {
    /// Loads the files that match the journal, and removes the others. A file that can't be read is
    /// skipped, and stays.
    pub(crate) fn load(directory: PathBuf, tail: &Tail, memory: &Account) -> Result<Self, Error> {
        let first = tail.first_sequence()?;
        // Put all files into `files_after_gap` at first, the newest first. `adopt_adjacent_files` below moves
        // the oldest ones to `files`, up to the first gap in their sequences.
        let mut files_after_gap = remove_overlaps(&directory, read_files(&directory, tail, first)?);
        files_after_gap.reverse();
        let buffer = IndexFile { first, end: first, ..IndexFile::default() };
        let reservation = memory.empty(Use::Pipelines);
        let mut index = Self {
            directory,
            first,
            files: Vec::new(),
            files_after_gap,
            buffer,
            buffered_entries: Vec::new(),
            buffered_blocks: Vec::new(),
            reservation,
        };
        index.adopt_adjacent_files();
        Ok(index)
    }

    /// Returns the oldest sequence that was retained when the index was loaded.
    pub(crate) fn first(&self) -> Sequence {
        self.first
    }

    /// Returns the sequence below which every event is indexed.
    pub(crate) fn end(&self) -> Sequence {
        self.buffer.end
    }

    /// Whether retention has removed events since the index was loaded.
    pub(crate) fn is_outdated(&self, tail: &Tail) -> Result<bool, Error> {
        // An empty index refers to no segment, so compare the oldest sequences.
        if self.end() == self.first {
            return Ok(tail.first_sequence()? != self.first);
        }
        // Retention removes the oldest segment first, so it is enough to check that one.
        let oldest_file = self.files.first().unwrap_or(&self.buffer);
        Ok(tail.open_segment(oldest_file.segment)?.is_none())
    }

    /// Indexes some more events below `limit`. It may stop earlier, to limit the work of one call.
    ///
    /// # Errors
    /// Returns `Err` if the journal can't be read, and `Ok(Err)` if the index can't be written.
    pub(crate) fn extend(&mut self, tail: &Tail, limit: Sequence) -> Result<io::Result<()>, Error> {
        // If the index has a gap, with intact files after it, stop where they begin.
        let oldest_file_after_gap = self.files_after_gap.last();
        let gap_end = oldest_file_after_gap.map_or(Sequence::MAX, |index_file| index_file.first);
        // Read on from the end of the index. The frame of the last indexed event is only a hint that speeds
        // up the search.
        let mut events = tail.follow_near(self.end(), self.buffer.segment, self.buffer.last_frame)?;
        let write_result = self.fill_buffer(tail, &mut events, limit.min(gap_end))?;
        if write_result.is_err() {
            return Ok(write_result);
        }
        let held = self.buffered_entries.capacity() * size_of::<Entry>()
            + self.buffered_blocks.capacity() * size_of::<Block>();
        self.reservation.resize(held);
        // Once the gap is filled, `flush` also puts the files after the gap back into use.
        if self.is_full() || self.end() == gap_end {
            return Ok(self.flush(tail));
        }
        Ok(Ok(()))
    }

    /// Adds the `events` below the sequence `limit` to the buffer. It may stop earlier, and always does after
    /// the first event of a new journal segment.
    ///
    /// Returns `Err` if the journal can't be read, and `Ok(Err)` if the index can't be written.
    fn fill_buffer(
        &mut self,
        tail: &Tail,
        events: &mut Follow,
        limit: Sequence,
    ) -> Result<io::Result<()>, Error> {
        let mut bytes = 0;
        while self.end() < limit && bytes < STEP_BYTES && !self.is_full() {
            let Some((event, location)) = events.next_located()? else { break };
            // `buffer.segment` is the segment of the last indexed event, so an empty index has none.
            let has_events = self.end() > self.first;
            if has_events && location.segment != self.buffer.segment {
                return Ok(self.end_segment_and_add(tail, event.bytes, location));
            }
            self.add(event.bytes, location);
            bytes += event.bytes.len();
        }
        Ok(Ok(()))
    }

    /// Merges the index of the current journal segment into one file. Then adds `event`, the first event of
    /// the next segment.
    fn end_segment_and_add(&mut self, tail: &Tail, event: &[u8], location: EventLocation) -> io::Result<()> {
        // A file belongs to one segment, so the buffer must be written first.
        self.flush(tail)?;
        if let Some(last) = self.files.last() {
            let count =
                self.files.iter().rev().take_while(|index_file| index_file.segment == last.segment).count();
            if count > 1 {
                self.merge_newest_files(count)?;
            }
        }
        self.add(event, location);
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.buffered_entries.len() + self.buffered_blocks.len() >= MAX_BUFFERED_RECORDS
    }

    #[inline]
    fn add(&mut self, event: &[u8], location: EventLocation) {
        let relative_sequence = (self.buffer.end - self.buffer.first) as u32;
        if let Some(key) = Event::key_of(event) {
            self.buffered_entries.push(Entry {
                // An entry has room for only half of the hash. Collisions are harmless, because lookups
                // compare the key in the event.
                hash: hash(key) as u32,
                relative_sequence,
                offset: location.offset,
                length: event.len() as u32,
                checksum: checksum(event),
            });
        }
        // `max_time` is a running maximum over the whole buffer. So the blocks are sorted by `max_time`, even
        // if the events' times are out of order.
        let max_time = self.buffer.max_time.max(Event::time_of(event).unwrap_or(0));
        self.buffer.max_time = max_time;
        match self.buffered_blocks.last_mut() {
            Some(block) if location.frame - block.frame_offset < BLOCK_BYTES => block.max_time = max_time,
            _ => {
                self.buffered_blocks.push(Block { relative_sequence, frame_offset: location.frame, max_time })
            }
        }
        self.buffer.end += 1;
        self.buffer.segment = location.segment;
        self.buffer.last_frame = location.frame;
    }

    /// Writes the buffer as a file, before the index is dropped. A buffer with at most one block isn't
    /// written, because so few events are quick to index again.
    pub(crate) fn save(&mut self, tail: &Tail) {
        if self.buffered_blocks.len() > 1 {
            // If the write fails, the next lookup indexes these events again.
            let _ = self.flush(tail);
        }
    }

    /// Writes the buffer as a file. If that closes a gap in the index, the files after the gap go back into
    /// use. Then merges the newest files if there are enough of them.
    fn flush(&mut self, tail: &Tail) -> io::Result<()> {
        // Every event is in a block, so a buffer without blocks is empty.
        if !self.buffered_blocks.is_empty() {
            let index_file = self.write_buffer(tail)?;
            self.buffered_entries.clear();
            self.buffered_blocks.clear();
            self.push_file(index_file);
        }
        self.adopt_adjacent_files();
        self.merge_similar_files()
    }

    fn write_buffer(&mut self, tail: &Tail) -> io::Result<IndexFile> {
        let checksum = frame_checksum(tail, &self.buffer).map_err(io::Error::other)?;
        let index_file = IndexFile {
            // There is no checksum if the segment is gone, or the frame can't be read.
            frame_checksum: checksum.ok_or(ErrorKind::NotFound)?,
            entry_count: self.buffered_entries.len() as u32,
            block_count: self.buffered_blocks.len() as u32,
            ..self.buffer
        };
        self.buffered_entries.sort_unstable_by_key(Entry::order);
        index_file.write(&self.directory, &mut |writer| {
            for entry in &self.buffered_entries {
                writer.add_entry(*entry)?;
            }
            for block in &self.buffered_blocks {
                writer.add_block(*block)?;
            }
            Ok(())
        })?;
        Ok(index_file)
    }

    fn push_file(&mut self, index_file: IndexFile) {
        // Even an empty buffer must say where the last indexed event is in the journal, because indexing
        // continues from there. So `..index_file` keeps `segment` and `last_frame`.
        self.buffer = IndexFile { first: index_file.end, max_time: 0, ..index_file };
        self.files.push(index_file);
    }

    fn adopt_adjacent_files(&mut self) {
        while let Some(index_file) =
            self.files_after_gap.pop_if(|index_file| index_file.first == self.buffer.end)
        {
            self.push_file(index_file);
        }
    }

    /// Merges the newest files into one, if at least `MERGE_FACTOR` of them are mergeable.
    fn merge_similar_files(&mut self) -> io::Result<()> {
        // A merge makes the last file larger, so older, larger files may then be mergeable with it.
        while let Some(last) = self.files.last() {
            let is_mergeable = |index_file: &&IndexFile| {
                index_file.segment == last.segment && size_class(index_file) <= size_class(last)
            };
            let count = self.files.iter().rev().take_while(is_mergeable).count();
            if count < MERGE_FACTOR as usize {
                break;
            }
            self.merge_newest_files(count)?;
        }
        Ok(())
    }

    /// Replaces the newest `count` files with one.
    fn merge_newest_files(&mut self, count: usize) -> io::Result<()> {
        let start = self.files.len() - count;
        let merged = IndexFile::merge(&self.files[start..], &self.directory)?;
        for part in self.files.splice(start.., [merged]) {
            // If the file remains, the next load removes it.
            let _ = fs::remove_file(part.path(&self.directory));
        }
        Ok(())
    }
}
