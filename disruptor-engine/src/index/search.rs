//! Lookups in the index. They return candidates, which the caller then reads from the journal.

use std::io;
use std::ops::Range;
use std::path::Path;

use disruptor_journal::{SegmentFile, Tail};
use disruptor_runtime::Sequence;

use super::file::{Entry, IndexFile};
use super::{Index, checksum, hash};
use crate::ConsumeError;

/// The order in which a lookup returns events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    OldestFirst,
    NewestFirst,
}

/// An event whose key has the requested hash. It is only a candidate, because two keys can have one hash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hit {
    pub(crate) sequence: Sequence,
    segment: u64,
    entry: Entry,
}

impl Hit {
    fn new(index_file: &IndexFile, entry: Entry) -> Self {
        Self {
            sequence: index_file.first + Sequence::from(entry.relative_sequence),
            segment: index_file.segment,
            entry,
        }
    }
}

/// Collects up to `max_hits` events in `range` whose key has this hash.
struct KeySearch {
    hash: u32,
    range: Range<Sequence>,
    direction: Direction,
    max_hits: usize,
    hits: Vec<Hit>,
}

impl KeySearch {
    /// Returns the part of `self.range` that lies within the file, relative to the file's first event.
    fn range_within(&self, index_file: &IndexFile) -> Range<u32> {
        let relative =
            |sequence: Sequence| (sequence.clamp(index_file.first, index_file.end) - index_file.first) as u32;
        relative(self.range.start)..relative(self.range.end)
    }

    /// Adds the hits among the buffer's `entries`, which must come in the direction of the search.
    fn scan_buffer(&mut self, buffer: &IndexFile, entries: impl Iterator<Item = Entry>) {
        let range = self.range_within(buffer);
        if range.is_empty() {
            return;
        }
        let hash = self.hash;
        let hits_left = self.max_hits - self.hits.len();
        let found = entries.filter(|entry| entry.hash == hash && range.contains(&entry.relative_sequence));
        self.hits.extend(found.take(hits_left).map(|entry| Hit::new(buffer, entry)));
    }

    fn scan_file(&mut self, index_file: &IndexFile, directory: &Path) -> io::Result<()> {
        let range = self.range_within(index_file);
        if range.is_empty() || self.hits.len() == self.max_hits || index_file.entry_count == 0 {
            return Ok(());
        }
        let mut reader = index_file.open(directory)?;
        // The entries are sorted by hash and then by sequence, so the hits are next to each other.
        match self.direction {
            Direction::OldestFirst => {
                let first_hit = reader.count_entries_before(self.hash, range.start)?;
                self.add_leading_hits(
                    index_file,
                    (first_hit..index_file.entry_count).map(|index| reader.entry(index)),
                )
            }
            Direction::NewestFirst => {
                let after_last_hit = reader.count_entries_before(self.hash, range.end)?;
                self.add_leading_hits(index_file, (0..after_last_hit).rev().map(|index| reader.entry(index)))
            }
        }
    }

    /// Adds these entries of a file as hits, until one doesn't match or the search has enough hits.
    fn add_leading_hits(
        &mut self,
        index_file: &IndexFile,
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<()> {
        let range = self.range_within(index_file);
        let hits_left = self.max_hits - self.hits.len();
        for entry in entries.take(hits_left) {
            let entry = entry?;
            if entry.hash != self.hash || !range.contains(&entry.relative_sequence) {
                break;
            }
            self.hits.push(Hit::new(index_file, entry));
        }
        Ok(())
    }
}

/// Where the journal has the first event of a block.
pub(crate) struct BlockStart {
    pub(crate) first: Sequence,
    pub(crate) segment: u64,
    /// The offset of the event's frame.
    pub(crate) frame: u32,
}

impl Index {
    /// Returns up to `max_hits` events in this range that may have this key.
    pub(crate) fn find_key(
        &self,
        key: &str,
        range: Range<Sequence>,
        direction: Direction,
        max_hits: usize,
    ) -> io::Result<Vec<Hit>> {
        // Entries store only the low 32 bits of the hash.
        let hash = hash(key.as_bytes()) as u32;
        let mut search = KeySearch { hash, range, direction, max_hits, hits: Vec::new() };
        match direction {
            Direction::OldestFirst => {
                for index_file in &self.files {
                    search.scan_file(index_file, &self.directory)?;
                }
                search.scan_buffer(&self.buffer, self.buffered_entries.iter().copied());
            }
            Direction::NewestFirst => {
                search.scan_buffer(&self.buffer, self.buffered_entries.iter().copied().rev());
                for index_file in self.files.iter().rev() {
                    search.scan_file(index_file, &self.directory)?;
                }
            }
        }
        Ok(search.hits)
    }

    /// Returns where the first block with an event at or after this time starts in the journal.
    pub(crate) fn find_time(&self, time: u64) -> io::Result<Option<BlockStart>> {
        let (index_file, block) = match self.files.iter().find(|index_file| index_file.max_time >= time) {
            Some(index_file) => (index_file, Some(index_file.open(&self.directory)?.block_at(time)?)),
            None => (&self.buffer, self.buffered_blocks.iter().copied().find(|block| block.max_time >= time)),
        };
        Ok(block.map(|block| BlockStart {
            first: index_file.first + Sequence::from(block.relative_sequence),
            segment: index_file.segment,
            frame: block.frame_offset,
        }))
    }
}

/// Reads the events of hits from the journal. It keeps the last segment open.
#[derive(Debug, Default)]
pub(crate) struct HitReader {
    segment: Option<SegmentFile>,
    bytes: Vec<u8>,
}

impl HitReader {
    /// Returns the stored event of a hit, which is read directly at its offset in the segment.
    pub(crate) fn read(&mut self, tail: &Tail, hit: &Hit) -> Result<&[u8], ConsumeError> {
        if self.segment.as_ref().is_none_or(|segment| segment.number() != hit.segment) {
            self.segment = tail.open_segment(hit.segment)?;
        }
        self.bytes.resize(hit.entry.length as usize, 0);
        if self
            .segment
            .as_ref()
            .is_none_or(|segment| segment.read_at(&mut self.bytes, hit.entry.offset).is_err())
            || checksum(&self.bytes) != hit.entry.checksum
        {
            // The direct read has failed, for example because the event was removed or is damaged. Read it by
            // its sequence instead, which returns either the event or the exact error.
            let sequence = hit.sequence;
            let mut events = tail.follow(sequence)?;
            let event = events.next_event()?.ok_or(ConsumeError::Closed { sequence })?;
            self.bytes = event.bytes.to_vec();
        }
        Ok(&self.bytes)
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }
}
