//! Finds the events of the ids and idempotency keys of the last [`Options::id_time`].
//!
//! The index is a cache of the journal. The journal's writer collects the hashes of the ids, and saves them
//! as sorted files, which cover consecutive events without a gap. Each file has a filter in memory, so a new
//! id rarely costs a read. A match is only a candidate: the caller compares the event in the journal.
//!
//! - The stream's table of recent ids keeps an id until a file covers it, so every id is in one of the two.
//! - The file `first` says where the index begins. It is durable before the stream's first id is, so an
//!   opening stream knows which events to read again if other files are missing. A stream without ids has no
//!   files.
//! - A file's age counts from when it was written. The times of the events don't matter, because publishers
//!   can set them. While the stream is open, ages follow the monotonic clock.
//!
//! | module | purpose |
//! |---|---|
//! | `unsaved` | the records that are only in memory |
//! | `file`, `filter` | the files, and their filters |
//! | `upkeep` | merges, rebuilds and removes files |

mod file;
mod filter;
mod unsaved;
mod upkeep;

use std::cmp::Reverse;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

use disruptor_journal::Tail;
use disruptor_runtime::Sequence;

use crate::envelope::{Event, nanos};
use crate::index::{hash, paths_in};
use crate::lock::lock;
use crate::memory::{Reservation, Use};
use crate::{Error, Options, files};
use file::{Durability, IdFile, Record};
use filter::Filter;
use unsaved::Unsaved;

const DIRECTORY: &str = "ids";
const FIRST_FILE: &str = "first";

/// The range for the number of ids after which a file is written.
const MIN_UNSAVED_IDS: usize = 1 << 10;
const MAX_UNSAVED_IDS: usize = 32 << 10;

/// A file is also written after this many bytes of events, because opening the stream reads the rest again.
const MAX_UNSAVED_BYTES: usize = 64 << 20;

/// After this many failed saves in a row, the stream takes no more events. Their ids would fill the memory.
const MAX_FAILURES: u32 = 4;

/// The limit for one stream's filters, which also holds without a memory budget.
const MAX_FILTER_BYTES: usize = 512 << 20;

#[derive(Debug)]
pub(crate) struct IdIndex {
    directory: PathBuf,
    /// Zero if the index is turned off.
    id_time: Duration,
    id_window: Sequence,
    ids_per_file: usize,
    max_filter_bytes: usize,
    /// The files cover the events below this sequence.
    end: Arc<AtomicI64>,
    /// Set by the table of recent ids when the memory budget has no room for the unsaved ones.
    wants_save: Arc<AtomicBool>,
    /// Only the journal's writer uses this, once the stream is open.
    unsaved: Mutex<Unsaved>,
    /// Whether the file `first` is written. Held while it is replaced.
    has_first_file: Mutex<bool>,
    /// A lookup holds this lock while it reads, so no file is removed under it.
    live_files: Mutex<LiveFiles>,
}

#[derive(Debug)]
struct LiveFiles {
    /// The oldest first.
    list: Vec<LiveFile>,
    reservation: Reservation,
}

/// A file that is in use.
#[derive(Debug)]
struct LiveFile {
    file: Arc<IdFile>,
    filter: Filter,
    expires_at: Instant,
}

impl LiveFiles {
    /// Adds a file in place of those whose events it covers, and returns those.
    fn insert(&mut self, live: LiveFile) -> Vec<LiveFile> {
        let Range { start, end } = live.file.events;
        let replaced = self.list.partition_point(|other| other.file.events.end <= start)
            ..self.list.partition_point(|other| other.file.events.end <= end);
        let replaced = self.list.splice(replaced, [live]).collect();
        self.fit_into_memory();
        replaced
    }

    /// Shrinks the filters until the budget has room for them. New ids then cost more reads.
    fn fit_into_memory(&mut self) {
        loop {
            let bytes = self.list.iter().map(|live| live.filter.bytes() + live.file.held_bytes()).sum();
            if bytes <= MAX_FILTER_BYTES && self.reservation.try_resize(bytes) {
                return;
            }
            let room_per_record =
                |live: &&mut LiveFile| (live.filter.bytes() << 8) / live.file.record_count.max(1);
            match self.list.iter_mut().filter(|live| live.filter.can_halve()).max_by_key(room_per_record) {
                Some(roomiest) => roomiest.filter.halve(),
                None => return self.reservation.resize(bytes),
            }
        }
    }
}

/// Whether the journal has another event than the one from which a file's newest record was made. An event
/// that is removed or damaged is no evidence.
fn is_of_other_history(file: &IdFile, tail: &Tail) -> bool {
    let Ok(mut events) = tail.follow(file.newest.sequence) else { return false };
    let Ok(Some(event)) = events.next_event() else { return false };
    Event::request_of(event.bytes).is_none_or(|key| hash(key.as_bytes()) != file.newest.hash)
}

