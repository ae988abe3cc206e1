//! Writes batches as frames, and frames into segments.

mod ahead;
mod batch;
mod early;
mod helper;
mod removal;
mod segment;
mod supply;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use disruptor_runtime::{BoxError, Sequence};

use ahead::Ahead;
use batch::{Batch, Refused, Seal};
use early::EarlyWriter;
pub(crate) use helper::{Helper, HelperHandle};
pub(crate) use removal::{Removal, total_bytes};
pub(crate) use segment::{ClosedSegment, Segment, SegmentFactory};

use crate::clock::Now;
use crate::encode::Encoder;
use crate::error::Error;
use crate::format::frame::{self, Kind};
use crate::format::segment::HEAD;
use crate::options::{Options, SyncPolicy};
use crate::recover::Index;
use crate::retention::SealedSegment;
use crate::shared::Shared;
use crate::storage::{self, BLOCK};

/// Writes frames one after the other.
#[derive(Debug)]
pub(crate) struct Writer {
    journal: u64,
    epoch: u64,
    sync: SyncPolicy,
    batch: Batch,
    /// The sequence of the next event.
    next: Sequence,
    /// All events below this sequence are written.
    written: Sequence,
    pub(crate) segment: Segment,
    /// The sequence of the segment's first event.
    segment_first: Sequence,
    /// The offset of the next frame in the segment.
    at: u64,
    /// How often this writer has synced the segment.
    syncs: u64,
    /// The latest time of an event, if events are dated.
    pub(crate) newest: Option<SystemTime>,
    index: Index,
    pub(crate) helper: Helper,
    pub(crate) shared: Arc<Shared>,
    /// The written part of a batch that hasn't ended.
    ahead: Option<Ahead>,
    early_writer: EarlyWriter,
    /// When every batch is synced, an unfinished batch is written early once it reaches this many bytes.
    piece: usize,
}

/// The position at which a writer begins.
#[derive(Debug)]
pub(crate) struct WriterStart {
    /// The epoch of the journal's last frame.
    pub(crate) epoch: u64,
    pub(crate) at: u64,
    pub(crate) index: Index,
    /// The sequence of the segment's first event.
    pub(crate) first: Sequence,
    pub(crate) next: Sequence,
}

/// The segments with which a writer begins.
pub(crate) struct Segments {
    /// The segments before the current one, oldest first.
    pub(crate) full: Vec<SealedSegment>,
    pub(crate) current: Segment,
    /// The next segment, if it already exists.
    pub(crate) prepared: Option<Segment>,
}

