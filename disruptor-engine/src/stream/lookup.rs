//! Keeps a stream's index up to date, and finds events with it.
//!
//! Each lookup first indexes the events that the index lacks. Once a stream has keys or an index, a
//! background thread does most of that work in advance. If the index can't be written, lookups scan the rest
//! of the journal instead. If the journal can't be written, they also search the committed events that only a
//! write-ahead log has.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use disruptor_journal::Error::Gone;
use disruptor_journal::Tail;
use disruptor_runtime::__private::background;
use disruptor_runtime::Sequence;

use super::{STACK_BYTES, Stream, StreamCore};
use crate::envelope::{Event, nanos};
use crate::index::{self, Direction, Hit, HitReader, Index};
use crate::lock::lock;
use crate::{ConsumeError, Error};

/// The background thread starts after this many bytes of new events.
const UPDATE_INTERVAL_BYTES: u64 = 4 << 20;

/// While events keep arriving, the background thread pauses this many times as long as it has worked.
/// Indexing then takes little CPU time and disk bandwidth from the publishers.
const PAUSE_FACTOR: u32 = 9;
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// The background thread stops once it lags by at most this many events. Otherwise a trickle of events would
/// keep it running forever.
const MAX_LAG_EVENTS: Sequence = 1 << 10;

/// The maximum number of hits that one lookup returns.
const MAX_HITS: usize = 1 << 10;

/// After the index has failed this many times in one lookup, the lookup scans the journal.
const MAX_INDEX_FAILURES: usize = 3;

/// The index of a stream, and the thread that updates it.
#[derive(Debug, Default)]
pub(super) struct Indexer {
    /// `None` until the index is used, and while the stream is idle.
    index: Mutex<Option<Box<Index>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// Decides when the journal's stage starts the background thread.
#[derive(Debug, Default)]
pub(super) struct UpdateTrigger {
    has_keys: bool,
    bytes: u64,
}

impl UpdateTrigger {
    #[inline]
    pub(super) fn add(&mut self, event: &[u8]) {
        self.has_keys = self.has_keys || Event::key_of(event).is_some();
        self.bytes += event.len() as u64;
    }

    /// Starts the indexing thread after every `UPDATE_INTERVAL_BYTES` of new events, or after a segment's
    /// worth if that is less. Does so only if the stream has keys or an index.
    pub(super) fn start_indexing_if_due(&mut self, core: &Arc<StreamCore>) {
        if self.bytes >= UPDATE_INTERVAL_BYTES.min(core.options.segment_size) {
            self.bytes = 0;
            // A stream without keys needs indexing only once a lookup, such as one by time, has created the
            // index directory.
            if self.has_keys || core.directory.join(index::DIRECTORY).exists() {
                core.start_indexing();
            }
        }
    }
}

/// The result of a lookup.
pub(crate) struct Lookup<T> {
    pub(crate) found: T,
    /// The events that the lookup has covered. The range begins with the oldest retained event, and the
    /// caller must scan the events after the range.
    pub(crate) indexed: Range<Sequence>,
}

/// Where the last events of a key begin.
pub(super) struct LastOfKey {
    /// The oldest of these events, or `None` if the key has no retained event.
    pub(super) sequence: Option<Sequence>,
    /// The stream's oldest retained event at the time of the search.
    pub(super) first_retained: Sequence,
}

/// A search for the last events of a key, which goes from the newest event to the oldest.
struct KeySearch<'a> {
    key: &'a str,
    continues_below: Sequence,
    /// How many more events with the key are wanted.
    still_wanted: u64,
    oldest_found: Option<Sequence>,
}

impl KeySearch<'_> {
    /// Moves the search backwards past this stored event, and counts the event if it has the key.
    fn move_past(&mut self, sequence: Sequence, event: &[u8]) {
        self.continues_below = sequence;
        if Event::is_original_with_key(event, self.key) {
            self.oldest_found = Some(sequence);
            self.still_wanted -= 1;
        }
    }
}

/// The progress of an index towards a sequence.
enum Progress {
    Behind,
    Complete,
    /// Retention has removed events that the index was about to read.
    OvertakenByRetention,
    /// The index can't be written.
    Failed,
}

