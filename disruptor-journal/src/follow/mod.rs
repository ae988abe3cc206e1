//! Reads new events as they become durable, in the writer's process or in another one.

mod location;
mod watch;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use disruptor_runtime::Sequence;

use crate::error::Error;
use crate::format::progress::{self, Progress, ProgressFile, TRUNCATED};
use crate::recover::{self, Listing, locate};
use crate::replay::{Event, Replay};
use crate::shared::Shared;
use crate::storage::{self, Directory, Entry};
pub use location::{EventLocation, SegmentFile};
use watch::Watch;

/// Reads a journal starting at any sequence, and continues as new events become durable. Nothing is read
/// twice.
///
/// ```
/// use std::time::Duration;
///
/// use disruptor_journal::{Follow, Options};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let directory = scratch.path().join("day");
/// let mut journal = Options::new().open(&directory)?;
/// journal.append(b"sell", true)?;
///
/// let mut follow = Follow::open(&directory, 0)?;             // here, or in another process
/// assert_eq!(follow.next_event()?.expect("it is durable").bytes, b"sell");
/// assert!(follow.next_event()?.is_none());                   // the live end
///
/// journal.append(b"buy", true)?;
/// assert!(follow.wait(Duration::from_secs(10))?);
/// assert_eq!(follow.next_event()?.expect("it is durable").bytes, b"buy");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Follow {
    replay: Replay,
    source: Source,
    watch: Option<Watch>,
}

/// Where a follower gets the durable position from.
#[derive(Debug)]
enum Source {
    /// From the writer, if it runs in the same process.
    Writer(Arc<Shared>),
    /// From the progress file, if the writer runs in another process.
    File {
        progress: Progress,
        path: Entry,
        /// The id of the journal that the follower has opened.
        journal: u64,
    },
}

/// Makes all followers in other processes fail, and lets new followers read up to `end`. An old follower
/// can't just continue, because the journal may grow past its position again before it looks.
pub(crate) fn end_followers(directory: &Directory, journal: u64, end: Sequence) -> Result<(), Error> {
    let path = directory.entry(progress::NAME);
    if path.exists() {
        ProgressFile::open(directory, journal)?.write(TRUNCATED);
        storage::remove(&path, "truncate")?;
        // If this fails, the next writer creates the file.
        let _ = ProgressFile::open(directory, journal).map(|file| file.write(end));
    }
    Ok(())
}

impl Source {
    fn durable(&self) -> Result<Sequence, Error> {
        match self {
            Self::Writer(shared) => Ok(shared.durable()),
            Self::File { progress, path, journal } => {
                let ended = |reason| Err(Error::io("follow", path)(io::Error::other(reason)));
                let record = progress.read()?;
                if record.durable == TRUNCATED {
                    return ended("the journal was truncated, and new events reuse sequences: open it again");
                }
                // If only this file was removed, the writer still updates it.
                let is_removed = !path.exists() && !locate::has_segments(path.directory());
                if is_removed || record.journal != *journal {
                    return ended("the journal was removed or replaced: open it again");
                }
                Ok(record.durable)
            }
        }
    }
}

impl Follow {
    /// Follows the journal in this directory, starting at the given sequence. Its writer may be in another
    /// process.
    ///
    /// Retention may remove events that this follower hasn't read yet. If the follower falls that far behind,
    /// it gets [`Error::Gone`]. If the journal is [truncated](crate::tools::Truncation), removed or replaced,
    /// it gets [`Error::Io`].
    ///
    /// # Errors
    /// [`Error::Gone`] or [`Error::Beyond`] if there is no such event; [`Error::Io`] if the journal was last
    /// written by a release that predates `Follow`.
    pub fn open(directory: impl AsRef<Path>, from: Sequence) -> Result<Self, Error> {
        let directory = Directory::open(directory.as_ref())?;
        let progress = Progress::open(&directory)?;
        let journal = progress.read()?.journal;
        Self::new(&directory, from, Source::File { progress, path: directory.entry(progress::NAME), journal })
    }

    fn new(directory: &Directory, from: Sequence, source: Source) -> Result<Self, Error> {
        let durable = source.durable()?;
        if from > durable {
            return Err(Error::Beyond { wanted: from, next: durable });
        }
        let pin = match &source {
            Source::Writer(shared) => Some(Arc::clone(shared)),
            Source::File { .. } => None,
        };
        // Retention may remove the segment before the first read; that read then returns `Gone`.
        let segment = locate::segment_of(directory, from)?;
        let mut replay = Replay::new(&[segment], from, durable, pin)?;
        replay.follows = Some(directory.clone());
        Ok(Self { replay, source, watch: None })
    }

    /// The sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.replay.next_sequence()
    }

    /// The sequence after the frame of the event that was returned last. Events that were
    /// [joined](crate::Journal::append_joined_with) share a frame.
    #[inline]
    #[must_use]
    pub fn frame_end(&self) -> Sequence {
        self.replay.frame_end()
    }

    /// The size of the read buffer in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.replay.held_bytes()
    }

    /// Frees the read buffer. The follower keeps its position, and reads from the file again when needed.
    pub fn release_memory(&mut self) {
        self.replay.release_memory();
    }

    /// Returns the next event, or `None` if the follower has caught up. In that case, call again later or use
    /// [`wait`](Self::wait).
    ///
    /// # Errors
    /// [`Error::Gone`] if retention has removed the event; [`Error::Damaged`], [`Error::Io`].
    #[inline]
    pub fn next_event(&mut self) -> Result<Option<Event<'_>>, Error> {
        if self.replay.next_sequence() == self.replay.end() && !self.has_more()? {
            return Ok(None);
        }
        self.replay.next_event()
    }

    #[cold]
    fn has_more(&mut self) -> Result<bool, Error> {
        let durable = self.source.durable()?;
        if durable < self.replay.end() {
            return Err(Error::Beyond { wanted: self.replay.end(), next: durable });
        }
        self.replay.extend_to(durable)?;
        Ok(durable > self.replay.next_sequence())
    }

    /// Waits up to `limit` for an event. Returns whether there is one.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn wait(&mut self, limit: Duration) -> Result<bool, Error> {
        let next = self.replay.next_sequence();
        if self.watch.is_none() {
            self.watch = Some(Watch::new(self.replay.follows.as_ref().expect("it follows"))?);
        }
        let watch = self.watch.as_mut().expect("just made");
        watch.wait(limit, || self.source.durable().map(|durable| durable > next))
    }
}

