//! Reads the frames of a segment, in large chunks.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::frame::{self, Found, Frame, Head};
use super::segment::{self, SegmentHead};
use super::{ALIGN, aligned};
use crate::error::Error;
use crate::storage::{self, BLOCK, Entry, to_block};

/// The size of the largest read.
const READ_BYTES: usize = 1 << 20;

/// Each further read is twice as large. A live journal begins again, because little new data is expected.
const FIRST_READ_BYTES: usize = 32 << 10;

/// What was found at an offset of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stand {
    /// The end of the segment: there is no space for another frame.
    End,
    /// Zeroes.
    Blank,
    /// No frame, with the reason.
    Nothing(&'static str),
    /// An intact frame.
    Frame(Frame),
}

/// A segment opened for reading.
#[derive(Debug)]
pub(crate) struct SegmentReader {
    /// The open file, whatever its name is now.
    pub(crate) file: File,
    pub(crate) path: Entry,
    pub(crate) head: SegmentHead,
    buffer: Vec<u8>,
    /// The first block-aligned offset in the buffer. Direct reads need aligned memory.
    base: usize,
    /// The offset in the file of the buffered bytes, and their number.
    begins: u64,
    filled: usize,
    /// The minimum size of the next read in bytes.
    piece: usize,
    /// Whether reads bypass the page cache.
    directly: bool,
    /// Whether a block that can't be read counts as zeroes, and whether that has happened.
    skips_bad_blocks: bool,
    pub(crate) has_bad_block: bool,
}

impl SegmentReader {
    /// Opens the segment with this id.
    ///
    /// # Errors
    /// [`Error`]
    pub(crate) fn open(path: &Entry, id: u64) -> Result<Self, Error> {
        let file = storage::open_to_read(path)?;
        let length = file.metadata().map_err(Error::io("look at", path))?.len();
        let mut bytes = vec![0; length.min(segment::HEAD) as usize];
        file.read_exact_at(&mut bytes, 0).map_err(Error::io("read", path))?;
        let head = SegmentHead::from_bytes(&bytes, id, length, path).or_else(|error| {
            // The head may be invalid only because retention has removed the segment since we opened it, and
            // recycled its file. Open the path again, so that this case is reported as a missing file and not
            // as damage.
            storage::open_to_read(path)?;
            Err(error)
        })?;
        Ok(Self::new(file, path, head))
    }

    /// Opens a segment that may be damaged, as if it had this head.
    pub(crate) fn open_damaged(path: &Entry, head: SegmentHead) -> Result<Self, Error> {
        let file = storage::open_to_read(path)?;
        let length = file.metadata().map_err(Error::io("look at", path))?.len();
        let head = SegmentHead { size: length.next_multiple_of(BLOCK as u64), ..head };
        let mut reader = Self { skips_bad_blocks: true, ..Self::new(file, path, head) };
        reader.read_again(true);
        reader.release_memory();
        Ok(reader)
    }

    fn new(file: File, path: &Entry, head: SegmentHead) -> Self {
        Self {
            file,
            path: path.clone(),
            head,
            buffer: Vec::new(),
            base: 0,
            begins: 0,
            filled: 0,
            // Opening a journal looks at the first frame of each segment, and keeps all their readers.
            piece: FIRST_READ_BYTES,
            directly: false,
            skips_bad_blocks: false,
            has_bad_block: false,
        }
    }

    /// Drops the buffer, so that everything is read again: from the disk if `directly` is true and direct I/O
    /// is available, otherwise from the page cache.
    pub(crate) fn read_again(&mut self, directly: bool) {
        self.filled = 0;
        if self.directly != directly {
            storage::read_directly(&self.file, directly);
            self.directly = directly;
        }
    }

    /// Drops buffered bytes from this offset on, because a writer is appending there, and switches to small
    /// reads.
    pub(crate) fn forget_from(&mut self, at: u64) {
        self.filled = self.filled.min(at.saturating_sub(self.begins) as usize);
        self.piece = FIRST_READ_BYTES;
    }

    /// The size of the buffer in bytes.
    pub(crate) fn held_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Frees the buffer, and switches to small reads.
    pub(crate) fn release_memory(&mut self) {
        (self.buffer, self.filled, self.piece) = (Vec::new(), 0, FIRST_READ_BYTES);
    }

    /// False if the file has been recycled since it was opened. A failed read is no evidence of that.
    pub(crate) fn is_same(&self) -> bool {
        // Direct reads need aligned memory.
        let mut buffer = vec![0; segment::HEAD as usize + BLOCK];
        let base = to_block(&buffer);
        let bytes = &mut buffer[base..][..segment::HEAD as usize];
        match self.file.read_exact_at(bytes, 0) {
            Ok(()) => SegmentHead::from_bytes(bytes, self.head.id, self.head.size, &self.path)
                .is_ok_and(|head| head == self.head),
            Err(error) => error.kind() != std::io::ErrorKind::UnexpectedEof,
        }
    }

