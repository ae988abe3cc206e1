//! The frames of a batch, in one buffer with the layout of the file. The buffer is block-aligned, as direct
//! writes require.

use std::ops::Range;

use disruptor_runtime::{BoxError, Sequence};

use crate::buffer::Buffer;
use crate::encode::Encoder;
use crate::format::frame::{EVENT_HEAD, Frame, HEAD, Kind};
use crate::format::{ALIGN, aligned};
use crate::options::{Options, max_body_bytes};
use crate::storage::BLOCK;

/// The position of a frame in the buffer. A frame's head stays zeroed until the frame is assigned to a
/// segment. The bytes that follow the last assigned frame are therefore always zeroes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    start: usize,
    length: u32,
    pub(super) first: Sequence,
    pub(super) count: u32,
}

impl Extent {
    /// Its size in the file.
    pub(super) fn size(&self) -> u64 {
        HEAD + aligned(self.length.into())
    }

    /// The sequence after its last event.
    pub(super) fn end(&self) -> Sequence {
        self.first + Sequence::from(self.count)
    }
}

/// The values that the writer supplies for a frame's head.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seal {
    pub(super) journal: u64,
    pub(super) segment: u64,
    pub(super) epoch: u64,
    pub(super) durable: Sequence,
}

/// Events that are not written yet.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The buffer has three parts: the blocks that are already written, the file's existing bytes between the
    /// last block boundary and the first frame, and the frames themselves.
    bytes: Buffer,
    /// The offset of the first frame.
    begin: usize,
    /// How many bytes of its block precede the first frame.
    lead: usize,
    frames: Vec<Extent>,
    /// The frame that is being filled: its offset, its first sequence, and the number of its events. They are
    /// separate fields for speed: appending an event then updates only one number. In a combined struct, the
    /// CPU would stall when it loads the whole struct right after storing one of its fields.
    start: usize,
    first: Sequence,
    count: u32,
    /// A frame ends once it reaches this many bytes.
    enough: usize,
    /// The maximum size of a frame's body in bytes.
    most: usize,
    /// The usual values of `enough` and `most`, while the open frame holds joined events.
    joined: Option<(usize, usize)>,
    /// Completed frames are written before the batch ends once they total this many bytes.
    pub(super) piece: usize,
}

/// Why an event was rejected.
pub(super) enum Refused {
    TooLarge(usize),
    Encode(BoxError),
}

impl Batch {
    /// An empty batch. Frames end at `enough` bytes and never exceed `most`; completed frames are written
    /// early once they total `piece` bytes.
    pub(super) fn new(enough: usize, most: usize, piece: usize) -> Self {
        Self {
            bytes: Buffer::new(),
            begin: 0,
            lead: 0,
            frames: Vec::new(),
            start: 0,
            first: 0,
            count: 0,
            enough: enough.min(most),
            most,
            joined: None,
            piece,
        }
    }