/// Follows a journal from other threads of the writer's process.
#[derive(Clone, Debug)]
pub struct Tail {
    pub(crate) location: Location,
    pub(crate) shared: Arc<Shared>,
}

/// How a [`Tail`] finds the journal's files.
#[derive(Clone, Debug)]
pub(crate) enum Location {
    Open(Directory),
    /// The tail of a suspended journal holds no file descriptor, and opens the directory for each use.
    Closed {
        path: Arc<Path>,
        journal: u64,
    },
}

impl Location {
    /// Returns the directory. Fails if the path leads to another journal, or to none.
    pub(crate) fn directory(&self) -> Result<Directory, Error> {
        match self {
            Self::Open(directory) => Ok(directory.clone()),
            Self::Closed { path, journal } => {
                let directory = Directory::open(path)?;
                match locate::journal_id(&directory)? {
                    Some(found) if found == *journal => Ok(directory),
                    Some(_) => Err(replaced(path)),
                    // All segments are gone. This error counts as damage, so a replica repairs the journal.
                    None => Err(Error::NoJournal { path: path.to_path_buf() }),
                }
            }
        }
    }
}

/// Returns the error for a suspended journal whose files have changed.
pub(crate) fn replaced(path: &Path) -> Error {
    Error::io("reopen", path)(io::Error::other("its files were removed or replaced while it was suspended"))
}

impl Tail {
    /// Everything below this sequence is on the disk.
    #[must_use]
    pub fn durable(&self) -> Sequence {
        self.shared.durable()
    }

    /// Follows the journal, starting at the given sequence. Retention keeps all events that the follower
    /// hasn't read.
    ///
    /// # Errors
    /// [`Error::Gone`] or [`Error::Beyond`] if there is no such event.
    pub fn follow(&self, from: Sequence) -> Result<Follow, Error> {
        match Follow::new(&self.location.directory()?, from, Source::Writer(Arc::clone(&self.shared))) {
            // The events may be missing instead.
            Err(gone @ Error::Gone { .. }) => self.first_sequence().and(Err(gone)),
            followed => followed,
        }
    }

    /// Like [`follow`](Self::follow), for a slow search for damage. The follower reads the disk instead of the
    /// page cache. It doesn't hold retention back, and may fail in any way once retention has passed it.
    ///
    /// # Errors
    /// The same as [`follow`](Self::follow).
    pub fn scrub(&self, from: Sequence) -> Result<Follow, Error> {
        let directory = self.location.directory()?;
        let mut replay = Replay::new(&[locate::segment_of(&directory, from)?], from, from, None)?;
        replay.follows = Some(directory);
        replay.is_direct = true;
        Ok(Follow { replay, source: Source::Writer(Arc::clone(&self.shared)), watch: None })
    }

    /// The sequence of the oldest retained event.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Damaged`].
    pub fn first_sequence(&self) -> Result<Sequence, Error> {
        let segment = locate::first_segment(&self.location.directory()?)?;
        let oldest = self.shared.oldest();
        if segment.first > oldest { Err(recover::lost_start(&segment, oldest)) } else { Ok(segment.first) }
    }

    /// A sequence from which retention has removed no event. It is the [first](Self::first_sequence), unless
    /// a removal is unfinished. This reads no file, so it notices no damage.
    #[doc(hidden)]
    #[must_use]
    pub fn retained_from(&self) -> Sequence {
        self.shared.oldest()
    }

    /// The sequence below which retention has removed the events. If it is less than the
    /// [first sequence](Self::first_sequence), something else has removed the events in between, or an
    /// earlier release did.
    ///
    /// # Errors
    /// [`Error::Io`]
    pub fn expired_sequence(&self) -> Result<Sequence, Error> {
        Ok(Listing::of(&self.location.directory()?)?.expired_sequence())
    }

    /// With [`Options::defer_retention`](crate::Options::defer_retention), the sequence below which retention
    /// would have removed the events when it last ran, or 0.
    #[must_use]
    pub fn expirable(&self) -> Sequence {
        self.shared.expirable()
    }

    /// The sequence below which a retention by size would have removed the events when it last ran, if its
    /// limit were a quarter lower and nothing held it back. Otherwise 0.
    #[doc(hidden)]
    #[must_use]
    pub fn near_size_limit(&self) -> Sequence {
        self.shared.near_size_limit()
    }

    /// With [`Options::defer_retention`](crate::Options::defer_retention), lets retention remove the events
    /// below this sequence, whatever their age or size. [`keep_from`](Self::keep_from) still applies.
    pub fn release_before(&self, sequence: Sequence) {
        self.shared.set_released(sequence);
    }

    /// Makes retention keep all events starting at this sequence, up to a total of
    /// [`Options::keep_at_most`](crate::Options::keep_at_most) bytes. Each call replaces the previous call's
    /// sequence.
    pub fn keep_from(&self, sequence: Sequence) {
        self.shared.keep_from(sequence);
    }
}