/// The result of one attempt at a lookup.
enum Attempt<T> {
    Done(Lookup<T>),
    /// More events must be indexed first.
    Unfinished,
    /// The index can't be written or read.
    Failed,
}

impl StreamCore {
    /// Starts the background thread, unless it is still running.
    fn start_indexing(self: &Arc<Self>) {
        let mut running = lock(&self.indexer.thread);
        if running.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let core = Arc::clone(self);
        let thread = thread::Builder::new().name("stream-index".to_owned()).stack_size(STACK_BYTES);
        // If the thread can't start, the next lookup does its work.
        *running = background::spawn(thread, move || core.index_in_background()).ok();
    }

    /// Extends the index until it has nearly caught up with the journal, or fails.
    fn index_in_background(&self) {
        // An event can be indexed once it is both committed and in the journal.
        let indexable_end = || self.signal.committed().min(self.written());
        let mut target = indexable_end();
        loop {
            match self.extend_index_and_pause(target) {
                Ok(Progress::Behind | Progress::OvertakenByRetention) => {}
                Ok(Progress::Complete) => {
                    if indexable_end() - target <= MAX_LAG_EVENTS {
                        break;
                    }
                    target = indexable_end();
                }
                // An error of the journal is dropped here, because the next lookup runs into it and reports
                // it.
                Ok(Progress::Failed) | Err(_) => break,
            }
        }
        // An idle stream keeps no index in memory. If the stream went idle while this thread was using the
        // index, this thread must free it.
        if self.is_idle() {
            self.unload_index(&mut lock(&self.indexer.index));
        }
    }

    /// Indexes some more of the events below `target`. If events were published meanwhile, this then pauses,
    /// to leave CPU time and disk bandwidth to the publishers. `join_indexer` ends the pause early.
    fn extend_index_and_pause(&self, target: Sequence) -> Result<Progress, Error> {
        let started = Instant::now();
        let next_at_start = self.next_sequence();
        let progress = self.extend_index(&mut lock(&self.indexer.index), &self.tail(), target);
        if self.next_sequence() != next_at_start {
            thread::park_timeout((started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE));
        }
        progress
    }

