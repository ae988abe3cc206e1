//! Reads a journal's events from any sequence on.

mod into;
mod reader;
mod resume;

use std::sync::Arc;

use disruptor_runtime::Sequence;

pub use reader::Reader;
pub(crate) use resume::{Handed, Resuming};

use crate::error::Error;
use crate::format::frame::{self, EVENT_HEAD, Frame, split_event};
use crate::format::reader::{SegmentReader, Stand};
use crate::format::segment::HEAD;
use crate::recover::{Chain, Surveyed, describe, index_file, locate};
use crate::shared::Shared;
use crate::storage::Directory;

/// A stored event, borrowed from the reader's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// Its sequence in the journal.
    pub sequence: Sequence,
    /// Its encoded bytes.
    pub bytes: &'a [u8],
}

/// Reads the events from a given sequence to where the journal ended when the replay was created. Checks
/// every checksum again.
///
/// [`next_event`](Self::next_event) returns borrowed events, whereas the [`Iterator`] returns copies.
#[derive(Debug)]
pub struct Replay {
    /// The segments that are still to be read, in reverse order.
    segments: Vec<Surveyed>,
    open: Option<Open>,
    /// The sequence of the next event, and the sequence after the last one.
    next: Sequence,
    end: Sequence,
    chain: Chain,
    handed: Option<Arc<Handed>>,
    pin: Option<(Arc<Shared>, u64)>,
    /// The directory in which a follower finds later segments.
    pub(crate) follows: Option<Directory>,
    /// Whether reads bypass the page cache, in the segments that are opened from now on.
    pub(crate) is_direct: bool,
}

/// The frame that is being read.
#[derive(Debug)]
struct Open {
    reader: SegmentReader,
    at: u64,
    frame: Option<Frame>,
    /// The offset of the next event in the frame's body, and how many events are left.
    offset: usize,
    left: u32,
}

impl Replay {
    /// Reads the events from `from` to `end`. If `writer` is given, retention keeps the segments during the
    /// replay.
    pub(crate) fn new(
        segments: &[Surveyed],
        from: Sequence,
        end: Sequence,
        writer: Option<Arc<Shared>>,
    ) -> Result<Self, Error> {
        let first = segments.first().map_or(0, |segment| segment.first);
        if from < first {
            return Err(Error::Gone { wanted: from, first });
        }
        if from > end {
            return Err(Error::Beyond { wanted: from, next: end });
        }
        // Find the last segment that begins at or before `from`. It must be the last one, because an empty
        // segment has the same first sequence as its successor.
        let place = segments.partition_point(|segment| segment.first <= from).saturating_sub(1);
        let mut segments = segments[place..].to_vec();
        let pin = writer.map(|shared| {
            let segment = segments[0].head.id;
            shared.pin(segment);
            (shared, segment)
        });
        segments.reverse();
        let mut replay = Self {
            segments,
            open: None,
            next: from,
            end,
            chain: Chain::default(),
            handed: None,
            pin,
            follows: None,
            is_direct: false,
        };
        if from < end {
            replay.seek()?;
        }
        Ok(replay)
    }

    /// Returns the next event's segment, the offset of its frame, and the offset of its bytes. The replay
    /// must not be at its end.
    #[inline]
    pub(crate) fn locate_next(&mut self) -> Result<(u64, u64, u64), Error> {
        loop {
            match &self.open {
                Some(open) if open.left > 0 => {
                    let offset = open.at + frame::HEAD + (open.offset + EVENT_HEAD) as u64;
                    return Ok((open.reader.head.id, open.at, offset));
                }
                _ => self.next_frame()?,
            }
        }
    }

    /// Extends the replay up to this sequence. All events below it are now durable.
    pub(crate) fn extend_to(&mut self, end: Sequence) -> Result<(), Error> {
        if end <= self.end {
            return Ok(());
        }
        self.end = end;
        match &mut self.open {
            // After the last frame, the buffer holds stale contents of the file.
            Some(open) => open.reader.forget_from(open.at + open.frame.as_ref().map_or(0, Frame::size)),
            None => self.seek()?,
        }
        Ok(())
    }