    /// True if the batch has no events.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0 && self.frames.is_empty()
    }

    /// The sequence of its first event.
    pub(super) fn first(&self) -> Option<Sequence> {
        self.frames.first().map(|frame| frame.first).or_else(|| (self.count > 0).then_some(self.first))
    }

    /// The maximum size of a frame's body in bytes.
    pub(super) fn most(&self) -> usize {
        self.most
    }

    /// Removes all events.
    pub(super) fn clear(&mut self) {
        self.bytes.truncate(self.begin);
        self.frames.clear();
        self.count = 0;
        self.end_joining();
    }

    /// Keeps the frame open after the next event. Joined events get a frame of their own, whose checksum
    /// makes recovery keep all of them or none.
    pub(super) fn join(&mut self) {
        if self.joined.is_none() {
            self.end_frame();
            self.joined = Some((self.enough, self.most));
        }
        (self.enough, self.most) = (usize::MAX, max_body_bytes(Options::LARGEST_SEGMENT));
    }

    /// Makes the next event the last of the joined events, unless [`join`](Self::join) is called first.
    pub(super) fn expect_last(&mut self) {
        if self.joined.is_some() {
            self.enough = 0;
        }
    }

    fn end_joining(&mut self) {
        if let Some(usual) = self.joined.take() {
            (self.enough, self.most) = usual;
        }
    }

    /// Appends an event, or changes nothing if it is rejected. Returns true if enough data has accumulated
    /// for an early write.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        sequence: Sequence,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<bool, Refused> {
        if self.count == 0 {
            self.begin(sequence);
        }
        let at = self.bytes.len();
        self.bytes.put(&[0; EVENT_HEAD]);
        let encoded = encode(&mut Encoder(&mut self.bytes));
        let length = self.bytes.len() - at - EVENT_HEAD;
        let body = self.bytes.len() - self.start - HEAD as usize;
        if encoded.is_err() || body > self.most {
            return self.push_other(sequence, at, length, encoded);
        }
        // The cast can't overflow: the length is at most `most`, which is less than a segment's size.
        self.bytes[at..at + EVENT_HEAD].copy_from_slice(&(length as u32).to_le_bytes());
        self.count += 1;
        if body >= self.enough {
            self.end_frame();
            return Ok(self.bytes.len() - self.begin >= self.piece);
        }
        Ok(false)
    }

    /// Appends a mark: a frame without events.
    pub(super) fn mark(&mut self, sequence: Sequence) {
        self.end_frame();
        self.begin(sequence);
        self.push_frame();
    }

    #[cold]
    #[inline(never)]
    fn begin(&mut self, first: Sequence) {
        (self.start, self.first) = (self.bytes.len(), first);
        self.bytes.resize(self.start + HEAD as usize);
    }

    /// Handles an event that can't be encoded or doesn't fit into the open frame.
    #[cold]
    fn push_other(
        &mut self,
        sequence: Sequence,
        at: usize,
        length: usize,
        encoded: Result<(), BoxError>,
    ) -> Result<bool, Refused> {
        // Joined events can't continue in another frame, so they count as one event.
        let before = if self.joined.is_some() { at - self.start - HEAD as usize } else { 0 };
        let length = before + length;
        if encoded.is_err() || length + EVENT_HEAD > self.most {
            self.bytes.truncate(if self.count > 0 { at } else { at - HEAD as usize });
            return Err(encoded.map_or_else(Refused::Encode, |()| Refused::TooLarge(length)));
        }
        let event = self.bytes[at + EVENT_HEAD..].to_vec();
        self.bytes.truncate(at);
        self.end_frame();
        self.push(sequence, |into| {
            into.put(&event);
            Ok(())
        })
    }

    #[cold]
    #[inline(never)]
    fn end_frame(&mut self) {
        if self.count > 0 {
            self.push_frame();
        }
    }

    fn push_frame(&mut self) {
        // The cast can't overflow, for the same reason as above.
        let length = (self.bytes.len() - self.start) as u32 - HEAD as u32;
        self.frames.push(Extent { start: self.start, length, first: self.first, count: self.count });
        self.count = 0;
        self.end_joining();
        // Padding is calculated relative to the first frame, whose file offset is a multiple of eight.
        let end = (self.bytes.len() - self.begin).next_multiple_of(ALIGN as usize);
        self.bytes.resize(self.begin + end);
    }

    /// Ends the batch, and appends enough zeroes to cover a frame head plus one block.
    pub(super) fn end(&mut self) {
        self.end_frame();
        self.bytes.resize(self.bytes.len() + HEAD as usize + BLOCK);
    }

    /// The completed frames.
    pub(super) fn frames(&self) -> &[Extent] {
        &self.frames
    }

    /// Returns how many frames fit into this many bytes, and their size.
    pub(super) fn fit(&self, room: u64) -> (usize, u64) {
        let mut length = 0;
        let fitting = self.frames.iter().take_while(|frame| {
            let fits = length + frame.size() <= room;
            length += if fits { frame.size() } else { 0 };
            fits
        });
        (fitting.count(), length)
    }

    /// Writes the heads of the first `count` frames.
    pub(super) fn seal(&mut self, count: usize, kind: Kind, seal: Seal) {
        for frame in &self.frames[..count] {
            let sealed = Frame {
                kind,
                segment: seal.segment,
                epoch: seal.epoch,
                first: frame.first,
                count: frame.count,
                durable: seal.durable,
                length: frame.length,
            };
            sealed.seal(seal.journal, &mut self.bytes[frame.start..][..frame.size() as usize]);
        }
    }

    /// Passes the first `count` frames to `write` as whole blocks. The data begins at a block boundary, and
    /// ends with enough zeroes to cover a frame's head. The kernel therefore never has to read a block before
    /// writing it, and direct I/O can be used.
    pub(super) fn write_blocks<R>(&mut self, count: usize, write: impl FnOnce(&[u8]) -> R) -> R {
        let (from, end) = (self.begin - self.lead, self.end_of(count) + HEAD as usize);
        let to = from + (end - from).next_multiple_of(BLOCK);
        // The written data must end with zeroes. After the batch's last frame, they are already there.
        // Otherwise, temporarily overwrite the start of the next frame with zeroes, and restore it after the
        // write.
        let length = self.bytes.len();
        self.bytes.resize(length.max(to));
        let events = self.bytes[end..to].to_vec();
        self.bytes[end..to].fill(0);
        let written = write(&self.bytes[from..to]);
        self.bytes[end..to].copy_from_slice(&events);
        self.bytes.truncate(length);
        written
    }

    /// The end of the first `count` frames in the buffer.
    fn end_of(&self, count: usize) -> usize {
        count.checked_sub(1).map_or(self.begin, |last| {
            let last = &self.frames[last];
            last.start + last.size() as usize
        })
    }

    /// Removes the first `count` frames, which are written.
    pub(super) fn written(&mut self, count: usize) {
        let end = self.end_of(count);
        self.lead = (self.lead + end - self.begin) % BLOCK;
        self.begin = end;
        self.frames.drain(..count);
    }

    /// Prepares for the next batch after all frames are written.
    pub(super) fn begin_next(&mut self) {
        self.bytes.copy_within(self.begin - self.lead..self.begin, 0);
        self.begin = self.lead;
        self.clear();
    }

    /// Moves the first frame to another offset in the file. `lead` holds the bytes that precede the new
    /// offset in its block.
    pub(super) fn go_to(&mut self, lead: &[u8]) {
        let (begin, end) = (self.begin, self.bytes.len());
        let before = std::mem::replace(&mut self.lead, lead.len());
        let to = begin - before + lead.len();
        self.bytes.resize(end.max(to + end - begin));
        self.bytes.copy_within(begin..end, to);
        self.bytes.truncate(to + end - begin);
        self.bytes[to - lead.len()..to].copy_from_slice(lead);
        self.moved(|place| place + to - begin);
    }

    /// Updates the offsets after the frames have moved in the buffer.
    fn moved(&mut self, to: impl Fn(usize) -> usize) {
        let (begin, start) = (&mut self.begin, &mut self.start);
        // `start` has no meaning without an open frame.
        let open = (self.count > 0).then_some(start);
        for place in self.frames.iter_mut().map(|frame| &mut frame.start).chain(open).chain([begin]) {
            *place = to(*place);
        }
    }

    /// Returns the buffer and its range of whole blocks, after all frames were sealed. The incomplete last
    /// block is copied to `other`, where the batch continues.
    pub(super) fn replace(&mut self, mut other: Buffer) -> (Buffer, Range<usize>) {
        let from = self.begin - self.lead;
        self.written(self.frames.len());
        let to = self.begin - self.lead;
        other.clear();
        // Give `other` the same capacity as this buffer, so that it isn't reallocated as it fills. The
        // capacity must not be larger: the buffers take turns, and would then grow at every swap.
        if other.capacity() < self.bytes.capacity() {
            other = Buffer::with_capacity(self.bytes.capacity());
        }
        other.put(&self.bytes[to..self.begin]);
        self.begin = other.len();
        (std::mem::replace(&mut self.bytes, other), from..to)
    }

    /// Returns the same whole blocks as `replace`, but without swapping buffers, so that the calling thread
    /// can write them.
    pub(super) fn whole_blocks(&self) -> &[u8] {
        let from = self.begin - self.lead;
        &self.bytes[from..][..(self.end_of(self.frames.len()) - from) / BLOCK * BLOCK]
    }
}

#[cfg(test)]
mod tests;
