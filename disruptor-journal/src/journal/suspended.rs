//! Suspends a journal that has nothing to write, and reopens it without reading its segments.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

use super::{Journal, Locked, Recovered, recover};
use crate::clock::Now;
use crate::error::Error;
use crate::follow::{Location, Tail, replaced};
use crate::format::names::Name;
use crate::format::progress::{self, ProgressFile};
use crate::format::reader::{SegmentReader, Stand};
use crate::format::{frame, segment};
use crate::lock::WriterLock;
use crate::options::Options;
use crate::retention::{Retention, SealedSegment};
use crate::storage::{Directory, Entry};
use crate::writer::{ClosedSegment, Removal, Segment, SegmentFactory, Segments, total_bytes};

/// The last bytes of a journal. If it is closed, they are the closing mark, which includes the journal's id
/// and its epoch.
type ClosingMark = [u8; frame::HEAD as usize];

/// A journal that has no thread and no buffers. Its only open file is its lock file, which still excludes
/// other writers.
///
/// On disk, a suspended journal is a closed journal, unless the disk had no room for the closing mark.
/// Dropping this value writes nothing.
#[derive(Debug)]
pub struct Suspended {
    locked: Locked,
    path: Arc<Path>,
    full: Vec<SealedSegment>,
    current: ClosedSegment,
    prepared: Option<ClosedSegment>,
    mark: ClosingMark,
    /// When the current segment was last modified. This is used to detect whether another writer used the
    /// journal while it was unlocked.
    modified: SystemTime,
}

impl Options {
    /// Opens the journal in this directory, or creates one, and [suspends](Journal::suspend) it. If the
    /// journal was closed cleanly, this starts no thread and appends nothing. An existing journal opens
    /// even if the disk is full, so that it can be read and [retention](Suspended::apply_retention) can run.
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub fn open_suspended(self, directory: impl AsRef<Path>) -> Result<Suspended, Error> {
        let recovered = recover(self.clone(), directory.as_ref())?;
        if recovered.survey.chain.is_closed {
            return recovered.suspended();
        }
        match recovered.open().and_then(Journal::suspend) {
            Err(error) if error.is_disk_full() => {
                let recovered = recover(self, directory.as_ref())?;
                // Readers can't tell where a journal without a frame begins.
                if recovered.locked.start.at > segment::HEAD { recovered.suspended() } else { Err(error) }
            }
            suspended => suspended,
        }
    }
}

impl Recovered {
    fn suspended(self) -> Result<Suspended, Error> {
        let Locked { options, journal, shared, .. } = &self.locked;
        if options.publishes_progress {
            ProgressFile::open(&self.directory, *journal)?.write(shared.durable());
            progress::write_oldest(&self.directory, *journal, shared.oldest());
        }
        Suspended::new(self.locked, &self.directory, self.segments)
    }
}

impl Journal {
    /// Whether the journal is preparing a segment in the background. [`suspend`](Self::suspend) would discard
    /// that work.
    #[must_use]
    pub fn is_preparing(&self) -> bool {
        self.writer.helper.is_busy()
    }

    /// Closes the journal like [`close`](Self::close), but keeps its lock and its write position. Drop the
    /// journal's [`Tail`]s too, because they keep its directory open.
    ///
    /// # Errors
    /// The same as [`close`](Self::close).
    pub fn suspend(mut self) -> Result<Suspended, Error> {
        self.closed = true;
        self.recover_from_panic();
        if let Some(reason) = self.failed.take() {
            return Err(Error::Failed(reason));
        }
        let (start, segments) = self.writer.suspend()?;
        let mut expiry = self.expiry.take();
        // Called for its side effect: it records the time of the latest events, which
        // `Suspended::retention_due` needs.
        if let Some(expiry) = &mut expiry {
            expiry.is_due(start.first..start.next, Now::read().latest());
        }
        let locked = Locked {
            options: self.options.clone(),
            lock: self.lock.take(),
            journal: self.journal,
            shared: Arc::clone(&self.writer.shared),
            start,
            expiry,
        };
        Suspended::new(locked, &self.directory, segments)
    }
}

