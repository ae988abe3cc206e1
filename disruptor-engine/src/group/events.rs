//! Reads a consumer group's events, and caches the batches that contain its open events.

use std::collections::BTreeMap;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use crate::ConsumeError;
use crate::consumer::{Consumer, Start};
use crate::dead::DeadLetters;
use crate::memory::{Reservation, Use};
use crate::stream::StreamCore;
use crate::stream::batch::Batch;

/// Beyond this size, an event that is redelivered or was queued behind its key is read from the journal
/// again.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// Each call opens the journal and searches it again, so a group with a backlog reads this much at once.
const READ_AHEAD_BYTES: usize = 4 << 20;

/// The cache's reservation is a multiple of this size, so that most batches don't change it.
const RESERVATION_STEP_BYTES: usize = 256 << 10;

/// To reach an event at most this far ahead, reading on is cheaper than searching the journal.
const MAX_GAP_EVENTS: Sequence = 256;

#[derive(Debug)]
pub(super) struct Events {
    /// Reads new events.
    new_reader: Consumer,
    /// Reads open events again, so that `new_reader` keeps its place in the journal.
    rereader: Consumer,
    /// The cache.
    batches_by_end: BTreeMap<Sequence, Arc<Batch>>,
    cached_bytes: usize,
    memory: Reservation,
    letters: Letters,
}

/// Finds a retried event in the group's dead letters, after retention has removed it from the stream.
#[derive(Debug, Default)]
struct Letters {
    /// The consumer that the group's dead letters name.
    name_in_letters: String,
    /// The number of each event's newest dead letter, among the dead letters before `next_letter`.
    newest_letter_by_event: BTreeMap<Sequence, Sequence>,
    next_letter: Sequence,
    /// The event that was found last.
    batch: Arc<Batch>,
}

impl Letters {
    /// Loads the event `sequence` into `self.batch`, from the copy that the group's newest dead letter for
    /// that event contains. Returns false if the group has no dead letter for the event.
    fn load_copy(&mut self, core: &StreamCore, sequence: Sequence) -> Result<bool, ConsumeError> {
        let Some(letters) = DeadLetters::existing(core)? else { return Ok(false) };
        // Index the letters that were written since the last call.
        letters.read(self.next_letter, |letter| {
            self.next_letter = letter.number + 1;
            if letter.consumer == self.name_in_letters {
                self.newest_letter_by_event.insert(letter.event.sequence, letter.number);
            }
        })?;
        let Some(number) = self.newest_letter_by_event.get(&sequence) else { return Ok(false) };
        self.batch = Arc::new(letters.event(*number)?);
        Ok(true)
    }
}

/// Loads the batch with this event into `consumer.batch`. After an error, `consumer.batch` is empty.
fn load(consumer: &mut Consumer, sequence: Sequence) -> Result<(), ConsumeError> {
    if consumer.batch.get(sequence).is_some() {
        return Ok(());
    }
    consumer.next = sequence;
    if let Err(error) = consumer.load_next_event() {
        // Forget the old batch. Otherwise the next `load_nearby` could try to read the events that follow the
        // old batch, which retention may have removed.
        consumer.batch = Arc::default();
        return Err(error);
    }
    Ok(())
}

/// Loads the batch with this event into `consumer.batch`. If the event lies shortly after the consumer's
/// present batch, this reads the batches in between, which is cheaper than searching the journal.
fn load_nearby(consumer: &mut Consumer, sequence: Sequence) -> Result<(), ConsumeError> {
    while let next @ 1.. = consumer.batch.end()
        && (next..next + MAX_GAP_EVENTS).contains(&sequence)
    {
        if load(consumer, next).is_err() {
            // The error concerns a batch in between, and the wanted event might still be readable.
            break;
        }
    }
    // This returns at once if the loop has reached the event. Otherwise it searches for the event.
    load(consumer, sequence)
}

impl Events {
    pub(super) fn new(core: &Arc<StreamCore>, name_in_letters: String) -> Self {
        let consumer = || Consumer::new(Arc::clone(core), Start::First);
        let memory = core.options.memory.empty(Use::Readers);
        let letters = Letters { name_in_letters, ..Letters::default() };
        Self {
            new_reader: consumer(),
            rereader: consumer(),
            batches_by_end: BTreeMap::new(),
            cached_bytes: 0,
            memory,
            letters,
        }
    }

    /// Returns the batch of a committed event that the group reads for the first time. The batch is in the
    /// cache already if it was read ahead.
    #[inline]
    pub(super) fn batch_of_new_event(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        if self.new_reader.batch.get(sequence).is_some() {
            return Ok(&self.new_reader.batch);
        }
        let Some(end) = self.end_of_cached_batch(sequence) else {
            load(&mut self.new_reader, sequence)?;
            self.add_to_cache(Arc::clone(&self.new_reader.batch));
            self.read_ahead();
            return Ok(&self.new_reader.batch);
        };
        // Move `new_reader` to this batch, so that the following events are found without a cache search.
        self.new_reader.batch = Arc::clone(&self.batches_by_end[&end]);
        self.new_reader.next = sequence;
        Ok(&self.batches_by_end[&end])
    }