    /// Waits for the background thread of a closed stream.
    pub(super) fn join_indexer(&self) {
        let running = lock(&self.indexer.thread).take();
        if let Some(thread) = running {
            // End the thread's pause between two steps, if it is in one.
            thread.thread().unpark();
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }

    /// Frees the index of a stream that has just gone idle. If another thread is using the index, that thread
    /// frees it.
    pub(super) fn release_index(&self) {
        // Drop the background threads' handles too, unless those threads still run.
        lock(&self.indexer.thread).take_if(|thread| thread.is_finished());
        lock(&self.id_upkeep).take_if(|thread| thread.is_finished());
        if let Ok(mut index) = self.indexer.index.try_lock() {
            self.unload_index(&mut index);
        }
    }

    /// Saves the index if it is loaded, and frees its memory.
    fn unload_index(&self, loaded: &mut Option<Box<Index>>) {
        if let Some(mut index) = loaded.take() {
            let tail = self.tail();
            // Another stream may have opened the directory since this stream closed. In that case,
            // `fence.guard` skips the save. That loses nothing, because the index is only a cache.
            let _ = self.consumers.fence.guard(|| {
                index.save(&tail);
                Ok(())
            });
        }
    }

    /// Removes the index files of the events that retention has removed.
    pub(super) fn remove_expired_index_files(&self) {
        let directory = self.directory.join(index::DIRECTORY);
        if (directory.exists() || self.id_index.has_files())
            && let Ok(first) = self.tail().first_sequence()
        {
            index::remove_before(&directory, first);
            self.id_index.remove_before(first);
        }
    }

    /// Returns the index in `loaded`. Loads it first if it is missing, or if retention has removed events
    /// since it was loaded.
    fn load_index<'a>(
        &self,
        loaded: &'a mut Option<Box<Index>>,
        tail: &Tail,
    ) -> Result<&'a mut Index, Error> {
        if let Some(index) = loaded
            && index.is_outdated(tail)?
        {
            // Save the buffered part of the index first, so that the load below needn't index those events
            // again.
            index.save(tail);
            *loaded = None;
        }
        let index = match loaded.take() {
            Some(index) => index,
            None => Box::new(Index::load(self.directory.join(index::DIRECTORY), tail, &self.options.memory)?),
        };
        Ok(loaded.insert(index).as_mut())
    }

    /// Indexes some more of the events below `target`.
    ///
    /// `loaded` is the index in memory. If it is `None`, this loads the index first.
    fn extend_index(
        &self,
        loaded: &mut Option<Box<Index>>,
        tail: &Tail,
        target: Sequence,
    ) -> Result<Progress, Error> {
        // Once this stream is closed, another stream may have opened its directory, so write nothing there.
        if self.is_closed() {
            *loaded = None;
            return Ok(Progress::Failed);
        }
        let extended = self.consumers.fence.guard(|| {
            let index = self.load_index(loaded, tail)?;
            // The outer error comes from the journal, and the inner one from writing the index.
            if index.end() < target && index.extend(tail, target)?.is_err() {
                return Ok(Progress::Failed);
            }
            Ok(if index.end() < target { Progress::Behind } else { Progress::Complete })
        });
        let progress = match extended {
            Ok(progress) => progress,
            Err(Error::Journal(Gone { .. })) => Progress::OvertakenByRetention,
            Err(Error::Fenced) => Progress::Failed,
            Err(error) => return Err(error),
        };
        // Make the next call load the index again. If a damaged index file has caused `Failed`, the load
        // replaces that file.
        if matches!(progress, Progress::OvertakenByRetention | Progress::Failed) {
            *loaded = None;
        }
        Ok(progress)
    }

    /// Indexes the events below `target`, and returns what `find` finds in the index. If `is_final` is given,
    /// `find` also runs after each step of indexing, and the lookup ends early once `is_final` accepts a
    /// result.
    fn look_up<T: Default>(
        &self,
        target: Sequence,
        find: &dyn Fn(&Index) -> io::Result<T>,
        is_final: Option<fn(&T) -> bool>,
    ) -> Result<Lookup<T>, Error> {
        // Indexing reads the journal's files, but the newest events may be only in a write-ahead log. So
        // flush those events to the journal first. If that fails, `flushed_end` is below `target`.
        let flushed_end = self.flush_to_journal(target);
        let mut failures = 0;
        while failures < MAX_INDEX_FAILURES {
            match self.attempt_lookup(flushed_end, find, is_final)? {
                Attempt::Done(lookup) => return Ok(lookup),
                Attempt::Unfinished => {}
                Attempt::Failed => failures += 1,
            }
        }
        // The index keeps failing. The result covers no events, so that the caller scans the journal.
        let first = self.tail().first_sequence()?;
        Ok(Lookup { found: T::default(), indexed: first..first })
    }

    /// Makes one attempt at a lookup: indexes some more of the events below `target`, and runs `find`.
    ///
    /// Returns `Done` if the index has reached `target`, or if `is_final` accepts what `find` has found.
    fn attempt_lookup<T>(
        &self,
        target: Sequence,
        find: &dyn Fn(&Index) -> io::Result<T>,
        is_final: Option<fn(&T) -> bool>,
    ) -> Result<Attempt<T>, Error> {
        let tail = self.tail();
        let mut loaded = lock(&self.indexer.index);
        let is_complete = match self.extend_index(&mut loaded, &tail, target)? {
            Progress::Complete => true,
            // The events that are indexed so far may already give a final result.
            Progress::Behind if is_final.is_some() => false,
            Progress::Behind | Progress::OvertakenByRetention => return Ok(Attempt::Unfinished),
            Progress::Failed => return Ok(Attempt::Failed),
        };
        let Some(index) = loaded.as_ref() else { return Ok(Attempt::Failed) };
        let Ok(found) = find(index) else {
            // The index can't be read, so the next attempt must load it again.
            *loaded = None;
            return Ok(Attempt::Failed);
        };
        if !is_complete && is_final.is_none_or(|is_final| !is_final(&found)) {
            return Ok(Attempt::Unfinished);
        }
        let first = index.first();
        // The lookup covers the indexed events below `target`. If retention has removed all of those, `first`
        // can be above `target`, and `max` makes the range empty.
        let end = index.end().min(target).max(first);
        if self.is_idle() {
            self.unload_index(&mut loaded);
        }
        Ok(Attempt::Done(Lookup { found, indexed: first..end }))
    }

    /// Returns up to `MAX_HITS` of the first events in this range whose key has the same hash as `key`. The
    /// caller must continue its search at the end of the result's `indexed` range.
    pub(crate) fn find_hits(&self, key: &str, range: Range<Sequence>) -> Result<Lookup<Vec<Hit>>, Error> {
        let find = |index: &Index| index.find_key(key, range.clone(), Direction::OldestFirst, MAX_HITS);
        let mut lookup = self.look_up(range.end, &find, None)?;
        // If the list is full, more hits may follow its last one, so the lookup covers only the events up to
        // that hit.
        if let Some(last) = lookup.found.get(MAX_HITS - 1) {
            lookup.indexed.end = last.sequence + 1;
        }
        Ok(lookup)
    }

    /// Finds the last `count` retained events with this key below `end`.
    pub(super) fn find_last_of_key(
        &self,
        key: &str,
        end: Sequence,
        count: u64,
    ) -> Result<LastOfKey, ConsumeError> {
        loop {
            match self.try_find_last_of_key(key, end, count) {
                // Retention has removed an event during the search, so search again.
                Err(ConsumeError::Gone { .. }) => {}
                found => return found,
            }
        }
    }

    /// Searches backwards from `end`, until it has found `count` events with this key or there are no more.
    /// The result has the oldest of the events found.
    fn try_find_last_of_key(&self, key: &str, end: Sequence, count: u64) -> Result<LastOfKey, ConsumeError> {
        // Normally `unwritten` is empty. But while the journal can't be written, the newest events are only
        // in a write-ahead log. `unwritten` then has those events, so search it first.
        let unwritten = self.flush_and_get_missing(end);
        let tail = self.tail();
        let mut search = KeySearch { key, continues_below: end, still_wanted: count, oldest_found: None };
        for sequence in unwritten.sequences.clone().rev() {
            search.move_past(sequence, unwritten.get(sequence));
            if search.still_wanted == 0 {
                let first_retained = tail.first_sequence()?;
                return Ok(LastOfKey { sequence: search.oldest_found, first_retained });
            }
        }
        self.find_last_in_journal(&tail, search)
    }

    /// Finishes a backward search for the last events of a key. The journal must have all events that are
    /// left to search. The result has the oldest event that the whole search has found.
    fn find_last_in_journal(
        &self,
        tail: &Tail,
        mut search: KeySearch<'_>,
    ) -> Result<LastOfKey, ConsumeError> {
        let mut reader = HitReader::default();
        loop {
            let KeySearch { key, continues_below: end, still_wanted, oldest_found } = search;
            let max_hits = still_wanted.min(MAX_HITS as u64) as usize;
            let find = |index: &Index| index.find_key(key, 0..end, Direction::NewestFirst, max_hits);
            let Lookup { found: hits, indexed } = self.look_up(end, &find, None)?;
            let first_retained = indexed.start;
            if indexed.end < end {
                // The index lacks events, so do the rest of the search without it.
                let scanned = scan_for_last(tail, key, first_retained..end, still_wanted)?;
                return Ok(LastOfKey { sequence: scanned.or(oldest_found), first_retained });
            }
            // The index has only hashes, so read each hit to see whether it really has the key.
            for hit in &hits {
                search.move_past(hit.sequence, reader.read(tail, hit)?);
            }
            if search.still_wanted == 0 || hits.len() < max_hits {
                return Ok(LastOfKey { sequence: search.oldest_found, first_retained });
            }
        }
    }

    /// Returns the first event below `end` whose time is at or after `time`, or else `end`.
    fn find_time(&self, time: u64, end: Sequence) -> Result<Sequence, Error> {
        // Normally `unwritten` is the empty range `end..end`. But while the journal can't be written, the
        // newest events are only in a write-ahead log. `unwritten` then has those events.
        let unwritten = self.flush_and_get_missing(end);
        let journal_end = unwritten.sequences.start;
        let in_journal = self.find_time_in_journal(time, journal_end)?;
        if in_journal < journal_end {
            return Ok(in_journal);
        }
        let in_unwritten = (journal_end..end).find(|sequence| is_at_or_after(unwritten.get(*sequence), time));
        Ok(in_unwritten.unwrap_or(end))
    }

    /// Returns the first event below `end` whose time is at or after `time`, or else `end`. The journal must
    /// have all events below `end`.
    fn find_time_in_journal(&self, time: u64, end: Sequence) -> Result<Sequence, Error> {
        // The index divides the events into blocks. It only finds the first block that has an event at or
        // after `time`. The loop below finds the event itself.
        let find_block = |index: &Index| index.find_time(time);
        let Lookup { found: block, indexed } = self.look_up(end, &find_block, Some(Option::is_some))?;
        let mut events = match block {
            Some(block) => self.tail().follow_near(block.first, block.segment, block.frame)?,
            // No indexed event is late enough, so scan the events that the index doesn't cover, if any.
            None if indexed.end < end => self.tail().follow(indexed.end)?,
            None => return Ok(end),
        };
        while let Some(event) = events.next_event()?
            && event.sequence < end
        {
            if is_at_or_after(event.bytes, time) {
                return Ok(event.sequence);
            }
        }
        Ok(end)
    }
}

