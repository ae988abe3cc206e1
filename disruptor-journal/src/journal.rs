//! The journal's writer.

mod idle_expiry;
mod shared_ring;
mod stage;
mod suspended;

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use disruptor_runtime::{BoxError, Sequence};

use crate::clock::Now;
use crate::encode::{Encode, Encoder};
use crate::error::Error;
use crate::follow::{Location, Tail};
use crate::format::frame::Kind;
use crate::format::names::Name;
use crate::format::progress::{self, ProgressFile};
use crate::format::ring;
use crate::format::segment::{self, SegmentHead};
use crate::lock::WriterLock;
use crate::options::Options;
use crate::recover::{self, Listing, Survey, Surveyed, Torn};
use crate::replay::{Replay, Resuming};
pub use stage::With;
pub use suspended::Suspended;

use crate::retention::{Expiry, Retention, SealedSegment};
use crate::shared::Shared;
use crate::snapshot::Snapshots;
use crate::storage::{self, Directory};
use crate::writer::{Helper, Segment, SegmentFactory, Segments, Writer, WriterStart};

/// Writes a journal. Usually the first stage of a pipeline, as a [`Handler`](disruptor_runtime::Handler) or
/// through [`stage`](Self::stage).
///
/// A journal has one writer at a time, which a lock ensures. [`close`](Self::close) it, or drop it.
#[derive(Debug)]
pub struct Journal {
    pub(crate) writer: idle_expiry::Lendable,
    directory: Directory,
    journal: u64,
    /// The first error. The journal rejects all operations after it.
    failed: Option<String>,
    /// Whether the only failure is a panic, which a new stage can continue after.
    has_panicked: bool,
    closed: bool,
    torn: Option<Torn>,
    /// The segments that existed when the journal was opened, and the next sequence at that time.
    history: Vec<Surveyed>,
    opened: Sequence,
    pub(crate) resuming: Option<Resuming>,
    pub(crate) turn: stage::Turn,
    shared_ring: Option<shared_ring::SharedRing>,
    expiry: Option<Expiry>,
    /// The sequence of the event to which the last joined one is joined.
    joined_with: Sequence,
    /// Whether retention has yet to look at the segment that the journal was opened with. That one may be
    /// from before a size limit was lowered.
    has_inherited_segment: bool,
    idle_expiry: Option<idle_expiry::IdleExpiry>,
    options: Options,
    /// `None` once the lock has moved to a [`Suspended`] journal.
    lock: Option<WriterLock>,
}

/// The state of a locked journal that has no writer.
#[derive(Debug)]
struct Locked {
    options: Options,
    /// `None` only after [`Suspended::unlock`].
    lock: Option<WriterLock>,
    journal: u64,
    shared: Arc<Shared>,
    start: WriterStart,
    expiry: Option<Expiry>,
}

/// A journal that has been read and repaired, and is ready for a writer.
struct Recovered {
    locked: Locked,
    directory: Directory,
    segments: Segments,
    survey: Survey,
}

impl Options {
    /// Opens the journal in this directory, or creates one. A torn tail is truncated: see [`Journal::torn`].
    ///
    /// # Errors
    /// [`Error::Locked`] if another writer has it open. [`Error::Damaged`] if the files are damaged in a way
    /// that a crash can't cause, in which case nothing is changed. [`Error::Io`] and others.
    pub fn open(self, directory: impl AsRef<Path>) -> Result<Journal, Error> {
        recover(self, directory.as_ref())?.open()
    }
}

impl Journal {
    /// Opens the journal in this directory with the default [`Options`], or creates one.
    ///
    /// # Errors
    /// The same as [`Options::open`].
    pub fn open(directory: impl AsRef<Path>) -> Result<Self, Error> {
        Options::new().open(directory)
    }

