//! Lookups in the index. They return candidates, which the caller then reads from the journal.

use std::io;
use std::ops::Range;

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
        let mut hits = Vec::new();
        let is_reversed = direction == Direction::NewestFirst;
        // The buffer has the newest events, so it counts as one more run, for which `stored` is `None`.
        for step in 0..=self.runs.len() {
            let stored = self.runs.get(if is_reversed { self.runs.len() - step } else { step });
            let run: &Run = stored.unwrap_or(&self.buffer);
            let number = |sequence: Sequence| (sequence.clamp(run.first, run.end) - run.first) as u32;
            let numbers = number(range.start)..number(range.end);
            let wanted = max_hits - hits.len();
            if numbers.is_empty() || wanted == 0 || stored.is_some_and(|run| run.entries == 0) {
                continue;
            }
            let is_hit = |entry: &Entry| entry.hash == hash && numbers.contains(&entry.number);
            let hit = |entry: Entry| Hit {
                sequence: run.first + Sequence::from(entry.number),
                segment: run.segment,
                entry,
            };
            if stored.is_none() {
                let found = self.entries.iter().copied().filter(is_hit).map(hit);
                if is_reversed {
                    hits.extend(found.rev().take(wanted))
                } else {
                    hits.extend(found.take(wanted))
                }
                continue;
            }
            let mut reader = run.open(&self.directory)?;
            let start = reader.entries_before(hash, if is_reversed { numbers.end } else { numbers.start })?;
            let available = if is_reversed { start } else { run.entries - start };
            for step in (0..available).take(wanted) {
                let entry = reader.entry(if is_reversed { start - 1 - step } else { start + step })?;
                if !is_hit(&entry) {
                    break;
                }
                hits.push(hit(entry));
            }
        }
        Ok(hits)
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