    /// Returns what is at an offset.
    ///
    /// # Errors
    /// [`Error::Io`]
    #[inline]
    pub(crate) fn look(&mut self, at: u64) -> Result<Stand, Error> {
        let (journal, segment, room) = (self.head.journal, self.head.id, self.head.size.saturating_sub(at));
        if room < frame::HEAD {
            return Ok(Stand::End);
        }
        let bytes = self.bytes(at, frame::HEAD as usize)?;
        let head = Head::read(bytes.first_chunk().expect("as many as were asked for"));
        let length = match head.look(segment) {
            Found::Blank => return Ok(Stand::Blank),
            Found::Nothing(what) => return Ok(Stand::Nothing(what)),
            Found::Candidate(length) if length > room - frame::HEAD => {
                return Ok(Stand::Nothing("a frame that is longer than the segment"));
            }
            Found::Candidate(length) => length,
        };
        let body = self.bytes(at + frame::HEAD, length as usize)?;
        Ok(head.check(journal, body).map_or_else(Stand::Nothing, Stand::Frame))
    }

    /// Returns the body of the frame at an offset.
    ///
    /// # Errors
    /// [`Error::Io`]
    #[inline]
    pub(crate) fn body(&mut self, at: u64, frame: &Frame) -> Result<&[u8], Error> {
        self.bytes(at + frame::HEAD, frame.length as usize)
    }

    /// Whether so many bytes from this offset on are zero, as far as the segment has them.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn has_zeroes(&mut self, at: u64, length: u64) -> Result<bool, Error> {
        let length = length.min(self.head.size - at) as usize;
        Ok(length == 0 || is_zero(self.bytes(at, length)?))
    }

    /// Searches for an intact frame that satisfies `is_it`, starting at an offset. Also returns the offset
    /// after the last nonzero byte.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn find(
        &mut self,
        from: u64,
        is_it: impl Fn(&Frame) -> bool,
    ) -> Result<(Option<u64>, u64), Error> {
        let mut at = aligned(from);
        let mut used = from;
        while at < self.head.size {
            let length = (self.head.size - at).min(64 << 10) as usize;
            let piece = self.bytes(at, length)?;
            if is_zero(piece) {
                at += length as u64;
                continue;
            }
            if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
                used = used.max(at + last as u64 + 1);
            }
            let begins = |place: &[u8]| place.starts_with(&frame::MAGIC);
            match piece.chunks(ALIGN as usize).position(begins) {
                None => at += length as u64,
                Some(place) => {
                    at += place as u64 * ALIGN;
                    if let Stand::Frame(frame) = self.look(at)?
                        && is_it(&frame)
                    {
                        return Ok((Some(at), used));
                    }
                    at += ALIGN;
                }
            }
        }
        Ok((None, used))
    }

    /// Returns this many bytes at an offset within the segment.
    #[inline]
    pub(crate) fn bytes(&mut self, at: u64, length: usize) -> Result<&[u8], Error> {
        let begins = at.wrapping_sub(self.begins) as usize;
        let is_there = at >= self.begins && begins + length <= self.filled;
        if is_there { Ok(&self.buffer[self.base + begins..][..length]) } else { self.fill(at, length) }
    }

    #[cold]
    fn fill(&mut self, at: u64, length: usize) -> Result<&[u8], Error> {
        // Direct reads need whole blocks. A segment's size is a multiple of the block size.
        let lead = (at % BLOCK as u64) as usize;
        let begins = at - lead as u64;
        let wanted = (lead + length).max(self.piece).next_multiple_of(BLOCK) as u64;
        let wanted = wanted.min(self.head.size - begins) as usize;
        self.piece = (self.piece * 2).min(READ_BYTES);
        self.filled = 0;
        if self.buffer.len() < wanted + BLOCK {
            self.buffer = vec![0; wanted + BLOCK];
            self.base = to_block(&self.buffer);
        }
        let buffer = &mut self.buffer[self.base..][..wanted];
        match self.file.read_exact_at(buffer, begins) {
            Ok(()) => {}
            Err(error) if self.skips_bad_blocks && !is_passing(&error) => {
                for (block, offset) in buffer.chunks_mut(BLOCK).zip((begins..).step_by(BLOCK)) {
                    block.fill(0);
                    match self.file.read_exact_at(block, offset) {
                        Ok(()) => {}
                        Err(error) if is_passing(&error) => return Err(Error::io("read", &self.path)(error)),
                        Err(_) => self.has_bad_block = true,
                    }
                }
            }
            Err(error) => return Err(Error::io("read", &self.path)(error)),
        }
        #[cfg(feature = "faults")]
        if self.directly {
            crate::faults::reads(&self.file, &self.path, begins, buffer);
        }
        (self.begins, self.filled) = (begins, wanted);
        Ok(&self.buffer[self.base + lead..][..length])
    }
}

/// Whether a read has failed for a lack of memory, or because a network file system is away. The block may
/// then be intact.
fn is_passing(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{OutOfMemory, StaleNetworkFileHandle, TimedOut};
    matches!(error.kind(), OutOfMemory | StaleNetworkFileHandle | TimedOut)
}

/// This never stops early, so that the compiler uses vector instructions.
fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().fold(0, |bits, byte| bits | byte) == 0
}