    /// The absolute path of the directory when it was opened.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The sequence of the next event. Events are numbered from 0, without gaps.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.writer.next()
    }

    /// Everything below this sequence is on the disk.
    #[must_use]
    pub fn durable(&self) -> Sequence {
        self.writer.shared.durable()
    }

    /// Returns the location of the torn tail (an incomplete last write), if one was found when the journal
    /// was opened. The truncated data was never durable.
    #[must_use]
    pub fn torn(&self) -> Option<&Torn> {
        self.torn.as_ref()
    }

    /// Returns a handle for other threads that read new events as they become durable.
    #[must_use]
    pub fn tail(&self) -> Tail {
        Tail { location: Location::Open(self.directory.clone()), shared: Arc::clone(&self.writer.shared) }
    }

    /// Returns a handle to the snapshots, for any thread.
    ///
    /// # Errors
    /// [`Error::Helper`] if the journal is closed.
    pub fn snapshots(&self) -> Result<Snapshots, Error> {
        let (directory, shared) = (self.directory.clone(), Arc::clone(&self.writer.shared));
        Ok(Snapshots::of_writer(directory, self.journal, shared, self.writer.helper.handle()?))
    }

    /// Prepares a replay that starts at this sequence. The events are replayed into the pipeline whose first
    /// stage is this journal.
    ///
    /// The journal recognises the replayed events when they reach its stage, and doesn't write them again.
    /// New events are appended after the last replayed event. If the pipeline uses a shared ring, the ring
    /// must be new.
    ///
    /// 1. Open the journal, and load a snapshot if there is one.
    /// 2. `let mut replay = journal.resume(sequence)?;`
    /// 3. Start the pipeline with the journal in it.
    /// 4. `replay.replay_into(&mut producer)?`, before anything else is published.
    /// 5. Publish new events.
    ///
    /// # Errors
    /// [`Error::Gone`] or [`Error::Beyond`] if there are no such events; [`Error::Options`] if this journal
    /// has already written something.
    pub fn resume(&mut self, from: Sequence) -> Result<Replay, Error> {
        if self.writer.next() != self.opened || !self.writer.is_idle() {
            return Err(Error::Options("call `resume` before the journal accepts new events".to_owned()));
        }
        let (resuming, replay) = Resuming::replayed(self.replay(from)?, self.replay(from)?);
        self.resuming = (from < self.opened).then_some(resuming);
        Ok(replay)
    }

    /// Reads the events that the journal had when it was opened. Retention keeps these events until the
    /// replay ends.
    fn replay(&self, from: Sequence) -> Result<Replay, Error> {
        Replay::new(&self.history, from, self.opened, Some(Arc::clone(&self.writer.shared)))
    }

    /// Removes the events that [`Retention::Age`] or [`Retention::Size`] no longer keeps, even if nothing
    /// is being written. Call it between batches, about ten times per retention period. When the journal runs
    /// as a stage, it calls this method that often after its batches, and whenever its wait strategy times out.
    ///
    /// Retention removes only whole segments. This method therefore starts a new segment once the current
    /// segment has held events for a quarter of the retention period.
    ///
    /// # Errors
    /// [`Error::Io`] if the journal can't be written. It rejects all operations after that.
    pub fn apply_retention(&mut self) -> Result<(), Error> {
        let has_limit = matches!(self.options.retention, Retention::Age(_) | Retention::Size(_));
        if !has_limit || self.failed.is_some() || !self.writer.is_idle() {
            return Ok(());
        }
        let events = self.writer.segment_events();
        let is_inherited = std::mem::take(&mut self.has_inherited_segment);
        let keeps_disk_full = || {
            events.end <= self.writer.shared.kept_from()
                && SegmentFactory::new(&self.options, &self.directory, self.journal).is_disk_full()
        };
        // Only a sealed segment can be removed.
        let must_go = self.options.retention.is_exceeded_by(self.writer.segment.size)
            && (is_inherited || keeps_disk_full());
        let now = Now::read().latest();
        let last_written =
            self.expiry.as_mut().and_then(|it| it.is_due(events, now)).or(must_go.then_some(now));
        self.writer.expire(last_written).map_err(|error| self.fails(error))?;
        // The caller decides by what is expirable now.
        if self.options.defers_retention { self.writer.helper.wait() } else { Ok(()) }
    }

    /// Whether a replica, which [defers its retention](Options::defer_retention), should accept no new
    /// events. It must still store the events in flight, and the decision to remove old ones. So it
    /// needs as much room again as it [leaves free](Options::leave_free), or a quarter of a small disk,
    /// besides the `waiting_bytes` that it hasn't appended yet.
    #[must_use]
    pub fn is_disk_nearly_full(&self, waiting_bytes: u64) -> bool {
        SegmentFactory::new(&self.options, &self.directory, self.journal).lacks_headroom(waiting_bytes)
    }

    /// Says when the next event has happened, so that [`Retention::Age`] counts from then, and not from when it
    /// is written. Call it for every event, or for none. It may end the batch, but doesn't part joined events.
    ///
    /// # Errors
    /// The same as [`append`](Self::append).
    #[inline]
    pub fn date_next(&mut self, time: impl FnOnce() -> SystemTime) -> Result<(), Error> {
        let Some(expiry) = &mut self.expiry else { return Ok(()) };
        let begins_period =
            expiry.date(time(), self.writer.is_idle(), self.writer.next() == self.joined_with);
        let newest = expiry.newest;
        if begins_period && self.failed.is_none() {
            self.end_period()?;
        }
        self.writer.newest = newest;
        Ok(())
    }

    /// Seals the segment, so that its events can expire without waiting for later ones.
    #[cold]
    fn end_period(&mut self) -> Result<(), Error> {
        self.commit()?;
        let last_written = (!self.writer.segment_events().is_empty()).then(|| Now::read().latest());
        self.writer.expire(last_written).map_err(|error| self.fails(error))
    }

    /// Appends an event. If `end_of_batch` is true, the batch is written and synced. When the call returns,
    /// the batch is as durable as the sync policy promises. A large batch is written in chunks before it
    /// ends.
    ///
    /// This is for programs without a pipeline. In a pipeline whose batches may be rewound, use the journal
    /// as a handler instead, because the handler recognises redelivered events.
    ///
    /// # Errors
    /// [`Error`]. After an error the batch isn't in the journal, and the journal rejects all further
    /// operations. A panic in the encoder has the same effect, until a new [stage](Self::stage) starts.
    #[inline(always)]
    pub fn append<T: Encode + ?Sized>(&mut self, event: &T, end_of_batch: bool) -> Result<(), Error> {
        self.append_with(end_of_batch, |into| event.encode(into))
    }

    /// Appends an event that this function encodes.
    ///
    /// # Errors
    /// The same as [`append`](Self::append).
    #[inline(always)]
    pub fn append_with(
        &mut self,
        end_of_batch: bool,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        self.append_from(None, end_of_batch, encode)
    }

    /// Appends an event that is stored together with the next one: even after a crash or on a full disk, the
    /// journal has both or neither. Any number of events can be joined, up to nearly 1 GiB. Readers hold all
    /// of them in memory at once.
    ///
    /// # Errors
    /// The same as [`append`](Self::append).
    pub fn append_joined_with(
        &mut self,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        self.writer.join();
        let appended = self.append_with(false, encode);
        self.writer.expect_last();
        self.joined_with = self.writer.next();
        appended
    }

    /// Appends an event. `slot` is its sequence in the ring, if the caller knows that.
    #[inline(always)]
    fn append_from(
        &mut self,
        slot: Option<Sequence>,
        end_of_batch: bool,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        if self.failed.is_some() || self.resuming.is_some() {
            self.passes(slot, end_of_batch, encode)?;
        } else {
            let guard = PanicGuard(self);
            let pushed = guard.0.writer.push(encode);
            std::mem::forget(guard);
            if let Err(error) = pushed {
                return Err(self.fails(error));
            }
        }
        if end_of_batch { self.commit() } else { Ok(()) }
    }

    /// Writes the batch.
    pub(crate) fn commit(&mut self) -> Result<(), Error> {
        self.turn.thread = None;
        self.writer.commit().map_err(|error| self.fails(error))
    }

    /// Handles the two cases in which an event isn't appended: the journal has failed, or the event is
    /// already stored.
    #[cold]
    fn passes(
        &mut self,
        slot: Option<Sequence>,
        end_of_batch: bool,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        if let Some(reason) = &self.failed {
            return Err(Error::Failed(reason.clone()));
        }
        let passed = self.resuming.as_mut().map_or(Ok(true), |resuming| resuming.pass(slot, encode));
        let recorded = passed.and_then(|is_last| {
            self.resuming.take_if(|_| is_last);
            if is_last || end_of_batch { self.end_shared_batch() } else { Ok(()) }
        });
        recorded.map_err(|error| self.fails(error))
    }

    /// Marks the journal as failed, and discards the batch.
    #[cold]
    pub(crate) fn fails(&mut self, error: Error) -> Error {
        self.failed.get_or_insert_with(|| error.to_string());
        self.writer.discard();
        if matches!(error, Error::Encode { .. } | Error::TooLarge { .. } | Error::EndMissed { .. }) {
            // The disk still works after these errors, so try to erase the part of the batch that is already
            // written. If that fails, the journal will contain some of the batch's events when it is next
            // opened.
            let _ = self.writer.take_back();
        }
        error
    }

    /// A caller that catches the panic must not take the rest of the batch for stored, so the journal fails.
    #[cold]
    fn discard_after_panic(&mut self) {
        self.writer.discard();
        let taken_back = self.writer.take_back();
        self.has_panicked = taken_back.is_ok();
        self.failed = Some(match taken_back {
            Ok(()) => "a panic has discarded the last batch; open the journal again".to_owned(),
            Err(error) => error.to_string(),
        });
    }

    /// Accepts events again after a panic.
    fn recover_from_panic(&mut self) {
        let had_panicked = std::mem::take(&mut self.has_panicked);
        self.failed.take_if(|_| had_panicked);
    }

    /// Closes the journal: makes everything durable and marks the journal as closed. Events of an unfinished
    /// batch are not stored.
    ///
    /// Dropping the journal also closes it, but ignores errors.
    ///
    /// # Errors
    /// [`Error`]; also [`Error::Failed`] if the journal had failed before.
    pub fn close(mut self) -> Result<(), Error> {
        self.end()
    }

    /// Stops the journal's threads and does nothing else, as if the process had died. For tests.
    #[cfg(feature = "faults")]
    #[doc(hidden)]
    pub fn abandon(mut self) {
        self.closed = true;
    }

    fn end(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.closed, true) {
            return Ok(());
        }
        self.end_idle_expiry();
        self.recover_from_panic();
        match &self.failed {
            Some(reason) => Err(Error::Failed(reason.clone())),
            None => self.writer.close(),
        }
    }
}