    /// The sequence after the frame of the event that was returned last.
    #[inline]
    pub(crate) fn frame_end(&self) -> Sequence {
        self.next + self.open.as_ref().map_or(0, |open| Sequence::from(open.left))
    }

    /// The size of the read buffer in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.open.as_ref().map_or(0, |open| open.reader.held_bytes())
    }

    /// Frees the read buffer. The next call reads the current frame again.
    pub(crate) fn release_memory(&mut self) {
        self.open.iter_mut().for_each(|open| open.reader.release_memory());
    }

    /// The sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// The sequence after the last event.
    #[must_use]
    pub fn end(&self) -> Sequence {
        self.end
    }

    /// Returns the next event, or `None` at the end.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the file has changed; [`Error::Gone`] if retention has removed the event;
    /// [`Error::Io`].
    #[inline]
    pub fn next_event(&mut self) -> Result<Option<Event<'_>>, Error> {
        if self.next >= self.end {
            return Ok(None);
        }
        while self.open.as_ref().is_none_or(|open| open.left == 0) {
            self.next_frame()?;
        }
        let sequence = self.next;
        if let Some(handed) = &self.handed {
            handed.hand(sequence);
        }
        self.next += 1;
        let open = self.open.as_mut().expect("a frame with events");
        open.event().map(|bytes| Some(Event { sequence, bytes }))
    }

    /// Finds the frame of the first event.
    fn seek(&mut self) -> Result<(), Error> {
        let (from, segment) = (self.next, self.segments.last().expect("where the event is"));
        let id = segment.head.id;
        let known = segment
            .index
            .at_or_before(from)
            .or_else(|| index_file::read(&segment.path, segment.head.journal, id)?.at_or_before(from));
        // The newest segment has no index file yet. Followers in the writer's process share an in-memory
        // index of that segment instead, which they fill as they scan it.
        let shared = self.pin.as_ref().filter(|_| known.is_none()).map(|(shared, _)| Arc::clone(shared));
        let known = known.or_else(|| shared.as_ref()?.find_scanned(id, from));
        self.next_segment()?;
        if self.pin.is_some() {
            // A follower often needs only a few events, so switch to small reads. The read size grows again
            // if it needs more.
            self.release_memory();
        }
        // If the index is wrong, the seek is slower but still correct.
        if let (Some(at), Some(open)) = (known, &mut self.open)
            && let Stand::Frame(frame) = open.reader.look(at)?
            && frame.first <= from
        {
            open.at = at;
        }
        loop {
            self.next_frame()?;
            let open = self.open.as_mut().expect("a frame");
            let frame = open.frame.expect("a frame");
            if let Some(shared) = &shared {
                shared.add_scanned(open.reader.head.id, frame.first, open.at);
            }
            if frame.first > from {
                return Err(
                    open.damaged(format!("a frame with sequence {from}"), describe(&Stand::Frame(frame)))
                );
            }
            if frame.end() > from {
                for _ in frame.first..from {
                    open.event()?;
                }
                return Ok(());
            }
        }
    }

    /// Advances to the next frame, which may have no events.
    #[cold]
    fn next_frame(&mut self) -> Result<(), Error> {
        loop {
            let Some(open) = &mut self.open else {
                self.next_segment()?;
                continue;
            };
            let at = open.at + open.frame.take().map_or(0, |frame| frame.size());
            (open.at, open.left, open.offset) = (at, 0, 0);
            let stand = open.reader.look(at)?;
            if let Stand::Frame(frame) = stand
                && self.chain.takes(&frame)
            {
                self.chain.take(&frame);
                (open.frame, open.left) = (Some(frame), frame.count);
                return Ok(());
            }
            if self.segments.is_empty() {
                match &self.follows {
                    // The next event is durable but isn't in this segment, so the next segment must exist.
                    Some(directory) => match locate::behind(directory, &open.reader.head) {
                        Ok(next) => self.segments.push(next),
                        Err(_) if open.has_frames_after(&stand) => {
                            return Err(open.is_broken(self.next, &stand));
                        }
                        Err(error) => return Err(error),
                    },
                    None => return Err(open.is_broken(self.next, &stand)),
                }
            }
            if at == HEAD && !open.reader.is_same() {
                // Retention has removed the segment after it was opened, and its file was recycled.
                return Err(Error::Gone { wanted: self.next, first: self.next + 1 });
            }
            // The chain continues in the next segment, or is damaged.
            let previous = self.next_segment()?.expect("a segment was open");
            let open = self.open.as_mut().expect("the next segment");
            match open.reader.look(HEAD)? {
                Stand::Frame(frame) if self.chain.takes(&frame) => {}
                Stand::Frame(_) => return Err(previous.is_broken(self.next, &stand)),
                first => return Err(open.is_broken(self.next, &first)),
            }
        }
    }

    /// Returns the segment that was open before.
    fn next_segment(&mut self) -> Result<Option<Open>, Error> {
        let Some(segment) = self.segments.pop() else {
            return Err(Error::Beyond { wanted: self.next, next: self.next });
        };
        if let Some((shared, pinned)) = &mut self.pin {
            shared.pin(segment.head.id);
            shared.unpin(*pinned);
            *pinned = segment.head.id;
        }
        let mut reader = match SegmentReader::open(&segment.path, segment.head.id) {
            Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                return Err(Error::Gone { wanted: self.next, first: segment.end });
            }
            opened => opened?,
        };
        reader.read_again(self.is_direct);
        Ok(self.open.replace(Open { reader, at: HEAD, frame: None, offset: 0, left: 0 }))
    }
}

