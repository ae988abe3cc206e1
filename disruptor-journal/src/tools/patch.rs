//! Fills a gap of a journal with events from another copy.
//!
//! The segments at both ends of the gap are written anew. Their intact frames are copied as they are, because
//! a frame's checksum doesn't cover its offset.

use std::fs::File;
use std::ops::Range;

use disruptor_runtime::Sequence;

use super::remove_index;
use super::salvage::{Gap, Place, Salvage};
use super::truncate::free_name;
use crate::error::Error;
use crate::follow::end_followers;
use crate::format::frame::{self, Frame, Kind};
use crate::format::names::Name;
use crate::format::progress;
use crate::format::segment::{HEAD, SegmentHead};
use crate::lock::WriterLock;
use crate::options::Options;
use crate::recover;
use crate::storage::{self, BLOCK, Entry};

const COPY_BYTES: u64 = 1 << 20;

/// Fills a [`Gap`]. Nothing changes before [`finish`](Self::finish); the journal is locked meanwhile.
#[derive(Debug)]
pub struct Patch {
    _lock: WriterLock,
    salvage: Salvage,
    gap: Gap,
    draft: Draft,
    next: Sequence,
}

/// A segment that is being written under another name.
#[derive(Debug)]
struct Draft {
    file: File,
    path: Entry,
    head: SegmentHead,
    at: u64,
}