impl Suspended {
    fn new(mut locked: Locked, directory: &Directory, segments: Segments) -> Result<Self, Error> {
        locked.shared.set_progress(None);
        let mark = read_mark(&segments.current, locked.start.at)?;
        let modified = modified(&segments.current)?;
        locked.lock.iter_mut().for_each(WriterLock::release_directory);
        Ok(Self {
            mark,
            modified,
            locked,
            path: directory.path().into(),
            full: segments.full,
            current: segments.current.closed(),
            prepared: segments.prepared.as_ref().map(Segment::closed),
        })
    }

    /// The sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.locked.start.next
    }

    /// Returns a handle for reading the journal. The handle holds no open file, and stays valid after
    /// [`reopen`](Self::reopen).
    #[must_use]
    pub fn tail(&self) -> Tail {
        let location = Location::Closed { path: Arc::clone(&self.path), journal: self.locked.journal };
        Tail { location, shared: Arc::clone(&self.locked.shared) }
    }

    /// Returns the time at which you should reopen the journal and call [`Journal::apply_retention`], or
    /// `None` if no event will expire. Calling [`Tail::keep_from`] can change the result.
    #[must_use]
    pub fn retention_due(&self) -> Option<SystemTime> {
        let Locked { options, shared, expiry, .. } = &self.locked;
        let is_counted = options.defers_retention || matches!(options.retention, Retention::Size(_));
        if is_counted && self.removal(false).count(&self.full, None) > 0 {
            return Some(SystemTime::UNIX_EPOCH);
        }
        // What is expirable already only waits for its release.
        let oldest = self.full.iter().find(|segment| segment.end > shared.expirable() || segment.end == 0);
        expiry.as_ref()?.next_due(oldest.filter(|oldest| oldest.end <= shared.kept_from()))
    }

    fn removal(&self, is_disk_full: bool) -> Removal<'_> {
        let Locked { options, shared, .. } = &self.locked;
        // A suspended journal always has a durable frame in its current segment.
        Removal { options, shared, current_bytes: self.current.size, is_marked: true, is_disk_full }
    }

    /// Removes the full segments that retention no longer keeps, and all spare files. This writes nothing,
    /// so it works on a full disk.
    ///
    /// # Errors
    /// Fails like [`reopen`](Self::reopen). Drop the journal in that case.
    pub fn apply_retention(&mut self) -> Result<(), Error> {
        let was_unlocked = self.locked.lock.is_none();
        let (factory, _) = self.lock_unchanged()?;
        let mut full = std::mem::take(&mut self.full);
        self.removal(factory.is_disk_full()).apply(&mut full, &factory, false);
        self.full = full;
        // A segment from before the limit was lowered may be all that can make room: see `needs_room`.
        if self.locked.options.retention.is_exceeded_by(self.current.size) && factory.is_disk_full() {
            self.locked.shared.set_near_size_limit(self.locked.start.next);
        }
        self.locked.lock.take_if(|_| was_unlocked);
        self.locked.lock.iter_mut().for_each(WriterLock::release_directory);
        Ok(())
    }

    /// Whether the disk is too full for [`reopen`](Self::reopen) to be of use: it has no room for more
    /// events, and [`Journal::apply_retention`] couldn't remove the current segment either.
    #[must_use]
    pub fn needs_room(&self) -> bool {
        self.needs_room_for(0)
    }

    /// Like [`needs_room`](Self::needs_room), while events of this size wait to be written.
    #[must_use]
    pub fn needs_room_for(&self, waiting_bytes: u64) -> bool {
        // `reopen` reports why the directory can't be opened.
        let Ok(directory) = Directory::open(&self.path) else { return false };
        let Locked { options, journal, shared, start, expiry, .. } = &self.locked;
        let mut factory = SegmentFactory::new(options, &directory, *journal);
        factory.plan_for(total_bytes(&self.full));
        let has_next = self.prepared.is_some();
        let events = start.first..start.next;
        let has_expired = expiry.as_ref().is_some_and(|it| it.has_expired(&events, Now::read().earliest()));
        let is_surplus = has_expired || options.retention.is_exceeded_by(self.current.size);
        let is_removable = is_surplus && self.full.is_empty() && events.end <= shared.kept_from();
        let can_roll =
            has_next || directory.space().is_none_or(|(free, _)| free >= Options::SMALLEST_SEGMENT);
        let needed_bytes = self.current.needed_bytes(start.at + waiting_bytes, has_next, &factory);
        !(is_removable && can_roll || factory.has_room(needed_bytes))
    }

    /// Releases the lock, so that the journal has no open file. Use this if another lock protects the
    /// directory. [`reopen`](Self::reopen) takes the lock again, and fails if another writer holds the lock
    /// or has written to the journal.
    pub fn unlock(&mut self) {
        self.locked.lock = None;
    }

    /// Makes the journal writable again. This takes one sync, regardless of the journal's size. The reopened
    /// journal can't [`resume`](Journal::resume) a replay.
    ///
    /// # Errors
    /// [`Error::Io`] if the files can't be opened, or have changed in the meantime. The journal is then
    /// closed, and its lock is released.
    pub fn reopen(mut self) -> Result<Journal, Error> {
        let (factory, current) = self.lock_unchanged()?;
        let Self { locked, full, prepared, .. } = self;
        let prepared = prepared.map(|prepared| prepared.open(&factory)).transpose()?;
        locked.open(factory.directory, Segments { full, current, prepared })
    }

    /// Takes the whole lock, checks that no other writer has been there, and opens the current segment.
    fn lock_unchanged(&mut self) -> Result<(SegmentFactory, Segment), Error> {
        let Self { locked, path, .. } = self;
        let directory = Directory::open(path)?;
        let was_locked = locked.lock.as_ref().is_some_and(|lock| lock.is_in(&directory));
        match &mut locked.lock {
            Some(lock) if was_locked => lock.take_directory(&directory)?,
            Some(lock) => {
                *lock = WriterLock::take_after(&directory, Some(lock)).map_err(|_| replaced(path))?
            }
            none => *none = Some(WriterLock::take(&directory)?),
        }
        let factory = SegmentFactory::new(&locked.options, &directory, locked.journal);
        let current = self.current.open(&factory)?;
        // Even a lock file that is in place now may have been away for a while.
        let was_written = !was_locked && modified(&current)? != self.modified || !self.ends_here(&current)?;
        if was_written || read_mark(&current, self.locked.start.at)? != self.mark {
            return Err(replaced(&self.path));
        }
        Ok((factory, current))
    }

    /// Whether the journal still ends where it did. Another writer would have put its opening mark there, or
    /// at the start of the next segment, even if modification times are too coarse to show that.
    fn ends_here(&self, current: &Segment) -> Result<bool, Error> {
        let next = Name::Segment(current.id + 1).within(current.path.directory());
        let has_frame = |path: &Entry, id, at| {
            let mut reader = SegmentReader::open(path, id)?;
            reader.release_memory();
            Ok::<_, Error>(
                matches!(reader.look(at)?, Stand::Frame(frame) if frame.epoch > self.locked.start.epoch),
            )
        };
        Ok(!(has_frame(&current.path, current.id, self.locked.start.at)?
            || next.exists() && has_frame(&next, current.id + 1, segment::HEAD)?))
    }
}

fn modified(segment: &Segment) -> Result<SystemTime, Error> {
    segment.file.metadata().and_then(|it| it.modified()).map_err(Error::io("read", &segment.path))
}

/// Reads the frame without events that ends at this offset.
fn read_mark(segment: &Segment, end: u64) -> Result<ClosingMark, Error> {
    let mut mark = [0; frame::HEAD as usize];
    segment.file.read_exact_at(&mut mark, end - frame::HEAD).map_err(Error::io("read", &segment.path))?;
    Ok(mark)
}
