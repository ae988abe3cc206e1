//! Writes a large batch before it ends.
//!
//! The batch is written in chunks, called pieces, that consist of whole blocks. A partial block is written
//! with the next piece, so no two pieces write the same block. Pieces may reach the disk in any order, and
//! the single sync at the end of the batch makes them durable. Until then, recovery treats them as a torn
//! write, because each frame's `durable` field holds the start of the batch
//! (`docs/reference/journal-format.md`).

use disruptor_runtime::Sequence;

use super::Writer;
use super::early::Piece;
use super::segment::{Segment, zeroes};
use crate::error::Error;
use crate::format::frame::Kind;
use crate::format::segment::HEAD;
use crate::storage::BLOCK;

/// The written part of a batch that has not ended.
#[derive(Debug)]
pub(super) struct Ahead {
    /// The sequence of the batch's first event.
    pub(super) first: Sequence,
    /// The offset of its first frame in the segment.
    at: u64,
    /// The number of entries in the segment's index before the batch began.
    entries: usize,
    /// The segments that the batch has filled, each with the offset of the batch's first frame. The first
    /// segment is pinned, so retention can't remove it or any later segment.
    pub(super) left: Vec<(Segment, u64)>,
    /// True if the batch was discarded. The part that is already written must be removed.
    pub(super) is_discarded: bool,
}

impl Writer {
    /// Writes the completed frames, or passes them to the writing thread. If they don't all fit into the
    /// current segment, this call may move on to the next segment, but only once. Any remaining frames are
    /// written when the batch ends.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit).
    #[cold]
    #[inline(never)]
    pub(super) fn write_ahead(&mut self) -> Result<(), Error> {
        self.take_back()?;
        // Lower the threshold for early writes, so that an idle disk gets work sooner. While the disk is
        // busy, wait for a full piece, because large writes are more efficient.
        self.batch.piece = self.piece / 4;
        if self.batch.fit(u64::MAX).1 < self.piece as u64 && self.early_writer.is_busy()? {
            return Ok(());
        }
        let count = self.batch.frames().len();
        let room = self.segment.size - self.at;
        let (fitting, length) = self.batch.fit(room);
        let rest = self.batch.fit(u64::MAX).1 - length;
        if fitting < count {
            // Give up for now if the batch has already changed segments once, or if the remaining frames
            // might not fit into the next segment. Any segment has room for a frame of `most` bytes.
            if self.ahead.as_ref().is_some_and(|ahead| !ahead.left.is_empty())
                || rest > self.batch.most() as u64
            {
                return Ok(());
            }
        }
        let first = self.batch.first().unwrap_or(self.next);
        self.ahead.get_or_insert_with(|| Ahead {
            first,
            at: self.at,
            entries: self.index.0.len(),
            left: Vec::new(),
            is_discarded: false,
        });
        if fitting < count {
            self.write_frames(Kind::Events, fitting, room)?;
            self.change(rest)?;
        }
        self.write_piece()
    }

    /// Writes the completed frames up to the last block boundary, or passes them to the writing thread. The
    /// frames must fit into the segment. The remaining bytes are written with the next piece.
    fn write_piece(&mut self) -> Result<(), Error> {
        let (count, length) = self.batch.fit(self.segment.size - self.at);
        let from = self.at - self.at % BLOCK as u64;
        let end = self.at + length - (self.at + length) % BLOCK as u64;
        self.helper.fill(&mut self.segment, end)?;
        let buffer = if end > from { self.early_writer.buffer()? } else { None };
        self.batch.seal(count, Kind::Events, self.seal());
        match buffer {
            Some(buffer) => {
                self.place(count);
                let (bytes, range) = self.batch.replace(buffer);
                self.early_writer.write(Piece { segment: self.segment.clone(), bytes, range, at: from })
            }
            // The disk can't keep up. Write from this thread too, because two concurrent writes are faster.
            None => {
                if end > from {
                    self.segment.write("piece", self.batch.whole_blocks(), from)?;
                }
                self.place(count);
                self.batch.written(count);
                self.batch.begin_next();
                Ok(())
            }
        }
    }

    /// Continues the batch in another segment.
    pub(super) fn leave_ahead(&mut self) {
        let Some(ahead) = &mut self.ahead else { return };
        if ahead.left.is_empty() {
            self.shared.pin(self.segment.id);
        }
        ahead.left.push((self.segment.clone(), ahead.at));
        (ahead.at, ahead.entries) = (HEAD, 0);
    }

    /// Called when the batch has ended and is durable.
    pub(super) fn end_ahead(&mut self) {
        if let Some(ahead) = self.ahead.take()
            && let Some((first, _)) = ahead.left.first()
        {
            self.shared.unpin(first.id);
        }
    }

    /// Overwrites the written part of a discarded batch with zeroes. The zeroes are synced before anything
    /// else is written at those offsets.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit).
    pub(crate) fn take_back(&mut self) -> Result<(), Error> {
        let Some(ahead) = self.ahead.as_ref().filter(|ahead| ahead.is_discarded) else { return Ok(()) };
        self.early_writer.finish()?;
        for (segment, at) in &ahead.left {
            zeroes::fill(segment, *at..segment.size)?;
        }
        zeroes::fill(&self.segment, ahead.at..self.at)?;
        self.index.0.truncate(ahead.entries);
        (self.at, self.written) = (ahead.at, ahead.first);
        self.batch.go_to(&self.segment.lead(self.at)?);
        self.end_ahead();
        Ok(())
    }
}