fn is_at_or_after(event: &[u8], time: u64) -> bool {
    Event::time_of(event).is_some_and(|event_time| event_time >= time)
}

/// Returns the oldest of the last `count` events with this key in a range, without using the index.
fn scan_for_last(
    tail: &Tail,
    key: &str,
    range: Range<Sequence>,
    count: u64,
) -> Result<Option<Sequence>, ConsumeError> {
    let all = count_key(tail, key, &range, u64::MAX)?;
    if count <= 1 {
        return Ok(all.last);
    }
    // The first pass has counted the key's events. A second pass stops at the first wanted one: for the last
    // 3 of 10, that is the 8th. Two passes avoid keeping `count` sequences in memory.
    let unwanted = all.events.saturating_sub(count);
    Ok(count_key(tail, key, &range, unwanted + 1)?.last)
}

/// The events that `count_key` has counted.
struct Counted {
    events: u64,
    last: Option<Sequence>,
}

/// Counts the events with this key from the start of a range, and stops at `max_events`.
fn count_key(
    tail: &Tail,
    key: &str,
    range: &Range<Sequence>,
    max_events: u64,
) -> Result<Counted, ConsumeError> {
    let mut events = tail.follow(range.start)?;
    let mut counted = Counted { events: 0, last: None };
    while counted.events < max_events
        && let Some(event) = events.next_event()?
        && event.sequence < range.end
    {
        if Event::is_original_with_key(event.bytes, key) {
            counted.events += 1;
            counted.last = Some(event.sequence);
        }
    }
    Ok(counted)
}

