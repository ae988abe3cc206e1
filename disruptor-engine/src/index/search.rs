//! Lookups in the index. They return candidates, which the caller then reads from the journal.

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
    /// Returns the part of the range that this run has, counted from the run's first event.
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

    /// Adds the hits in a run's file. Its entries are sorted, so the hits are next to each other.
    fn scan_run(&mut self, run: &Run, directory: &Path) -> io::Result<()> {
        let numbers = self.numbers_in(run);
        let wanted = self.max_hits - self.hits.len();
        if numbers.is_empty() || wanted == 0 || run.entries == 0 {
            return Ok(());
        }
        let mut reader = run.open(directory)?;
        let candidates: &mut dyn Iterator<Item = u32> = match self.direction {
            Direction::OldestFirst => &mut (reader.entries_before(self.hash, numbers.start)?..run.entries),
            Direction::NewestFirst => &mut (0..reader.entries_before(self.hash, numbers.end)?).rev(),
        };
        for index in candidates.take(wanted) {
            let entry = reader.entry(index)?;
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
        let (run, block) = match self.runs.iter().find(|run| run.max_time >= time) {
            Some(run) => (run, Some(run.open(&self.directory)?.block_at(time)?)),
            None => (&self.buffer, self.blocks.iter().copied().find(|block| block.max_time >= time)),
        };
        Ok(block.map(|block| BlockStart {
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
    /// Returns the stored event.
    pub(crate) fn read(&mut self, tail: &Tail, hit: &Hit) -> Result<&[u8], ConsumeError> {
        if self.segment.as_ref().is_none_or(|segment| segment.number() != hit.segment) {
            self.segment = tail.open_segment(hit.segment)?;
        }
        self.bytes.resize(hit.entry.length as usize, 0);
        let is_read =
            self.segment.as_ref().is_some_and(|it| it.read_at(&mut self.bytes, hit.entry.offset).is_ok());
        if !is_read || checksum(&self.bytes) != hit.entry.checksum {
            // The event was removed or is damaged. An ordinary read of the journal reports the exact error.
            let sequence = hit.sequence;
            let mut events = tail.follow(hit.sequence)?;
            self.bytes = events.next_event()?.ok_or(ConsumeError::Closed { sequence })?.bytes.to_vec();
        }
        Ok(&self.bytes)
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.bytes.capacity()
    }
}
