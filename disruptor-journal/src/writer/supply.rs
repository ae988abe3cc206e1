//! Prepares the next segment, and zeroes the current one ahead of the writer.
//!
//! Zeroes slow down the syncs of frames. So a new segment gets only its first piece, and the others follow as
//! the writer comes near them.

use std::sync::{Arc, Mutex, MutexGuard};

use super::segment::{FIRST_SEGMENT_BYTES, Segment, SegmentFactory};
use crate::error::Error;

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

/// Creates segments in advance.
#[derive(Debug)]
pub(super) struct Supply {
    pub(super) factory: SegmentFactory,
    /// The current segment, once it has needed more zeroes.
    filling: Option<Segment>,
    /// Whether the next segment is still to be prepared.
    pub(super) is_due: bool,
    /// The number of the next segment, and its size.
    pub(super) id: u64,
    size: u64,
    ready: Ready,
}

impl Supply {
    /// Prepares the segment after `current`, unless `ready` holds it already.
    pub(super) fn new(factory: SegmentFactory, current: &Segment, ready: Ready) -> Self {
        let is_due = ready.lock().is_none() && factory.prepares_after(current);
        let (id, size) = (current.id + 1, factory.size_after(current.size));
        Self { factory, filling: None, is_due, id, size, ready }
    }

    /// Called when the writer has rolled to another segment. `used` is given if the previous segment was
    /// sealed before it was full. The next segment is then limited to about twice that many bytes.
    pub(super) fn advance(&mut self, current: &Segment, used: Option<u64>) {
        self.filling = None;
        let enough = used.map_or(u64::MAX, |used| (2 * used).next_power_of_two().max(FIRST_SEGMENT_BYTES));
        (self.id, self.size) = (current.id + 1, self.factory.size_after(current.size).min(enough));
        self.is_due = self.factory.prepares_after(current);
    }

    /// Returns how far the current segment is filled.
    pub(super) fn filled(&self, current: &Segment) -> u64 {
        self.filling.as_ref().unwrap_or(current).filled
    }

    /// Prepares the next segment. After a failure, that is tried again when the writer needs it.
    pub(super) fn work(&mut self, current: &Segment) {
        self.is_due = false;
        // The current segment needs its space first.
        let unfilled = current.size - self.filled(current);
        if (unfilled == 0 || self.factory.has_room(unfilled + self.factory.piece))
            && let Ok(segment) = self.make()
        {
            *self.ready.lock() = Some(segment);
        }
    }

    /// Zeroes the current segment at least up to this offset. Returns the offset that was reached.
    pub(super) fn fill(&mut self, current: &Segment, to: u64) -> Result<u64, Error> {
        let segment = match &mut self.filling {
            Some(segment) => segment,
            // The kernel reports a failed write only once per open file, and the writer's sync must see that
            // error.
            none => none.insert(Segment { file: storage::open(&current.path)?.into(), ..current.clone() }),
        };
        assert!(to <= segment.size, "the writer stays within its segment");
        while segment.filled < to {
            self.factory.check_room(segment.unfilled().min(self.factory.piece))?;
            segment.fill_piece(self.factory.piece)?;
        }
        Ok(segment.filled)
    }

    /// Returns the next segment at once, with at least `least` bytes.
    pub(super) fn take(&mut self, least: u64) -> Result<Segment, Error> {
        if let Some(segment) = self.ready.take(least) {
            return Ok(segment);
        }
        self.size = self.size.max(least);
        self.make()
    }

    /// Creates the next segment, and zeroes its first piece.
    fn make(&mut self) -> Result<Segment, Error> {
        self.is_due = false;
        let mut draft = self.factory.begin(self.id, self.size)?;
        self.factory.check_room(draft.segment.unfilled().min(self.factory.piece))?;
        draft.fill_piece(self.factory.piece)?;
        draft.finish(&self.factory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;
    use crate::storage::Directory;
    use crate::writer::segment::zeroes::PIECE;

    #[test]
    fn a_segment_gets_its_zeroes_only_as_they_are_needed() {
        let folder = tempfile::tempdir().expect("a folder");
        let directory = Directory::open(folder.path()).expect("it opens");
        let size = 3 * PIECE;
        let factory = SegmentFactory::new(&Options::new().segment_size(size), &directory, 1);
        let first = factory.first(0).expect("there is room");
        let mut supply = Supply::new(factory, &first, Ready::default());
        supply.size = size;
        supply.work(&first);
        assert!(!supply.is_due);
        let next = supply.take(0).expect("there is room");
        assert_eq!((next.size, next.filled), (size, PIECE));
        supply.advance(&next, None);
        assert_eq!(supply.fill(&next, PIECE + 1).expect("there is room"), 2 * PIECE);
    }
}
