//! Reads a consumer group's events, and caches the batches that contain its *open* events: those that the
//! group has read, but hasn't finished.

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
    ahead: Consumer,
    /// Reads open events again, so that `ahead` keeps its place in the journal.
    behind: Consumer,
    /// Batches by their end.
    cache: BTreeMap<Sequence, Arc<Batch>>,
    cached_bytes: usize,
    memory: Reservation,
    letters: Letters,
}

/// Finds a retried event in the group's dead letters, after retention has removed it from the stream.
#[derive(Debug, Default)]
struct Letters {
    /// The consumer that the group's dead letters name.
    stage: String,
    /// The number of each event's newest dead letter, among the dead letters before `next`.
    numbers: BTreeMap<Sequence, Sequence>,
    next: Sequence,
    /// The event that was found last.
    batch: Arc<Batch>,
}

impl Letters {
    /// Copies an event from its newest dead letter into `self.batch`. Returns false if the group has no dead
    /// letter for the event.
    fn load(&mut self, core: &StreamCore, sequence: Sequence) -> Result<bool, ConsumeError> {
        let Some(letters) = DeadLetters::existing(core)? else { return Ok(false) };
        // Bring the index `numbers` up to date with the dead letters that were added since the last call.
        letters.read(self.next, |letter| {
            self.next = letter.number + 1;
            if letter.consumer == self.stage {
                self.numbers.insert(letter.event.sequence, letter.number);
            }
        })?;
        let Some(number) = self.numbers.get(&sequence) else { return Ok(false) };
        self.batch = Arc::new(letters.event(*number)?);
        Ok(true)
    }
}

/// Loads the batch with this event into `consumer.batch`. After an error, that batch is empty.
fn load(consumer: &mut Consumer, sequence: Sequence) -> Result<(), ConsumeError> {
    if consumer.batch.get(sequence).is_some() {
        return Ok(());
    }
    consumer.next = sequence;
    if let Err(error) = consumer.load() {
        // Forget the old batch. Otherwise `load_nearby` would read on from it, through events that retention
        // may have removed.
        consumer.batch = Arc::default();
        return Err(error);
    }
    Ok(())
}

/// Like `load`, but reaches a nearby event by reading the batches in between, which is cheaper than searching
/// the journal.
fn load_nearby(consumer: &mut Consumer, sequence: Sequence) -> Result<(), ConsumeError> {
    while is_shortly_after(&consumer.batch, sequence) {
        let next = consumer.batch.end();
        if load(consumer, next).is_err() {
            // The error concerns a batch in between, and the wanted event might still be readable.
            break;
        }
    }
    // This returns at once if the loop has reached the event. Otherwise it searches for the event.
    load(consumer, sequence)
}

/// Whether the event is among the `MAX_GAP_EVENTS` events that follow a consumer's batch.
fn is_shortly_after(batch: &Batch, sequence: Sequence) -> bool {
    let end = batch.end();
    let is_loaded = end > 0;
    is_loaded && (end..end + MAX_GAP_EVENTS).contains(&sequence)
}

impl Events {
    pub(super) fn new(core: &Arc<StreamCore>, stage: String) -> Self {
        let consumer = || Consumer::new(Arc::clone(core), Start::First);
        let memory = core.options.memory.empty(Use::Readers);
        let letters = Letters { stage, ..Letters::default() };
        Self {
            ahead: consumer(),
            behind: consumer(),
            cache: BTreeMap::new(),
            cached_bytes: 0,
            memory,
            letters,
        }
    }

    /// Returns a batch that contains this event, which must be committed. It is for an event that the group
    /// reads for the first time. The batch may be in the cache already, because of `read_ahead`.
    #[inline]
    pub(super) fn new_batch(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        if self.ahead.batch.get(sequence).is_some() {
            return Ok(&self.ahead.batch);
        }
        let Some(end) = self.end_of_cached_batch(sequence) else { return self.load_new(sequence) };
        // Move `ahead` to this batch, so that the following events are found without a search of the cache.
        self.ahead.batch = Arc::clone(&self.cache[&end]);
        self.ahead.next = sequence;
        Ok(&self.cache[&end])
    }

    /// Returns a batch that contains this event, which must be committed. It is for an event that the group
    /// has read before, such as one that is redelivered. `new_batch` is for the first reading.
    #[inline]
    pub(super) fn batch(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        if self.ahead.batch.get(sequence).is_some() {
            return Ok(&self.ahead.batch);
        }
        match self.end_of_cached_batch(sequence) {
            Some(end) => Ok(&self.cache[&end]),
            None => self.load_again(sequence),
        }
    }

    /// If a cached batch contains this event, returns the batch's end, which is its key in the cache.
    #[inline]
    fn end_of_cached_batch(&self, sequence: Sequence) -> Option<Sequence> {
        // A batch's end is the sequence after its last event, so find the first end above `sequence`.
        let (end, batch) = self.cache.range(sequence + 1..).next()?;
        if batch.first() <= sequence { Some(*end) } else { None }
    }