impl IdIndex {
    /// Loads the index of the stream in `stream`. The caller must then add the events from `end` on.
    pub(crate) fn open(stream: &Path, options: &Options, tail: &Tail) -> Result<Self, Error> {
        // The table holds some hundred bytes for each unsaved id, so a small budget needs small files.
        let ids_per_file = (options.id_window as usize / 2).min(options.memory.share(Use::Ids) >> 12);
        let reservation = options.memory.empty(Use::OldIds);
        let index = Self {
            directory: stream.join(DIRECTORY),
            id_time: if options.id_window == 0 { Duration::ZERO } else { options.id_time },
            id_window: options.id_window,
            ids_per_file: ids_per_file.clamp(MIN_UNSAVED_IDS, MAX_UNSAVED_IDS),
            max_filter_bytes: options.memory.share(Use::OldIds) / 2,
            end: Arc::new(Sequence::MAX.into()),
            wants_save: Arc::default(),
            unsaved: Mutex::default(),
            has_first_file: Mutex::default(),
            live_files: Mutex::new(LiveFiles { list: Vec::new(), reservation }),
        };
        if index.is_on() {
            index.load(tail)?;
        } else {
            // The files would fall behind, and cause a long read once the index is turned on again.
            let _ = fs::remove_dir_all(&index.directory);
        }
        Ok(index)
    }

    /// Loads the files up to the first that is missing, damaged or ahead of the journal. Removes the rest.
    fn load(&self, tail: &Tail) -> Result<(), Error> {
        let (first_file, next) = (self.directory.join(FIRST_FILE), tail.durable());
        let paths = paths_in(&self.directory).map_err(Error::io("list", &self.directory))?;
        let mut ranges: Vec<_> = paths.iter().filter_map(|path| IdFile::events_of(path)).collect();
        // A crash during a merge leaves the merged file and its parts. The merged file sorts first.
        ranges.sort_unstable_by_key(|events| (events.start, Reverse(events.end)));
        let stored = files::read_checksummed(&first_file).ok().flatten();
        let stored = stored.and_then(|bytes| bytes.try_into().ok()).map(Sequence::from_le_bytes);
        *lock(&self.has_first_file) = stored.is_some_and(|first| first <= next);
        // Without any file, the stream has had no ids, or has known only those of its window so far.
        let first = stored.or(ranges.first().map(|events| events.start)).unwrap_or(next - self.id_window);
        let first = first.min(next).max(tail.first_sequence()?);

        let (mut live_files, mut end) = (lock(&self.live_files), first);
        for events in ranges {
            // The first file may begin earlier, with events that retention has removed.
            let follows = events.start == end || live_files.list.is_empty();
            if follows
                && events.contains(&end)
                && events.end <= next
                && let Some((file, filter)) = IdFile::load(&self.directory, events)
            {
                end = file.events.end;
                // If the clock was set back, the age is zero.
                let age = Duration::from_nanos(nanos(SystemTime::now()).saturating_sub(file.time));
                let expires_at = Instant::now() + self.id_time.saturating_sub(age);
                live_files.insert(LiveFile { file: Arc::new(file), filter, expires_at });
            }
        }
        if let Some(newest) = live_files.list.iter().rfind(|live| live.file.record_count > 0)
            && is_of_other_history(&newest.file, tail)
        {
            (live_files.list, end) = (Vec::new(), first);
            live_files.fit_into_memory();
        }
        for path in paths {
            if path != first_file && live_files.list.iter().all(|live| live.file.path != path) {
                let removed = fs::remove_file(&path).and_then(|()| files::sync_parent(&path));
                // New events may get the sequences that such a file names, so it must not come back.
                if IdFile::events_of(&path).is_some() {
                    removed.map_err(Error::io("remove", &path))?;
                }
            }
        }
        self.set_end(end);
        Ok(())
    }

    pub(crate) fn is_on(&self) -> bool {
        !self.id_time.is_zero()
    }

    /// Returns the sequence below which the table of recent ids may evict: any, if the index is off.
    pub(crate) fn end(&self) -> Sequence {
        // Relaxed: only the writer, which sets the value, needs the latest one.
        self.end.load(Ordering::Relaxed)
    }