/// Is dropped only if an encoder panics, and then removes the batch with its half-encoded event.
struct PanicGuard<'a>(&'a mut Journal);

impl Drop for PanicGuard<'_> {
    #[cold]
    fn drop(&mut self) {
        self.0.discard_after_panic();
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        // Callers have seen the error already. If the closing mark isn't written, the journal is recovered
        // the next time it is opened.
        let _ = self.end();
    }
}

fn recover(options: Options, directory: &Path) -> Result<Recovered, Error> {
    options.verify()?;
    make_directory(directory)?;
    let directory = &Directory::open(directory)?;
    let lock = Some(WriterLock::take(directory)?);
    for unfinished in Listing::of(directory)?.unfinished {
        storage::remove(&unfinished, "unfinished")?;
    }
    storage::unshare(&directory.entry(ring::NAME))?;
    let mut factory = SegmentFactory::new(&options, directory, 0);
    let mut begun = None;
    let mut survey = if Listing::of(directory)?.segments.is_empty() {
        recover::check_never_written(directory)?;
        // The directory's creator may not have synced the parent directory. Ignore errors, because we may
        // lack permission to sync it.
        let _ = sync_parent(directory.path());
        factory.journal = RandomState::new().hash_one((std::process::id(), SystemTime::now()));
        if options.first_sequence > 0 {
            Listing::of(directory)?.mark_expired(directory, options.first_sequence);
        }
        let segment = begun.insert(factory.first(options.first_sequence)?);
        Survey::of_new(&segment.path, segment.id, options.first_sequence)?
    } else {
        // A killed writer may have renamed files without syncing the directory.
        storage::sync_directory(directory, "recovered")?;
        recover::survey_to_write(directory, options.check)?
    };
    // A journal has no frame if its writer was killed right after creating it.
    let next = *survey.chain.next.get_or_insert(options.first_sequence);
    factory.journal = survey.journal;
    let prepared = cut(&survey, directory, &factory)?;
    let (last, before) = survey.segments.split_last().expect("a survey has a segment");
    let first = if last.end > last.first { last.first } else { next };
    let expiry = Expiry::new(options.retention, &SealedSegment { end: next, ..full(last) }, first);
    let full = before.iter().map(full).collect();
    let current = match begun {
        Some(segment) => segment,
        None if factory.filled => {
            Segment::open_filled(&last.path, &last.head, last.end_offset, factory.direct)?
        }
        None => Segment::open(&last.path, &last.head, factory.direct)?,
    };
    let start = WriterStart {
        epoch: survey.chain.epoch,
        at: last.end_offset,
        index: last.index.clone(),
        first,
        next,
    };
    let shared = Arc::new(Shared::new(before.first().map_or(first, |oldest| oldest.first), next));
    shared.keep_from(options.keep_from);
    let locked = Locked { options, lock, journal: survey.journal, shared, start, expiry };
    Ok(Recovered {
        locked,
        directory: directory.clone(),
        segments: Segments { full, current, prepared },
        survey,
    })
}