    /// Loads and caches the batch of an event that the group reads for the first time, and reads ahead.
    #[inline]
    fn load_new(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        load(&mut self.ahead, sequence)?;
        self.keep(Arc::clone(&self.ahead.batch));
        self.read_ahead();
        Ok(&self.ahead.batch)
    }

    /// Loads and caches the batch of an event that the group reads again.
    #[inline]
    fn load_again(&mut self, sequence: Sequence) -> Result<&Arc<Batch>, ConsumeError> {
        if let Err(error) = load_nearby(&mut self.behind, sequence) {
            // Retention may have removed a retried event, whose dead letter still has a copy.
            let is_gone = matches!(error, ConsumeError::Gone { .. });
            if is_gone && self.letters.load(&self.behind.core, sequence)? {
                return Ok(&self.letters.batch);
            }
            return Err(error);
        }
        self.keep(Arc::clone(&self.behind.batch));
        Ok(&self.behind.batch)
    }

    /// Caches up to about `READ_AHEAD_BYTES` of the batches that follow the current batch of `self.ahead`.
    /// That consumer keeps its place.
    fn read_ahead(&mut self) {
        let current_batch = Arc::clone(&self.ahead.batch);
        let current_next = self.ahead.next;
        let mut bytes = 0;
        while bytes < READ_AHEAD_BYTES && self.may_read_ahead() {
            let next = self.ahead.batch.end();
            if load(&mut self.ahead, next).is_err() {
                // The error is met again when the group reaches that event.
                break;
            }
            bytes += self.ahead.batch.held_bytes();
            self.keep(Arc::clone(&self.ahead.batch));
        }
        self.ahead.batch = current_batch;
        self.ahead.next = current_next;
    }

    /// Whether the journal's file is open, the cache had room for the batch of `self.ahead`, and more events
    /// follow that batch.
    fn may_read_ahead(&self) -> bool {
        let batch = &self.ahead.batch;
        // Reading ahead only saves reopening the journal. If no file is open, the batch came from memory, and
        // there is nothing to save.
        self.ahead.reads_files() && self.is_cached(batch) && batch.end() < self.ahead.limit()
    }

    pub(super) fn is_cached(&self, batch: &Batch) -> bool {
        self.cache.contains_key(&batch.end())
    }

    /// Adds a batch to the cache. If the cache is then too large, the batches with the highest sequences are
    /// dropped, which may include this one.
    fn keep(&mut self, batch: Arc<Batch>) {
        self.cached_bytes += batch.held_bytes();
        if let Some(replaced) = self.cache.insert(batch.end(), batch) {
            self.cached_bytes -= replaced.held_bytes();
        }
        self.trim_cache();
    }

    /// Drops batches until the cache is within its limit, and the memory for it is reserved.
    fn trim_cache(&mut self) {
        loop {
            if self.cached_bytes <= MAX_CACHE_BYTES {
                let is_reserved = self.reserve();
                if is_reserved {
                    return;
                }
            }
            // The oldest events are delivered first, so the newest batch gives way.
            let Some((_, newest)) = self.cache.pop_last() else { return };
            self.cached_bytes -= newest.held_bytes();
        }
    }

    /// Adjusts the reservation to the cached bytes. Returns false if the memory budget has no room for them.
    fn reserve(&mut self) -> bool {
        self.memory.try_resize(self.cached_bytes.next_multiple_of(RESERVATION_STEP_BYTES))
    }

    /// Drops the batches that end at or before `position`. The group has finished all events below it.
    pub(super) fn forget_before(&mut self, position: Sequence) {
        // A batch's key in the cache is its end.
        while let Some(oldest) = self.cache.first_entry().filter(|oldest| *oldest.key() <= position) {
            self.cached_bytes -= oldest.remove().held_bytes();
        }
        // `ahead` and `behind` each keep their last batch in memory, but the memory budget counts only the
        // cache. So drop such a batch too, if it is large and finished.
        for consumer in [&mut self.ahead, &mut self.behind] {
            let is_large = consumer.batch.held_bytes() > MAX_CACHE_BYTES / 8;
            if is_large && consumer.batch.end() <= position {
                consumer.release_memory();
            }
        }
    }

    /// Asks the stream to keep new events in memory, because the group has read all earlier events.
    pub(super) fn follow(&mut self) {
        self.ahead.go_live();
    }

    /// Closes the journal's files. A stream may have a thousand busy groups, so none keeps a file open
    /// between two calls.
    pub(super) fn close_files(&mut self) {
        self.ahead.release();
        self.behind.release();
    }

    /// Frees all buffers, the cache and its reserved memory, and the index of the dead letters.
    pub(super) fn release(&mut self) {
        self.ahead.release_memory();
        self.behind.release_memory();
        self.letters = Letters { stage: std::mem::take(&mut self.letters.stage), ..Letters::default() };
        self.cache = BTreeMap::new();
        self.cached_bytes = 0;
        self.memory.resize(0);
    }
}
