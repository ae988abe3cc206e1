//! Brings an id that has left the table of recent ids back from the index, and runs the index's upkeep.

use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use disruptor_journal::Error::Gone;
use disruptor_journal::Follow;
use disruptor_runtime::__private::background;
use disruptor_runtime::Sequence;

use super::{Ids, STACK_BYTES, StreamCore};
use crate::envelope::Event;
use crate::id_index::Appender;
use crate::lock::lock;
use crate::{Error, Next, PublishError};

/// A key's events are read from at most this many places in the journal, the newest ones. A retry of its
/// earlier events gets `KeyExpired`.
const MAX_READS: usize = 1 << 10;

/// Reading past this many events costs about as much as opening a reader.
const MAX_SKIPPED_EVENTS: Sequence = 1 << 10;

/// Where the last recall of a call has stopped reading. A resent batch asks for its ids in their order.
pub(super) type Bookmark = Option<Box<Follow>>;

pub(super) type UpkeepThread = Mutex<Option<JoinHandle<()>>>;

impl StreamCore {
    /// Makes `ids` know this id or idempotency key, if the index does. Call this before each use of a key.
    #[inline]
    pub(super) fn recall(&self, ids: &mut Ids, key: &str, at: &mut Bookmark) -> Result<(), PublishError> {
        if !self.id_index.may_have(key) || ids.find(key).is_some() {
            return Ok(());
        }
        loop {
            match self.read_events_of(key, at) {
                Ok(old) => ids.adopt(key, old),
                // Retention has removed an event during the search, so search again.
                Err(Error::Journal(Gone { .. })) => continue,
                Err(error) => {
                    // The upkeep rebuilds a damaged file.
                    self.start_id_upkeep();
                    return Err(PublishError::IdUnknown { reason: self.record_if_damage(error).to_string() });
                }
            }
            return Ok(());
        }
    }

    /// Returns a table with the retained events of this key that the index knows.
    #[cold]
    fn read_events_of(&self, key: &str, at: &mut Bookmark) -> Result<Ids, Error> {
        let (starts, tail) = (self.id_index.find(key)?, self.tail());
        let mut old = Ids::new(self.options.id_window);
        if starts.is_empty() {
            return Ok(old);
        }
        let first_retained = tail.first_sequence()?;
        let mut read_end = 0;
        for start in &starts[starts.len().saturating_sub(MAX_READS)..] {
            let start = first_retained.max(*start);
            if start < read_end {
                continue;
            }
            let is_near =
                |events: &Follow| (0..MAX_SKIPPED_EVENTS).contains(&(start - events.next_sequence()));
            let mut events = match at.take() {
                Some(events) if is_near(&events) => events,
                _ => Box::new(tail.follow(start)?),
            };
            while events.next_sequence() < start && events.next_event()?.is_some() {}
            while let Some(stored) = events.next_event()?
                && Event::request_of(stored.bytes) == Some(key)
                && let Some(event) = Event::decode(stored.sequence, stored.bytes)
            {
                old.add_stored(&event);
                read_end = stored.sequence + 1;
                if event.idempotency_key().is_none_or(|key| key.next == Next::End) {
                    break;
                }
            }
            *at = Some(events);
        }
        Ok(old)
    }

    /// Returns the sequence below which ids may leave the table of a stream without an index.
    pub(super) fn evictable_ids_end(&self) -> Sequence {
        let window_start = self.next_sequence() - self.options.id_window + 1;
        // A restart would forget the id of a removed event anyway, unless `keep_ids` saves it.
        window_start.max(self.tail().first_sequence().unwrap_or(0))
    }

    /// Prepares the index for the writer's next events, which begin at `next`.
    pub(super) fn begin_indexing_ids(&self, next: Sequence) -> Result<Appender<'_>, String> {
        let mut appender = self.id_index.appender(next);
        if appender.save_if_due(next).map_err(|error| error.to_string())? {
            self.start_id_upkeep();
        }
        Ok(appender)
    }

    /// Starts the thread for the upkeep, unless it is still running. What fails there, or doesn't start, is
    /// tried again after the next save or failed lookup.
    fn start_id_upkeep(&self) {
        let mut running = lock(&self.id_upkeep);
        let Some(core) = self.this.upgrade() else { return };
        if running.as_ref().is_none_or(JoinHandle::is_finished) {
            let thread = thread::Builder::new().name("stream-ids".to_owned()).stack_size(STACK_BYTES);
            *running = background::spawn(thread, move || tidy_index(&core)).ok();
        }
    }

    /// Waits for the upkeep of a closed stream.
    pub(super) fn join_id_upkeep(&self) {
        let running = lock(&self.id_upkeep).take();
        // A thread that panicked has already printed its message.
        let _ = running.map(JoinHandle::join);
    }
}

fn tidy_index(core: &Arc<StreamCore>) {
    let step = || core.id_index.tidy(&core.tail(), |bytes| core.has_room_for_ids(bytes));
    // Once this stream is closed, another one may open the directory. The fence prevents writes after that.
    while !core.is_closed() && matches!(core.consumers.fence.guard(step), Ok(true)) {}
}
