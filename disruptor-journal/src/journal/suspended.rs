//! Suspends a journal that has nothing to write, and reopens it without reading its segments.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use disruptor_runtime::Sequence;

use super::{Journal, Locked, Recovered, recover};
use crate::error::Error;
use crate::follow::{Location, Tail, replaced};
use crate::format::frame;
use crate::format::progress::ProgressFile;
use crate::lock::WriterLock;
use crate::options::Options;
use crate::retention::SealedSegment;
use crate::storage::Directory;
use crate::writer::{ClosedSegment, Segment, SegmentFactory, Segments};

/// The bytes of the frame that marks a journal as closed. They include the journal's id and its epoch.
type ClosingMark = [u8; frame::HEAD as usize];

/// A journal that has no thread and no buffers. Its only open file is its lock file, which still excludes
/// other writers.
///
/// On disk, a suspended journal is a closed journal, so dropping this value writes nothing.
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
    /// journal was closed cleanly, this starts no thread and appends nothing.
    ///
    /// # Errors
    /// The same as [`open`](Self::open).
    pub fn open_suspended(self, directory: impl AsRef<Path>) -> Result<Suspended, Error> {
        match recover(self, directory.as_ref())? {
            Recovered { locked, directory, segments, survey } if survey.chain.is_closed => {
                Suspended::new(locked, &directory, segments)
            }
            recovered => recovered.open()?.suspend(),
        }
    }
}

impl Journal {
    /// Whether the journal is preparing a segment in the background. [`suspend`](Self::suspend) would discard
    /// that work.
    #[must_use]
    pub fn is_preparing(&self) -> bool {
        self.writer.helper().is_busy()
    }

    /// Closes the journal like [`close`](Self::close), but keeps its lock and its write position. Drop the
    /// journal's [`Tail`]s too, because they keep its directory open.
    ///
    /// # Errors
    /// The same as [`close`](Self::close).
    pub fn suspend(mut self) -> Result<Suspended, Error> {
        self.closed = true;
        if let Some(reason) = self.failed.take() {
            return Err(Error::Failed(reason));
        }
        let (start, segments) = self.writer.suspend()?;
        let mut expiry = self.expiry.take();
        // Called for its side effect: it records the time of the latest events, which
        // `Suspended::retention_due` needs.
        if let Some(expiry) = &mut expiry {
            expiry.is_due(start.first..start.next, SystemTime::now());
        }
        let locked = Locked {
            options: self.options.clone(),
            lock: self.lock.clone(),
            journal: self.journal,
            shared: Arc::clone(self.writer.shared()),
            start,
            expiry,
        };
        Suspended::new(locked, &self.directory, segments)
    }
}

impl Suspended {
    fn new(locked: Locked, directory: &Directory, segments: Segments) -> Result<Self, Error> {
        locked.shared.set_progress(None);
        Ok(Self {
            mark: read_mark(&segments.current, locked.start.at)?,
            modified: modified(&segments.current)?,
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
        let kept_from = self.locked.shared.kept_from();
        self.locked.expiry.as_ref()?.next_due(self.full.first().filter(|oldest| oldest.end <= kept_from))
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
    pub fn reopen(self) -> Result<Journal, Error> {
        let Self { mut locked, path, full, current, prepared, mark, modified: modified_before } = self;
        let directory = Directory::open(&path)?;
        let was_unlocked = locked.lock.is_none();
        if was_unlocked {
            locked.lock = Some(Arc::new(WriterLock::take(&directory)?));
        }
        let factory = SegmentFactory::new(&locked.options, &directory, locked.journal);
        let current = current.open(&factory)?;
        let is_locked = locked.lock.as_ref().is_some_and(|lock| lock.is_in(&directory));
        let was_written = was_unlocked && modified(&current)? != modified_before;
        if !is_locked || was_written || read_mark(&current, locked.start.at)? != mark {
            return Err(replaced(&path));
        }
        let prepared = prepared.map(|prepared| prepared.open(&factory)).transpose()?;
        locked.shared.set_progress(Some(ProgressFile::open(&directory, locked.journal)?));
        locked.open(directory, Segments { full, current, prepared })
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