    /// Returns a handle to `end`.
    pub(crate) fn shared_end(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.end)
    }

    /// Returns the flag that makes the next write save the new ids, or `None` if the index is off.
    pub(crate) fn save_request(&self) -> Option<Arc<AtomicBool>> {
        self.is_on().then(|| Arc::clone(&self.wants_save))
    }

    fn set_end(&self, end: Sequence) {
        // Release: pairs with the Acquire in `Ids::evict_expired`, so a lookup finds what the table evicts.
        self.end.store(end, Ordering::Release);
    }

    /// Whether a file may have this id or idempotency key. This reads no file.
    #[inline]
    pub(crate) fn may_have(&self, key: &str) -> bool {
        let hash = hash(key.as_bytes());
        // Each filter costs a cache miss. Without a branch between them, the misses overlap.
        lock(&self.live_files).list.iter().fold(false, |found, live| found | live.filter.may_have(hash))
    }

    /// Returns the sequences at which events with this id or idempotency key may begin, in ascending order.
    pub(crate) fn find(&self, key: &str) -> Result<Vec<Sequence>, Error> {
        let (hash, mut sequences) = (hash(key.as_bytes()), Vec::new());
        for LiveFile { file, .. } in
            lock(&self.live_files).list.iter().filter(|live| live.filter.may_have(hash))
        {
            let mut search = || {
                let mut reader = file.read_from(hash)?;
                while let Some(record) = reader.peek()?.filter(|record| record.hash == hash) {
                    sequences.push(record.sequence);
                    reader.advance();
                }
                Ok(())
            };
            search().map_err(Error::io("read", &file.path))?;
        }
        Ok(sequences)
    }

    /// Returns the handle with which the writer adds events. `next` is the journal's next sequence.
    pub(crate) fn appender(&self, next: Sequence) -> Appender<'_> {
        let mut unsaved = lock(&self.unsaved);
        unsaved.forget_from(next);
        Appender { index: self, unsaved }
    }

    /// Replaces the file `first`. `has_file` is the locked `has_first_file`.
    fn store_first(&self, has_file: &mut bool, first: Sequence) -> Result<(), Error> {
        self.create_directory()?;
        files::replace_checksummed(&self.directory.join(FIRST_FILE), &first.to_le_bytes())?;
        *has_file = true;
        Ok(())
    }

    fn store_first_if_missing(&self) -> Result<(), Error> {
        let mut has_file = lock(&self.has_first_file);
        if *has_file {
            return Ok(());
        }
        let first = lock(&self.live_files).list.first().map_or(self.end(), |live| live.file.events.start);
        self.store_first(&mut has_file, first)
    }

    fn create_directory(&self) -> Result<(), Error> {
        let stream = self.directory.parent().expect("the index is inside a stream");
        let created = files::create_directories_except(&self.directory, stream);
        created.map_err(Error::io("create", &self.directory))
    }

    /// Writes `file` with these records, which must come in order.
    fn write(
        &self,
        mut file: IdFile,
        expires_at: Instant,
        durability: Durability,
        next_record: impl FnMut() -> io::Result<Record>,
    ) -> Result<LiveFile, Error> {
        self.create_directory()?;
        let mut filter = Filter::new(file.record_count, self.max_filter_bytes);
        file.write(&mut filter, durability, next_record).map_err(Error::io("write", &file.path))?;
        Ok(LiveFile { file: Arc::new(file), filter, expires_at })
    }

    /// Writes a file for these events, whose ids are then remembered for the full time.
    fn save(
        &self,
        events: Range<Sequence>,
        mut records: Vec<Record>,
        durability: Durability,
    ) -> Result<(), Error> {
        records.sort_unstable();
        let file = IdFile::new(&self.directory, events, records.len(), nanos(SystemTime::now()));
        let mut records = records.into_iter();
        let next_record = || Ok(records.next().expect("they are counted"));
        let live = self.write(file, Instant::now() + self.id_time, durability, next_record)?;
        lock(&self.live_files).insert(live);
        Ok(())
    }
}

/// Adds the journal's new events to the index.
pub(crate) struct Appender<'a> {
    index: &'a IdIndex,
    unsaved: MutexGuard<'a, Unsaved>,
}

impl Appender<'_> {
    /// Adds an event. Call this before the event is written, because even a failed write may store it.
    #[inline(always)]
    pub(crate) fn add(&mut self, sequence: Sequence, event: &[u8]) {
        if self.index.is_on() && self.unsaved.add(sequence, event) && self.unsaved.ids == 1 {
            // After a failure, the next save tries again.
            let _ = self.index.store_first_if_missing();
        }
    }

    /// Saves the added events if there are enough. They must all be on the disk, and end at `next`. Returns
    /// whether a file was written. Fails only if several saves in a row have failed.
    pub(crate) fn save_if_due(&mut self, next: Sequence) -> Result<bool, Error> {
        let Self { index, unsaved } = self;
        // Relaxed: the flag guards no other data.
        let is_wanted = unsaved.ids > 0 && index.wants_save.load(Ordering::Relaxed);
        let is_due = is_wanted || unsaved.ids >= index.ids_per_file || unsaved.bytes >= MAX_UNSAVED_BYTES;
        if !(is_due || unsaved.failures >= MAX_FAILURES) || next <= index.end() {
            return Ok(false);
        }
        (unsaved.ids, unsaved.bytes) = (0, 0);
        // Relaxed: the flag guards no other data.
        index.wants_save.store(false, Ordering::Relaxed);
        let has_had_ids = !unsaved.records.is_empty()
            || *lock(&index.has_first_file)
            || !lock(&index.live_files).list.is_empty();
        if has_had_ids {
            // If a power failure damages this small file, the next opening reads its events again.
            let save = |()| index.save(index.end()..next, unsaved.records.clone(), Durability::Unsynced);
            if let Err(error) = index.store_first_if_missing().and_then(save) {
                unsaved.failures = unsaved.failures.saturating_add(1);
                return if unsaved.failures >= MAX_FAILURES { Err(error) } else { Ok(false) };
            }
        }
        **unsaved = Unsaved::default();
        index.set_end(next);
        Ok(has_had_ids)
    }
}

#[cfg(test)]
mod tests;
