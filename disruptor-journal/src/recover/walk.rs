//! Follows the chain of frames from segment to segment, and tracks which part of it may not be on disk.
//!
//! Reading a file may return data that isn't on the disk. When Linux cannot write a page, it reports the
//! error to one sync and marks the page clean. Reads still return the page, and later syncs succeed. Data is
//! known to be on disk only if a later frame declares it durable.

use std::collections::VecDeque;
use std::ops::Range;

use disruptor_runtime::Sequence;

use super::index::INDEX_INTERVAL_BYTES;
use super::{Chain, Surveyed};
use crate::error::Error;
use crate::format::reader::{SegmentReader, Stand};
use crate::format::segment;

/// A position in the chain of frames, and the state of the chain up to that position.
#[derive(Clone, Copy, Debug)]
struct Point {
    /// The segment, as an index into the readers.
    segment: usize,
    at: u64,
    /// The number of frames in the segment before this position.
    frames: u64,
    chain: Chain,
}

/// The progress of a scan along the chain of frames.
#[derive(Debug)]
pub(super) struct Walk {
    /// The segments of the chain. The chain ends in the last of them.
    pub(super) segments: Vec<Surveyed>,
    pub(super) chain: Chain,
    /// The offset in the last segment at which the next frame is expected.
    pub(super) at: u64,
    /// Events from this sequence on are ignored, because they may not be on the disk.
    pub(super) limit: Sequence,
    /// The positions of the frames that may not be durable, in order. All data before the first position is
    /// durable.
    doubtful: VecDeque<Point>,
}

impl Walk {
    /// Starts at the first frame of this reader's segment. `segments` are the earlier segments, which are
    /// durable.
    pub(super) fn new(mut segments: Vec<Surveyed>, chain: Chain, reader: &SegmentReader) -> Self {
        segments.push(Surveyed::empty(reader, chain.next()));
        Self { segments, chain, at: segment::HEAD, limit: Sequence::MAX, doubtful: VecDeque::new() }
    }

    /// Follows the chain to its end. Calls `progress` with the size of each segment.
    pub(super) fn follow(
        &mut self,
        readers: &mut [(SegmentReader, Stand)],
        progress: super::Progress<'_>,
    ) -> Result<(), Error> {
        loop {
            let place = self.segments.len() - 1;
            let (reader, _) = &mut readers[place];
            while let Stand::Frame(frame) = reader.look(self.at)?
                && self.chain.takes(&frame)
                && frame.end() <= self.limit
            {
                self.doubt(frame.durable);
                let surveyed = &mut self.segments[place];
                if surveyed.frames == 0 {
                    surveyed.first = frame.first;
                }
                surveyed.frames += 1;
                surveyed.index.add(frame.first, self.at);
                self.chain.take(&frame);
                self.at += frame.size();
            }
            let surveyed = &mut self.segments[place];
            (surveyed.end, surveyed.end_offset) = (self.chain.next(), self.at);
            progress(surveyed.head.size);
            match readers.get(place + 1) {
                Some((next, Stand::Frame(frame))) if self.chain.takes(frame) && frame.end() <= self.limit => {
                    self.segments.push(Surveyed::empty(next, self.chain.next()));
                    self.at = segment::HEAD;
                }
                _ => return Ok(()),
            }
        }
    }

    /// Adds the current position to `doubtful`, and drops the positions that are now known to be durable.
    /// `durable` is the durable sequence from the head of the frame at this position.
    fn doubt(&mut self, durable: Sequence) {
        while self.doubtful.get(1).is_some_and(|next| next.chain.next() <= durable) {
            self.doubtful.pop_front();
        }
        let (segment, at) = (self.segments.len() - 1, self.at);
        if self
            .doubtful
            .back()
            .is_none_or(|last| last.segment < segment || at >= last.at + INDEX_INTERVAL_BYTES)
        {
            let frames = self.segments[segment].frames;
            self.doubtful.push_back(Point { segment, at, frames, chain: self.chain });
        }
    }

    /// The parts of the chain that may exist only in the page cache, with the indexes of their segments. The
    /// list is never empty.
    pub(super) fn doubtful(&self) -> impl Iterator<Item = (usize, Range<u64>)> {
        let last = self.segments.len() - 1;
        let (first, at) = self.doubtful.front().map_or((last, self.at), |point| (point.segment, point.at));
        (first..=last).map(move |place| {
            let from = if place == first { at } else { segment::HEAD };
            (place, from..self.segments[place].end_offset)
        })
    }

    /// Where the chain ends: the number of its segments, and the offset in the last one.
    pub(super) fn end(&self) -> (usize, u64) {
        (self.segments.len(), self.at)
    }

    /// Rereads the part of the chain that may not be durable. Reads from the disk if `directly` is true, and
    /// otherwise through the page cache.
    pub(super) fn follow_again(
        &mut self,
        readers: &mut [(SegmentReader, Stand)],
        directly: bool,
    ) -> Result<(), Error> {
        let Some(&point) = self.doubtful.front() else { return Ok(()) };
        self.doubtful.truncate(1);
        (self.chain, self.at) = (point.chain, point.at);
        self.segments.truncate(point.segment + 1);
        let surveyed = &mut self.segments[point.segment];
        surveyed.frames = point.frames;
        surveyed.index.0.retain(|(_, at)| *at < point.at);
        for (reader, stand) in &mut readers[point.segment..] {
            reader.read_again(directly);
            *stand = reader.look(segment::HEAD)?;
        }
        self.follow(readers, &mut |_| {})
    }
}
