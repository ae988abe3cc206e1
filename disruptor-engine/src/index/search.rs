//! Lookups in the index. They return candidates, which the caller then reads from the journal.
//!
//! A `Run` is an index file for consecutive events of one segment. The *buffer* holds the same data in memory
//! for the newest events. An *entry* locates one event that has a key, and its `number` is the event's
//! sequence minus the run's first sequence. A *block* stands for consecutive events, and is for lookups by
//! time. A *frame* is a batch of events in a segment. A *hit* is only a candidate, because two keys can have
//! one hash.

use std::io;
use std::ops::Range;
use std::path::Path;

use disruptor_journal::{SegmentFile, Tail};
use disruptor_runtime::Sequence;

use super::run::{Entry, Run};
use super::{Index, checksum, hash};
use crate::ConsumeError;

/// The order in which a lookup returns events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    OldestFirst,
    NewestFirst,
}

/// An event whose key has the requested hash.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hit {
    pub(crate) sequence: Sequence,
    segment: u64,
    entry: Entry,
}

impl Hit {
    fn new(run: &Run, entry: Entry) -> Self {
        Self { sequence: run.first + Sequence::from(entry.number), segment: run.segment, entry }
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
    /// Returns the entry numbers of this run's events that are in `self.range`. The result is empty if the
    /// run has no such events.
    fn numbers_in(&self, run: &Run) -> Range<u32> {
        let number = |sequence: Sequence| (sequence.clamp(run.first, run.end) - run.first) as u32;
        number(self.range.start)..number(self.range.end)
    }

    /// Adds the hits among the buffer's `entries`, which must come in the direction of the search.
    fn scan_buffer(&mut self, buffer: &Run, entries: impl Iterator<Item = Entry>) {
        let numbers = self.numbers_in(buffer);
        if numbers.is_empty() {
            return;
        }
        let hash = self.hash;
        let wanted = self.max_hits - self.hits.len();
        let found = entries.filter(|entry| entry.hash == hash && numbers.contains(&entry.number));
        self.hits.extend(found.take(wanted).map(|entry| Hit::new(buffer, entry)));
    }

    /// Adds the hits in a run's file.
    fn scan_run(&mut self, run: &Run, directory: &Path) -> io::Result<()> {
        let numbers = self.numbers_in(run);
        let has_enough = self.hits.len() == self.max_hits;
        if numbers.is_empty() || has_enough || run.entries == 0 {
            return Ok(());
        }
        let mut reader = run.open(directory)?;
        // The entries are sorted by hash and number, so the hits are next to each other. `entries_before` is
        // a binary search, which finds the index of the first hit, or the index after the last one.
        match self.direction {
            Direction::OldestFirst => {
                let start = reader.entries_before(self.hash, numbers.start)?;
                self.add_leading_hits(run, (start..run.entries).map(|index| reader.entry(index)))
            }
            Direction::NewestFirst => {
                let end = reader.entries_before(self.hash, numbers.end)?;
                self.add_leading_hits(run, (0..end).rev().map(|index| reader.entry(index)))
            }
        }
    }

    /// Adds these entries of a run as hits, until one doesn't match or the search has enough hits.
    fn add_leading_hits(
        &mut self,
        run: &Run,
        entries: impl Iterator<Item = io::Result<Entry>>,
    ) -> io::Result<()> {
        let numbers = self.numbers_in(run);
        let wanted = self.max_hits - self.hits.len();
        for entry in entries.take(wanted) {
            let entry = entry?;
            if entry.hash != self.hash || !numbers.contains(&entry.number) {
                break;
            }
            self.hits.push(Hit::new(run, entry));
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
        // The buffer has the newest events.
        match direction {
            Direction::OldestFirst => {
                for run in &self.runs {
                    search.scan_run(run, &self.directory)?;
                }
                search.scan_buffer(&self.buffer, self.entries.iter().copied());
            }
            Direction::NewestFirst => {
                search.scan_buffer(&self.buffer, self.entries.iter().copied().rev());
                for run in self.runs.iter().rev() {
                    search.scan_run(run, &self.directory)?;
                }
            }
        }
        Ok(search.hits)
    }

    /// Returns the first block with an event at or after this time.
    pub(crate) fn find_time(&self, time: u64) -> io::Result<Option<BlockStart>> {
        // `max_time` is the latest event time up to the end of a run or a block. The buffer has the newest
        // events, so it is searched only if no run reaches `time`.
        let (run, block) = match self.runs.iter().find(|run| run.max_time >= time) {
            Some(run) => (run, Some(run.open(&self.directory)?.block_at(time)?)),
            None => (&self.buffer, self.blocks.iter().copied().find(|block| block.max_time >= time)),
        };
        Ok(block.map(|block| BlockStart {
            // `number` counts events, not blocks: it is the offset of the block's first event in the run.
            first: run.first + Sequence::from(block.number),
            segment: run.segment,
            frame: block.frame,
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
    /// Returns the stored event of a hit, which is read directly at its offset in the segment. `tail` gives
    /// read access to the journal.
    pub(crate) fn read(&mut self, tail: &Tail, hit: &Hit) -> Result<&[u8], ConsumeError> {
        let is_open = self.segment.as_ref().is_some_and(|segment| segment.number() == hit.segment);
        if !is_open {
            self.segment = tail.open_segment(hit.segment)?;
        }
        let is_intact = self.read_from_segment(&hit.entry);
        if !is_intact {
            // The direct read has failed, for example because the event was removed or is damaged. Read it by
            // its sequence instead, which returns either the event or the exact error.
            let sequence = hit.sequence;
            let mut events = tail.follow(sequence)?;
            let event = events.next_event()?.ok_or(ConsumeError::Closed { sequence })?;
            self.bytes = event.bytes.to_vec();
        }
        Ok(&self.bytes)
    }

    /// Reads an entry's event from the open segment into `bytes`. Returns false if the segment is missing,
    /// the read fails, or the checksum is wrong.
    fn read_from_segment(&mut self, entry: &Entry) -> bool {
        self.bytes.resize(entry.length as usize, 0);
        let Some(segment) = &self.segment else { return false };
        segment.read_at(&mut self.bytes, entry.offset).is_ok() && checksum(&self.bytes) == entry.checksum
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }
}