impl Recovered {
    fn open(self) -> Result<Journal, Error> {
        let mut journal = self.locked.open(self.directory, self.segments)?;
        progress::write_oldest(&journal.directory, journal.journal, journal.writer.shared.oldest());
        journal.opened = journal.next_sequence();
        (journal.torn, journal.history) = (self.survey.torn, self.survey.segments);
        Ok(journal)
    }
}

impl Locked {
    /// Starts the writer and its helper thread, and begins a new epoch.
    fn open(self, directory: Directory, segments: Segments) -> Result<Journal, Error> {
        let Self { options, lock, journal, shared, start, expiry } = self;
        let Segments { full, current, prepared } = segments;
        // This comes before the helper, which uses the same temporary name as a file that is unshared.
        let progress =
            options.publishes_progress.then(|| ProgressFile::open(&directory, journal)).transpose()?;
        let factory = SegmentFactory::new(&options, &directory, journal);
        let helper = Helper::start(&options, factory, &shared, &current, full, prepared)?;

        let mut writer = Writer::new(&options, journal, start, current, helper, shared)?;
        let last_written = expiry.as_ref().and_then(|it| it.last_written(&writer.segment_events()));
        writer.newest = expiry.as_ref().and_then(|it| it.newest);
        writer.mark(Kind::Opened, last_written)?;
        // Before its first mark, a new journal has no frame with the sequence that the file would record.
        writer.shared.set_progress(progress);
        Ok(Journal {
            writer: writer.into(),
            directory,
            journal,
            failed: None,
            has_panicked: false,
            closed: false,
            torn: None,
            history: Vec::new(),
            // The placeholder -1 makes `resume` fail. A caller that has scanned the segments sets `history`
            // and `opened` afterwards.
            opened: -1,
            resuming: None,
            turn: stage::Turn::default(),
            shared_ring: None,
            expiry,
            joined_with: -1,
            has_inherited_segment: true,
            idle_expiry: None,
            options,
            lock,
        })
    }
}