impl Open {
    /// Returns the frame's next event.
    #[inline]
    fn event(&mut self) -> Result<&[u8], Error> {
        let frame = self.frame.as_ref().expect("a frame with events");
        let body = self.reader.body(self.at, frame)?;
        match body.get(self.offset..).and_then(split_event).map(|(event, _)| event.len()) {
            Some(length) => {
                let start = self.offset + EVENT_HEAD;
                self.offset = start + length;
                self.left -= 1;
                // The buffer still holds the body, so this reads nothing.
                Ok(&self.reader.body(self.at, self.frame.as_ref().expect("a frame"))?[start..start + length])
            }
            None => Err(self.damaged("an event".to_owned(), "an invalid event length".to_owned())),
        }
    }

    /// Whether the segment was written beyond the place where its chain ends.
    #[cold]
    fn has_frames_after(&mut self, stand: &Stand) -> bool {
        let is_garbled = matches!(stand, Stand::Nothing(_)) && !self.reader.head.recycled;
        is_garbled || self.reader.find(self.at, |_| true).is_ok_and(|(found, _)| found.is_some())
    }

    /// Returns the error for a chain of frames that ends too early.
    #[cold]
    fn is_broken(&self, next: Sequence, stand: &Stand) -> Error {
        if !self.reader.is_same() {
            return Error::Gone { wanted: next, first: next + 1 };
        }
        self.damaged(format!("the frame of sequence {next}"), describe(stand))
    }

    #[cold]
    fn damaged(&self, expected: String, found: String) -> Error {
        Error::damaged(&self.reader.path, self.at, expected, found)
    }
}

/// Yields copies of the events, and ends after an error.
impl Iterator for Replay {
    type Item = Result<(Sequence, Vec<u8>), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let copied = self.next_event().map(|event| event.map(|event| (event.sequence, event.bytes.to_vec())));
        if copied.is_err() {
            self.end = self.next;
        }
        copied.transpose()
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        if let Some((shared, segment)) = &self.pin {
            shared.unpin(*segment);
        }
    }
}
