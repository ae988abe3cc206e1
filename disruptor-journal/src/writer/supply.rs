//! Prepares the next segment while the current one is written.
//!
//! Zeroes are written in pieces, so that the helper thread can handle requests between pieces. If the writer
//! needs the next segment early, it gets a segment in which at least one piece is zeroed. The helper then
//! zeroes the rest ahead of the writer.

use std::sync::{Arc, Mutex, MutexGuard};

use super::segment::{Draft, FIRST_SEGMENT_BYTES, Segment, SegmentFactory};
use crate::error::Error;
use crate::options::Options;
use crate::storage;

/// Holds the prepared next segment until the writer takes it.
#[derive(Clone, Debug, Default)]
pub(super) struct Ready(Arc<Mutex<Option<Segment>>>);

impl Ready {
    pub(super) fn new(segment: Option<Segment>) -> Self {
        Self(Arc::new(Mutex::new(segment)))
    }

    /// Takes the next segment, if it is ready and has at least `least` bytes. A segment that is too small or
    /// has another name is dropped, and a new one replaces its file.
    pub(super) fn take(&self, least: u64) -> Option<Segment> {
        self.lock().take().filter(|segment| segment.size >= least && !storage::has_other_name(&segment.file))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Segment>> {
        crate::sync::lock(&self.0)
    }
}

/// The state of the next segment.
#[derive(Debug)]
enum Next {
    Due,
    Begun(Draft),
    /// The segment is ready, or won't be prepared ahead.
    Done,
}

/// Creates segments in advance.
#[derive(Debug)]
pub(super) struct Supply {
    pub(super) factory: SegmentFactory,
    /// The current segment, until it is completely zeroed.
    filling: Option<Segment>,
    /// True if zeroing in advance has failed. It is retried when the writer needs the space.
    is_stuck: bool,
    next: Next,
    /// The number of the next segment, and its size.
    id: u64,
    size: u64,
    ready: Ready,
}

impl Supply {
    /// Prepares the segment after `current`, unless `ready` holds it already.
    pub(super) fn new(factory: SegmentFactory, current: &Segment, ready: Ready) -> Result<Self, Error> {
        let is_due = ready.lock().is_none() && factory.prepares_after(current);
        let next = if is_due { Next::Due } else { Next::Done };
        let (id, size) = (current.id + 1, factory.size_after(current.size));
        let mut supply = Self { factory, filling: None, is_stuck: false, next, id, size, ready };
        supply.fill_behind(current)?;
        Ok(supply)
    }

    /// Called when the writer has rolled to another segment. `used` is given if the previous segment was
    /// sealed before it was full. The next segment is then limited to about twice that many bytes.
    pub(super) fn advance(&mut self, current: &Segment, used: Option<u64>) {
        self.filling = self.filling.take().filter(|filling| filling.id == current.id);
        let enough = used.map_or(u64::MAX, |used| (2 * used).next_power_of_two().max(FIRST_SEGMENT_BYTES));
        (self.id, self.size) = (current.id + 1, self.factory.size_after(current.size).min(enough));
        self.next = if self.factory.prepares_after(current) { Next::Due } else { Next::Done };
    }

    /// Returns how far the current segment is filled, or `None` if it is filled to its end.
    pub(super) fn filled(&self) -> Option<u64> {
        self.filling.as_ref().map(|segment| segment.filled)
    }

    /// True if there is something to prepare.
    pub(super) fn is_busy(&self) -> bool {
        (self.filling.is_some() && !self.is_stuck) || !matches!(self.next, Next::Done)
    }

    /// Zeroes one piece. The current segment has priority over the next segment. A failed step is retried
    /// when the writer needs the space.
    pub(super) fn work(&mut self) {
        if let Some(segment) = self.filling.as_mut().filter(|_| !self.is_stuck) {
            let to = segment.filled + 1;
            self.is_stuck = self.fill(to).is_err();
        } else if let Ok(Some(segment)) = self.make_ahead() {
            *self.ready.lock() = Some(segment);
        }
    }

    /// Zeroes the current segment at least up to this offset. Returns the offset that was reached.
    pub(super) fn fill(&mut self, to: u64) -> Result<u64, Error> {
        let Some(segment) = &mut self.filling else { return Ok(u64::MAX) };
        while segment.filled < to {
            self.factory.check_room(segment.unfilled().min(self.factory.piece))?;
            segment.fill_piece(self.factory.piece)?;
        }
        self.is_stuck = false;
        let (filled, size) = (segment.filled, segment.size);
        if filled == size {
            self.filling = None;
        }
        Ok(filled)
    }

    /// Returns the next segment at once, with at least `least` bytes.
    pub(super) fn take(&mut self, least: u64) -> Result<Segment, Error> {
        if let Some(segment) = self.ready.take(least) {
            return Ok(segment);
        }
        if self.size < least {
            (self.size, self.next) = (least, Next::Due);
        }
        // Hand over a partly prepared segment as it is. Zeroing another piece would delay the writer, and the
        // disk may not have space for it.
        let draft = match std::mem::replace(&mut self.next, Next::Done) {
            Next::Begun(draft) => draft,
            Next::Due | Next::Done => self.make(self.factory.piece)?,
        };
        let segment = draft.finish(&self.factory)?;
        self.fill_behind(&segment)?;
        Ok(segment)
    }

    /// Returns the smallest possible next segment. Call this only after [`take`](Self::take) has failed.
    pub(super) fn take_smallest(&self) -> Result<Segment, Error> {
        self.factory.complete(self.id, Options::SMALLEST_SEGMENT)
    }

    /// Prepares a piece of the next segment. Returns the segment when it is complete.
    fn make_ahead(&mut self) -> Result<Option<Segment>, Error> {
        // Don't begin what the disk has no room to finish.
        let draft = self.make(u64::MAX)?;
        if draft.is_filled() {
            return draft.finish(&self.factory).map(Some);
        }
        self.next = Next::Begun(draft);
        Ok(None)
    }

    /// Creates the next segment or continues preparing it, and zeroes at least one piece of it. The disk
    /// must have room for the rest of the segment, or for `enough` bytes.
    fn make(&mut self, enough: u64) -> Result<Draft, Error> {
        let mut draft = match std::mem::replace(&mut self.next, Next::Done) {
            Next::Begun(draft) => draft,
            Next::Due | Next::Done => self.factory.begin(self.id, self.size)?,
        };
        self.factory.check_room(draft.unfilled().min(enough))?;
        draft.fill_piece(self.factory.piece)?;
        Ok(draft)
    }

    /// Schedules zeroing for the rest of a segment that the writer is about to use.
    fn fill_behind(&mut self, segment: &Segment) -> Result<(), Error> {
        if segment.filled < segment.size {
            self.filling = Some(segment.reopened()?);
            self.is_stuck = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Directory;
    use crate::writer::segment::zeroes::PIECE;

    #[test]
    fn the_writer_gets_a_begun_segment_without_another_piece() {
        let folder = tempfile::tempdir().expect("a folder");
        let directory = Directory::open(folder.path()).expect("it opens");
        let size = 3 * PIECE;
        let factory = SegmentFactory::new(&Options::new().segment_size(size), &directory, 1);
        let first = factory.first(0).expect("there is room");
        let mut supply = Supply::new(factory, &first, Ready::default()).expect("it starts");
        supply.size = size;
        supply.work();
        let next = supply.take(0).expect("there is room");
        assert_eq!((next.size, next.filled), (size, PIECE));
        assert_eq!(supply.fill(size).expect("there is room"), size);
    }
}