impl Draft {
    fn create(salvage: &Salvage, id: u64) -> Result<Self, Error> {
        let head = salvage.remains(id)?.map_or_else(|| salvage.new_head(id), |old| old.reader.head);
        let path = Name::Unfinished.within(&salvage.directory);
        Ok(Self { file: storage::create(&path, "patch")?, path, head, at: HEAD })
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        storage::write_at(&self.file, &self.path, "patch", bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Copies these bytes of the old file.
    fn copy(&mut self, salvage: &Salvage, bytes: Range<u64>) -> Result<(), Error> {
        let Some(mut old) = salvage.remains(self.head.id)? else { return Ok(()) };
        for at in bytes.clone().step_by(COPY_BYTES as usize) {
            self.write(old.reader.bytes(at, COPY_BYTES.min(bytes.end - at) as usize)?)?;
        }
        Ok(())
    }

    /// Copies the old file from this offset to the end of its last intact frame.
    fn copy_rest(&mut self, salvage: &Salvage, offset: u64) -> Result<(), Error> {
        let Some(mut old) = salvage.remains(self.head.id)? else { return Ok(()) };
        old.at = offset;
        while old.next_frame()?.is_some() {}
        self.copy(salvage, offset..old.at)
    }

    /// Writes a frame, which is a mark if there are no events.
    fn write_frame(&mut self, epoch: u64, first: Sequence, events: &[&[u8]]) -> Result<(), Error> {
        let mut bytes = vec![0; frame::HEAD as usize];
        for event in events {
            bytes.extend((event.len() as u32).to_le_bytes());
            bytes.extend_from_slice(event);
        }
        if self.at + bytes.len() as u64 + BLOCK as u64 > Options::LARGEST_SEGMENT {
            return Err(Error::Options(format!("the lost events don't fit into segment {}", self.head.id)));
        }
        let kind = if events.is_empty() { Kind::Opened } else { Kind::Events };
        let (count, length) = (events.len() as u32, bytes.len() as u32 - frame::HEAD as u32);
        let frame = Frame { kind, segment: self.head.id, epoch, first, count, durable: first, length };
        bytes.resize(frame.size() as usize, 0);
        frame.seal(self.head.journal, &mut bytes);
        self.write(&bytes)
    }

    /// Replaces the segment, and keeps the old file.
    fn finish(&mut self) -> Result<(), Error> {
        let size = self.at.next_multiple_of(BLOCK as u64).max(Options::SMALLEST_SEGMENT);
        self.write(&vec![0; (size - self.at) as usize])?;
        let head = SegmentHead { size, recycled: false, ..self.head };
        storage::write_at(&self.file, &self.path, "patch", &head.to_bytes(), 0)?;
        let segment = Name::Segment(head.id).within(self.path.directory());
        // Retention by age goes by this time. Without it, the events only stay longer.
        let modified =
            storage::open_to_read(&segment).ok().and_then(|it| it.metadata().ok()?.modified().ok());
        let _ = modified.map(|time| self.file.set_modified(time));
        storage::sync(&self.file, &self.path, "patch")?;
        remove_index(&segment, head.id, "patch")?;
        // The old file keeps its own name until it is replaced, because its intact frames may be the only
        // copy of events that another damaged journal needs.
        match segment.link(&free_name(&segment)) {
            Ok(()) => storage::sync_directory(segment.directory(), "patch")?,
            // Without hard links, a crash before the replacement leaves another gap, but erases nothing.
            Err(_) => set_aside(&segment)?,
        }
        storage::rename(&self.path, &segment, "patch")
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // The next writer removes it otherwise.
        let _ = self.path.remove();
    }
}

fn set_aside(segment: &Entry) -> Result<(), Error> {
    if segment.exists() { storage::rename(segment, &free_name(segment), "patch") } else { Ok(()) }
}

impl Patch {
    /// Begins to fill a gap that this salvage has found while no writer was running.
    ///
    /// # Errors
    /// [`Error::Locked`] if a writer has the journal open; [`Error::Io`].
    pub fn begin(salvage: Salvage, gap: Gap) -> Result<Self, Error> {
        let lock = WriterLock::take(&salvage.directory)?;
        let mut draft = Draft::create(&salvage, gap.start.segment)?;
        draft.copy(&salvage, HEAD..gap.start.offset)?;
        Ok(Self { _lock: lock, salvage, next: gap.events.start, gap, draft })
    }

    /// The sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Adds the next events, which share a frame.
    ///
    /// # Errors
    /// [`Error::Options`] if the segment would become too large; [`Error::Io`].
    pub fn append(&mut self, events: &[&[u8]]) -> Result<(), Error> {
        self.draft.write_frame(self.gap.epoch, self.next, events)?;
        self.next += events.len() as Sequence;
        Ok(())
    }

    /// Replaces the damaged segments, and keeps them in files whose names end with `.cut`. A gap at the end
    /// may get any number of events. If this is interrupted, search for a gap again.
    ///
    /// # Errors
    /// [`Error::Beyond`] unless the events fill the gap exactly; [`Error::Io`].
    pub fn finish(mut self) -> Result<(), Error> {
        if self.draft.at == HEAD {
            // Only the last segment may be without a frame.
            self.append(&[])?;
        }
        match self.gap.end {
            Some(_) if self.next != self.gap.events.end => {
                Err(Error::Beyond { wanted: self.gap.events.end, next: self.next })
            }
            Some(end) => self.join(end),
            None => self.end(),
        }
    }

    /// Joins the new events to the frame at this place.
    fn join(self, end: Place) -> Result<(), Error> {
        let Self { _lock, salvage, gap, mut draft, next } = self;
        if end.segment == gap.start.segment {
            draft.copy_rest(&salvage, end.offset)?;
            return draft.finish();
        }
        draft.finish()?;
        drop(draft);
        for id in gap.start.segment + 1..end.segment {
            let mut empty = Draft::create(&salvage, id)?;
            empty.write_frame(gap.epoch, next, &[])?;
            empty.finish()?;
        }
        if end.offset == HEAD && salvage.remains(end.segment)?.is_some_and(|it| it.is_head_intact) {
            return Ok(());
        }
        let mut last = Draft::create(&salvage, end.segment)?;
        last.copy_rest(&salvage, end.offset)?;
        last.finish()
    }

    /// Ends the journal after the new events.
    fn end(mut self) -> Result<(), Error> {
        let Salvage { directory, journal, segments, .. } = &self.salvage;
        let oldest = recover::find_oldest(directory, *journal)?;
        // Start with the last file, so that an interruption leaves no further gap.
        for id in segments.iter().rev().take_while(|id| **id > self.gap.start.segment) {
            let segment = Name::Segment(*id).within(directory);
            remove_index(&segment, *id, "patch")?;
            set_aside(&segment)?;
        }
        self.draft.finish()?;
        end_followers(directory, *journal, self.next)?;
        oldest.and_then(|oldest| progress::write_oldest(directory, *journal, oldest));
        Ok(())
    }
}
