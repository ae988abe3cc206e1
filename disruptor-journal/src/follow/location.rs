//! Reads an event directly from its location in a segment, for indexes that are built from the journal.

use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::{Follow, Source, Tail};
use crate::error::Error;
use crate::format::names::Name;
use crate::format::reader::SegmentReader;
use crate::format::segment::HEAD;
use crate::recover::{Index, Surveyed};
use crate::replay::{Event, Replay};

/// The offset of the checksum in a frame's head.
const CHECKSUM_OFFSET: u32 = 4;

/// Where an event is stored. A segment has at most 1 GiB, so its offsets fit into 32 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventLocation {
    /// The number of the segment.
    pub segment: u64,
    /// The offset of the event's frame in the segment.
    pub frame: u32,
    /// The offset of the event's bytes in the segment.
    pub offset: u32,
}

/// A segment that is open for reads at known offsets. These reads don't verify the frame's checksum, and
/// retention may recycle the file at any time, so the caller must verify the bytes.
#[derive(Debug)]
pub struct SegmentFile(SegmentReader);

impl SegmentFile {
    /// The number of the segment.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.0.head.id
    }

    /// Fills the buffer with the bytes at this offset.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn read_at(&self, buffer: &mut [u8], offset: u32) -> Result<(), Error> {
        self.0.file.read_exact_at(buffer, offset.into()).map_err(Error::io("read", &self.0.path))
    }

    /// Returns the stored checksum of the frame at this offset. The checksum covers the journal's id, so it
    /// distinguishes the frame from a frame that was written after a truncation or in another journal.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn frame_checksum(&self, frame: u32) -> Result<u32, Error> {
        let mut bytes = [0; 4];
        self.read_at(&mut bytes, frame.saturating_add(CHECKSUM_OFFSET)).map(|()| u32::from_le_bytes(bytes))
    }
}

impl Follow {
    /// Like [`next_event`](Self::next_event), but also returns where the event is stored.
    ///
    /// # Errors
    /// The same as [`next_event`](Self::next_event).
    #[inline]
    pub fn next_located(&mut self) -> Result<Option<(Event<'_>, EventLocation)>, Error> {
        if self.replay.next_sequence() == self.replay.end() && !self.has_more()? {
            return Ok(None);
        }
        let (segment, frame, offset) = self.replay.locate_next()?;
        let location = EventLocation { segment, frame: frame as u32, offset: offset as u32 };
        Ok(self.replay.next_event()?.map(|event| (event, location)))
    }
}

impl Tail {
    /// Opens a segment for reads at known offsets. Returns `None` if the segment doesn't exist.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Damaged`].
    pub fn open_segment(&self, number: u64) -> Result<Option<SegmentFile>, Error> {
        match SegmentReader::open(&Name::Segment(number).within(&self.location.directory()?), number) {
            Err(Error::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
            opened => opened.map(|reader| Some(SegmentFile(reader))),
        }
    }

    /// Like [`follow`](Self::follow), but the search for the event begins at the frame with this offset in
    /// this segment. A wrong offset or segment only makes the search slower.
    ///
    /// # Errors
    /// The same as [`follow`](Self::follow).
    pub fn follow_near(&self, from: Sequence, segment: u64, frame: u32) -> Result<Follow, Error> {
        let near = || {
            let directory = self.location.directory()?;
            let path = Name::Segment(segment).within(&directory);
            let head = SegmentReader::open(&path, segment)?.head;
            let index = Index(vec![(from, frame.into())]);
            let start = Surveyed { path, head, first: from, end: from, end_offset: HEAD, frames: 0, index };
            let mut replay = Replay::new(&[start], from, from, Some(Arc::clone(&self.shared)))?;
            replay.follows = Some(directory);
            replay.extend_to(self.durable())?;
            Ok(Follow { replay, source: Source::Writer(Arc::clone(&self.shared)), watch: None })
        };
        if from < self.durable() { near().or_else(|_: Error| self.follow(from)) } else { self.follow(from) }
    }
}