impl Writer {
    /// Begins at this position.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub(crate) fn new(
        options: &Options,
        journal: u64,
        start: WriterStart,
        segment: Segment,
        helper: Helper,
        shared: Arc<Shared>,
    ) -> Result<Self, Error> {
        // Unless every batch is synced, early writes only reach the page cache and don't help.
        let piece = if options.sync == SyncPolicy::Batch { options.piece } else { usize::MAX };
        let mut batch = Batch::new(options.frame_size, options.most(), piece);
        batch.go_to(&segment.lead(start.at)?);
        Ok(Self {
            journal,
            epoch: start.epoch + 1,
            sync: options.sync,
            batch,
            next: start.next,
            written: start.next,
            segment,
            segment_first: start.first,
            at: start.at,
            syncs: 0,
            newest: None,
            index: start.index,
            helper,
            shared,
            ahead: None,
            early_writer: EarlyWriter::default(),
            piece,
        })
    }

    /// The sequence of the next event.
    pub(crate) fn next(&self) -> Sequence {
        self.next
    }

    /// True if every appended event has been written. This may include events of an unfinished batch.
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.batch.is_empty()
    }

    /// True if no batch is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.batch.is_empty() && self.ahead.as_ref().is_none_or(|ahead| ahead.is_discarded)
    }

    /// Appends an event to the batch.
    #[inline(always)]
    pub(crate) fn push(
        &mut self,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        storage::claimed(&self.segment.path)?;
        match self.batch.push(self.next, encode) {
            Ok(is_piece) => {
                self.next += 1;
                if is_piece { self.write_ahead() } else { Ok(()) }
            }
            Err(refused) => Err(self.refused(refused)),
        }
    }

    /// Calls to this and to [`expect_last`](Self::expect_last) surround an event that shares its frame with
    /// the next event.
    pub(crate) fn join(&mut self) {
        self.batch.join();
    }

    pub(crate) fn expect_last(&mut self) {
        self.batch.expect_last();
    }

    #[cold]
    fn refused(&self, refused: Refused) -> Error {
        let sequence = self.next;
        match refused {
            Refused::Encode(source) => Error::Encode { sequence, source },
            Refused::TooLarge(bytes) => {
                Error::TooLarge { sequence, bytes, most: self.batch.most() - frame::EVENT_HEAD }
            }
        }
    }

    /// Drops the events that are only in memory. Their batch was rewound, and they will be redelivered.
    pub(crate) fn rewind(&mut self) {
        self.next = self.batch.first().unwrap_or(self.next);
        self.batch.clear();
    }

    /// Forgets the unfinished batch. Its written part is removed before anything else is written.
    pub(crate) fn discard(&mut self) {
        self.rewind();
        if let Some(ahead) = &mut self.ahead {
            self.next = ahead.first;
            ahead.is_discarded = true;
        }
    }

    /// Writes the batch, and syncs it if the policy says so.
    ///
    /// # Errors
    /// [`Error`]. After an error none of the batch counts as written, and the writer must not be used again.
    pub(crate) fn commit(&mut self) -> Result<(), Error> {
        if self.is_idle() {
            return Ok(());
        }
        self.write(Kind::Events)?;
        if self.sync == SyncPolicy::Batch {
            self.sync()?;
        } else {
            storage::is_linked(&self.segment.file, &self.segment.path)?;
        }
        self.shared.failure().map_or(Ok(()), Err)
    }

    /// Writes a mark, and syncs everything. If the mark needs a new segment, the events of the current one
    /// count as written at `last_written`, or else now.
    ///
    /// # Errors
    /// The same as [`commit`](Self::commit).
    pub(crate) fn mark(&mut self, kind: Kind, last_written: Option<SystemTime>) -> Result<(), Error> {
        self.take_back()?;
        // Only the last segment may be without a frame.
        if self.at > HEAD && !self.can_take_mark()? {
            let next = self.helper.take_for_mark()?;
            self.enter(next, last_written.unwrap_or_else(|| Now::read().latest()), self.at)?;
        }
        self.batch.mark(self.next);
        self.write(kind)?;
        self.sync()
    }

    /// Whether the current segment has no other name, and has allocated space for a mark.
    fn can_take_mark(&mut self) -> Result<bool, Error> {
        let size = self.segment.size;
        if size - self.at < frame::HEAD || storage::has_other_name(&self.segment.file) {
            return Ok(false);
        }
        // The mark is followed by the zeroes for another head.
        let end = (self.at + 2 * frame::HEAD).next_multiple_of(BLOCK as u64).min(size);
        match self.helper.fill(&mut self.segment, end) {
            Err(error) if error.is_disk_full() => Ok(false),
            filled => filled.map(|()| true),
        }
    }

    /// Makes everything that is written durable.
    fn sync(&mut self) -> Result<(), Error> {
        self.early_writer.finish()?;
        for (segment, _) in self.ahead.iter().flat_map(|ahead| &ahead.left) {
            helper::sync(segment)?;
        }
        helper::sync(&self.segment)?;
        self.syncs += 1;
        // A large batch is often followed by another one, so begin to write it early.
        self.batch.piece = if self.ahead.is_some() { self.piece / 4 } else { self.piece };
        self.end_ahead();
        self.shared.write(self.written);
        self.shared.sync(self.written);
        Ok(())
    }

    /// Writes the rest of the batch, with one system call for each segment.
    fn write(&mut self, kind: Kind) -> Result<(), Error> {
        self.take_back()?;
        self.batch.end();
        loop {
            let room = self.segment.size - self.at;
            let (count, _) = self.batch.fit(room);
            let left = self.batch.frames().len() - count;
            // Early writes may have left a partial block unwritten.
            if count > 0 || self.ahead.is_some() {
                self.write_frames(kind, count, room)?;
            }
            let Some(next) = self.batch.frames().first().filter(|_| left > 0) else { break };
            self.change(next.size())?;
        }
        self.batch.begin_next();
        Ok(())
    }

    /// Writes frames that fit into the segment. Also rewrites the bytes that precede them in their first
    /// block.
    fn write_frames(&mut self, kind: Kind, count: usize, room: u64) -> Result<(), Error> {
        self.batch.seal(count, kind, self.seal());
        let lead = self.at % BLOCK as u64;
        let from = self.at - lead;
        self.batch.write_blocks(count, |bytes| {
            // The padding may extend past the end of the segment.
            let bytes = &bytes[..bytes.len().min((lead + room) as usize)];
            self.helper.fill(&mut self.segment, from + bytes.len() as u64)?;
            self.segment.write("frame", bytes, from)
        })?;
        self.place(count);
        self.batch.written(count);
        Ok(())
    }

    fn seal(&self) -> Seal {
        let durable = self.shared.durable();
        Seal { journal: self.journal, segment: self.segment.id, epoch: self.epoch, durable }
    }

    /// Assigns the batch's first frames to the segment.
    fn place(&mut self, count: usize) {
        for frame in &self.batch.frames()[..count] {
            self.index.add(frame.first, self.at);
            self.at += frame.size();
            self.written = frame.end();
        }
        if self.ahead.is_none() {
            self.shared.write(self.written);
        }
    }

    /// Rolls to the next segment, which has at least `room` bytes for frames.
    fn change(&mut self, room: u64) -> Result<(), Error> {
        if self.ahead.is_some() {
            // No sync is needed yet. In the middle of a batch, frames declare only the events before the
            // batch as durable. Both segments are synced when the batch ends.
            self.leave_ahead();
        } else if self.sync == SyncPolicy::Batch {
            // The frames in the next segment will declare all earlier events as durable, so sync the current
            // segment first.
            self.sync()?;
        }
        let next = self.helper.take((HEAD + room).next_multiple_of(BLOCK as u64))?;
        self.enter(next, Now::read().latest(), self.segment.size)
    }

    /// Seals the segment and continues in `next`. The number of bytes `used` in the sealed segment determines
    /// the size of later segments.
    fn enter(&mut self, next: Segment, ended: SystemTime, used: u64) -> Result<(), Error> {
        storage::changed(&next.path)?;
        let (ended, seen) = (self.newest.map_or(ended, |newest| newest.min(ended)), Instant::now());
        let full =
            SealedSegment { id: self.segment.id, size: self.segment.size, end: self.written, ended, seen };
        let syncs = std::mem::take(&mut self.syncs);
        self.helper.full(full, (used, syncs), std::mem::take(&mut self.index), &next)?;
        (self.segment, self.segment_first, self.at) = (next, self.written, HEAD);
        self.batch.go_to(&[]);
        Ok(())
    }

    /// The events that are written to the current segment.
    pub(crate) fn segment_events(&self) -> Range<Sequence> {
        self.segment_first..self.written
    }

    /// Applies retention between two batches. If the time of the last event is given, the current segment is
    /// sealed first.
    pub(crate) fn expire(&mut self, last_written: Option<SystemTime>) -> Result<(), Error> {
        self.take_back()?;
        // On a full disk, creating the next segment may fail. The current segment is still usable, so sealing
        // it is retried later.
        if let Some(ended) = last_written
            && let Ok(next) = self.helper.take_for_mark()
        {
            self.enter(next, ended, self.at)?;
            self.helper.handle()?.sync()?;
            // Write a mark into the new segment. It records the next sequence, which would otherwise be lost
            // when retention removes all earlier segments.
            self.mark(Kind::Opened, None)?;
        }
        let is_marked = self.at > HEAD && self.shared.durable() == self.written;
        self.helper.handle()?.retain(is_marked.then_some(self.segment.id));
        Ok(())
    }

    /// Marks the journal as closed, makes everything durable, and ends the helper.
    pub(crate) fn close(&mut self) -> Result<(), Error> {
        self.mark_closed()?;
        self.helper.end()
    }

    fn mark_closed(&mut self) -> Result<(), Error> {
        self.discard();
        self.take_back()?;
        if self.sync != SyncPolicy::Batch {
            self.helper.handle()?.sync()?;
        }
        self.mark(Kind::Closed, None)
    }

    /// Like [`close`](Self::close), but returns the state that a later writer needs in order to continue.
    pub(crate) fn suspend(&mut self) -> Result<(WriterStart, Segments), Error> {
        self.mark_closed()?;
        let report = self.helper.report()?;
        self.helper.end()?;
        let start = WriterStart {
            epoch: self.epoch,
            at: self.at,
            index: std::mem::take(&mut self.index),
            first: self.segment_first,
            next: self.next,
        };
        let current = Segment { filled: report.filled, ..self.segment.clone() };
        Ok((start, Segments { full: report.full, current, prepared: self.helper.ready.take(0) }))
    }
}