impl Stream {
    /// Returns the sequence of the first retained event whose [time](crate::Event::time) is at or after this
    /// time, or [`committed`](Self::committed) if there is no such event. Later events can have earlier
    /// times, because publishers can set the time and the clock can be set back.
    ///
    /// # Errors
    /// Returns [`Error::Journal`] if the journal can't be read.
    pub fn sequence_at(&self, time: SystemTime) -> Result<Sequence, Error> {
        loop {
            match self.core.find_time(nanos(time), self.committed()) {
                // Retention has removed the event during the search, so search again.
                Err(Error::Journal(Gone { .. })) => {}
                Err(error) => return Err(self.core.record_if_damage(error)),
                // A replica's journal may still have events that the leader's retention has expired. Readers
                // must not see those.
                Ok(found) => return Ok(found.max(self.core.first_visible())),
            }
        }
    }

    /// Returns the sequence from which a consumer [with this key](crate::Consumer::with_key) gets the key's
    /// last `count` events. With a `count` of 1, this is the sequence of the key's last committed event.
    /// Returns `None` if the key has no retained event, or if `count` is 0.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`] if the journal can't be read.
    pub fn last_of_key(&self, key: &str, count: u64) -> Result<Option<Sequence>, ConsumeError> {
        if count == 0 {
            return Ok(None);
        }
        Ok(self.core.find_last_of_key(key, self.committed(), count)?.sequence)
    }

    /// Indexes all committed events now. Lookups do this themselves, so call it only to move that work to
    /// another thread or an earlier time.
    ///
    /// # Errors
    /// Returns [`Error::Journal`] if the journal can't be read.
    pub fn update_index(&self) -> Result<(), Error> {
        // A lookup that searches for nothing only extends the index.
        self.core.look_up(self.committed(), &|_| Ok(()), None).map(drop)
    }
}