    /// Returns a batch that contains this event, which must be committed. It is for an event that the group
    /// has read before, such as one that is redelivered.
    #[inline]
    pub(super) fn batch(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        if self.new_reader.batch.get(sequence).is_some() {
            return Ok(&self.new_reader.batch);
        }
        if let Some(end) = self.end_of_cached_batch(sequence) {
            return Ok(&self.batches_by_end[&end]);
        }
        if let Err(error) = load_nearby(&mut self.rereader, sequence) {
            // A user can retry a dead letter even after retention has removed its event from the stream. In
            // that case, use the copy of the event that the dead letter contains.
            if matches!(error, ConsumeError::Gone { .. })
                && self.letters.load_copy(&self.rereader.core, sequence)?
            {
                return Ok(&self.letters.batch);
            }
            return Err(error);
        }
        self.add_to_cache(Arc::clone(&self.rereader.batch));
        Ok(&self.rereader.batch)
    }

    /// If a cached batch contains this event, returns the batch's end, which is its key in the cache.
    #[inline]
    fn end_of_cached_batch(&self, sequence: Sequence) -> Option<Sequence> {
        let (end, batch) = self.batches_by_end.range(sequence + 1..).next()?;
        (batch.first() <= sequence).then_some(*end)
    }

    /// Caches up to about `READ_AHEAD_BYTES` of the batches that follow the current batch of `new_reader`.
    /// Afterwards, `new_reader` is back at its old place.
    fn read_ahead(&mut self) {
        let current_batch = Arc::clone(&self.new_reader.batch);
        let current_next = self.new_reader.next;
        let mut bytes = 0;
        while bytes < READ_AHEAD_BYTES && self.may_read_ahead() {
            let next = self.new_reader.batch.end();
            if load(&mut self.new_reader, next).is_err() {
                // The error is met again when the group reaches that event.
                break;
            }
            bytes += self.new_reader.batch.held_bytes();
            self.add_to_cache(Arc::clone(&self.new_reader.batch));
        }
        self.new_reader.batch = current_batch;
        self.new_reader.next = current_next;
    }

    /// Whether `read_ahead` should load the batch after the current batch of `new_reader`.
    fn may_read_ahead(&self) -> bool {
        let batch = &self.new_reader.batch;
        // Reading ahead serves to open the journal's files less often, so it gains nothing if `batch` came
        // from memory. If `batch` isn't cached, the cache has no room for more.
        self.new_reader.reads_files() && self.is_cached(batch) && batch.end() < self.new_reader.limit()
    }

    pub(super) fn is_cached(&self, batch: &Batch) -> bool {
        self.batches_by_end.contains_key(&batch.end())
    }

    /// Adds a batch to the cache. If the cache is then too large, the batches with the highest sequences are
    /// dropped, which may include this one.
    fn add_to_cache(&mut self, batch: Arc<Batch>) {
        self.cached_bytes += batch.held_bytes();
        if let Some(replaced) = self.batches_by_end.insert(batch.end(), batch) {
            self.cached_bytes -= replaced.held_bytes();
        }
        while self.cached_bytes > MAX_CACHE_BYTES
            || !self.memory.try_resize(self.cached_bytes.next_multiple_of(RESERVATION_STEP_BYTES))
        {
            // Drop the newest batch, because the oldest events are delivered first.
            let Some((_, newest)) = self.batches_by_end.pop_last() else { return };
            self.cached_bytes -= newest.held_bytes();
        }
    }

    /// Drops the batches that end at or before `position`. The group has finished all events below it.
    pub(super) fn drop_batches_before(&mut self, position: Sequence) {
        while let Some(oldest) = self.batches_by_end.first_entry()
            && *oldest.key() <= position
        {
            let batch = oldest.remove();
            self.cached_bytes -= batch.held_bytes();
        }
        // Each reader also keeps its last batch in memory, but the memory budget counts only the cache. So
        // drop a reader's batch too, if it is large and all its events are finished.
        for consumer in [&mut self.new_reader, &mut self.rereader] {
            if consumer.batch.held_bytes() > MAX_CACHE_BYTES / 8 && consumer.batch.end() <= position {
                consumer.release_memory();
            }
        }
    }

    /// Asks the stream to keep its new events in memory. Call this once the group has read all earlier ones.
    pub(super) fn keep_new_events_in_memory(&mut self) {
        self.new_reader.go_live();
    }

    /// Closes the journal's files. A stream may have a thousand busy groups, so none keeps a file open
    /// between two calls.
    pub(super) fn close_files(&mut self) {
        self.new_reader.release();
        self.rereader.release();
    }

    /// Frees all buffers, the cache and its reserved memory, and the index of the dead letters.
    pub(super) fn release(&mut self) {
        self.new_reader.release_memory();
        self.rereader.release_memory();
        let name_in_letters = std::mem::take(&mut self.letters.name_in_letters);
        self.letters = Letters { name_in_letters, ..Letters::default() };
        self.batches_by_end = BTreeMap::new();
        self.cached_bytes = 0;
        self.memory.resize(0);
    }
}