/// Describes a segment that was full when the journal was opened, for retention.
fn full(surveyed: &Surveyed) -> SealedSegment {
    let SegmentHead { id, size, made, .. } = surveyed.head;
    let written =
        storage::open_to_read(&surveyed.path).ok().and_then(|file| file.metadata().ok()?.modified().ok());
    SealedSegment { id, size, end: surveyed.end, ended: written.unwrap_or(made), seen: Instant::now() }
}

/// Creates a directory and its missing parents for their owner only, and syncs each new directory entry before
/// creating the next.
fn make_directory(directory: &Path) -> Result<(), Error> {
    let is_missing = |directory: &&Path| !directory.as_os_str().is_empty() && !directory.exists();
    let missing: Vec<_> = directory.ancestors().take_while(is_missing).collect();
    for made in missing.into_iter().rev() {
        match fs::DirBuilder::new().mode(0o700).create(made) {
            // Another process has created the directory in the meantime, or the path ends in `..`.
            Err(error) if error.kind() == ErrorKind::AlreadyExists && made.is_dir() => {}
            made_or_not => made_or_not.map_err(Error::io("create", made))?,
        }
        sync_parent(made)?;
    }
    Ok(())
}

fn sync_parent(directory: &Path) -> Result<(), Error> {
    storage::sync_directory(&Directory::open(&directory.join(".."))?, "parent")
}

/// Truncates the data that never became durable. Returns the preallocated next segment, if there is one.
fn cut(survey: &Survey, directory: &Directory, factory: &SegmentFactory) -> Result<Option<Segment>, Error> {
    let last = survey.segments.last().expect("a survey has a segment");
    let keeps_first = survey.torn.as_ref().is_none_or(|torn| torn.segments == 0);
    // Remove the last segment first, so that a crash during this loop leaves no gap.
    for (place, beyond) in survey.beyond.iter().enumerate().rev() {
        if place > 0 || !keeps_first || !beyond.is_blank {
            storage::rename(&beyond.path, &Name::Spare(beyond.head.id).within(directory), "spare")?;
        }
    }
    let torn = survey.torn.as_ref().filter(|torn| torn.bytes > 0);
    // The writer leaves a segment that has another name, but it can't leave a torn or an empty one.
    if torn.is_some() || last.end_offset == segment::HEAD {
        storage::unshare(&last.path)?;
    }
    if let Some(torn) = torn {
        let file = storage::open(&last.path)?;
        let zeroes = vec![0; torn.bytes as usize];
        storage::write_at(&file, &last.path, "cut", &zeroes, torn.offset)?;
        storage::sync(&file, &last.path, "cut")?;
    }
    match survey.beyond.first() {
        Some(beyond) if keeps_first && beyond.is_blank => factory.prepared(&beyond.path, &beyond.head),
        _ => Ok(None),
    }
}
