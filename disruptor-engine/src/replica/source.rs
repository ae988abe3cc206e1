//! Reads the events of the stream that leads.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::{Batch, Progress, SavedState};
use crate::consumer::{Consumer, Named, Start};
use crate::stream::lock;
use crate::{ConsumeError, Error, Stream};

/// The interval at which the position is stored.
const INTERVAL: Duration = Duration::from_secs(1);

/// A named consumer that reads stored events with their envelopes, to copy them elsewhere.
///
/// With [`Options::commit_after`](crate::Options::commit_after), it reads events before they are committed.
#[derive(Debug)]
pub struct Source {
    consumer: Consumer,
    stored: Instant,
    /// For each other consumer, the position that was returned last.
    told: HashMap<String, Sequence>,
    /// For each consumer, the sequence of the saved state that was returned last.
    told_states: HashMap<String, Sequence>,
}

impl Source {
    /// Creates the source with this name. It begins where the last one has confirmed.
    ///
    /// # Errors
    /// As [`Stream::named`].
    pub fn new(stream: &Stream, name: &str) -> Result<Self, Error> {
        let mut consumer = stream.named(name, Start::First)?;
        consumer.confirm_by_hand();
        Ok(Self { consumer, stored: Instant::now(), told: HashMap::new(), told_states: HashMap::new() })
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.consumer.next
    }

    /// Returns the sequence below which events can be read now.
    #[must_use]
    pub fn limit(&self) -> Sequence {
        self.consumer.limit()
    }

    /// Continues with this event.
    pub fn seek(&mut self, next: Sequence) {
        self.consumer.next = next;
    }

    /// Stops the journal, and so the publishers, whenever more than `events` aren't confirmed.
    pub fn hold(&mut self, events: u32) {
        self.consumer.hold(events);
    }

    /// Waits in an async task until there is an event to read. Returns false if nothing more will come.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub async fn wait(&mut self) -> Result<bool, ConsumeError> {
        self.consumer.wait_async().await
    }

    /// Reads the events that are there, up to `most` bytes. The batch has none if none are there, and a single
    /// event if that is larger.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub fn read(&mut self, into: &mut Batch, most: usize) -> Result<(), ConsumeError> {
        read(&mut self.consumer, Sequence::MAX, into, most)
    }

    /// Reads committed events of this range, wherever this source is, up to `most` bytes.
    /// If the stream no longer has its start, the batch begins with the first that it has.
    ///
    /// # Errors
    /// As [`Consumer::next`].
    pub fn read_from(
        &self,
        events: Range<Sequence>,
        into: &mut Batch,
        most: usize,
    ) -> Result<(), ConsumeError> {
        let core = &self.consumer.core;
        let first = events.start.max(core.tail().first_sequence().map_err(Error::from)?);
        let mut consumer = Consumer::new(std::sync::Arc::clone(core), Start::At(first));
        consumer.next = first;
        read(&mut consumer, events.end, into, most)
    }

    /// Says that every event below this sequence has a copy elsewhere.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored, which happens every second.
    pub fn confirm(&mut self, next: Sequence) -> Result<(), Error> {
        let named = self.consumer.named.as_ref().expect("a source has a name");
        if named.position() != Some(next) {
            named.move_to(next);
            self.consumer.core.has_moved(named, next);
        }
        if self.stored.elapsed() >= INTERVAL {
            self.stored = Instant::now();
            self.consumer.store()?;
        }
        Ok(())
    }

    /// Returns the position of every other named consumer with all outcomes, up to the event `limit`.
    #[must_use]
    pub fn all_progress(&self, limit: Sequence) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let others = self.consumer.core.consumers.all();
        let progress = |named: &std::sync::Arc<Named>| {
            let (outcomes, position) =
                lock(&named.exceptions).records(0, named.position()?.min(limit), usize::MAX);
            Some(Progress { consumer: named.name.clone(), from: 0, position, outcomes })
        };
        others.iter().filter(|named| named.name != own.name).filter_map(progress).collect()
    }

    /// Returns what the other named consumers have done since the last call, up to the event `limit`. Each
    /// answer has about `most` bytes at most; ask again until there is none.
    #[must_use]
    pub fn progress(&mut self, limit: Sequence, most: usize) -> Vec<Progress> {
        let own = self.consumer.named.as_ref().expect("a source has a name");
        let mut changes = Vec::new();
        for named in self.consumer.core.consumers.all() {
            let Some(position) = named.position().map(|position| position.min(limit)) else { continue };
            let from = self.told.get(&named.name).copied().unwrap_or(0);
            if named.name == own.name || position <= from && self.told.contains_key(&named.name) {
                continue;
            }
            let (outcomes, position) = lock(&named.exceptions).records(from, position, most);
            self.told.insert(named.name.clone(), position);
            changes.push(Progress { consumer: named.name.clone(), from, position, outcomes });
        }
        changes
    }

    /// Makes [`progress`](Self::progress) begin with the present positions. Call this when the stream begins
    /// to lead: its copies know everything before.
    pub fn skip_progress(&mut self) {
        for named in self.consumer.core.consumers.all() {
            if let Some(position) = named.position() {
                self.told.insert(named.name.clone(), position);
            }
        }
    }

    /// Returns the saved states of all consumers.
    ///
    /// # Errors
    /// As [`Consumer::load_snapshot`].
    pub fn all_states(&self) -> Result<Vec<SavedState>, Error> {
        self.consumer.core.consumers.all().iter().filter_map(|named| saved_state(named).transpose()).collect()
    }

    /// Returns the states that consumers have saved since the last call. The first call returns all.
    ///
    /// # Errors
    /// As [`Consumer::load_snapshot`].
    pub fn new_states(&mut self) -> Result<Vec<SavedState>, Error> {
        let mut states = Vec::new();
        for named in self.consumer.core.consumers.all() {
            if named.snapshot() != self.told_states.get(&named.name).copied() {
                states.extend(saved_state(&named)?);
            }
        }
        self.told_states.extend(states.iter().map(|state| (state.consumer.clone(), state.next)));
        Ok(states)
    }

    /// Returns the timers that haven't fired and whose events retention has removed, with their sequences. A
    /// new copy learns of all others from their events.
    ///
    /// # Errors
    /// As [`Stream::first_sequence`].
    pub fn old_timers(&self) -> Result<Vec<(Sequence, Vec<u8>)>, Error> {
        let core = &self.consumer.core;
        Ok(core.timers.before(core.tail().first_sequence()?))
    }
}

fn saved_state(named: &Named) -> Result<Option<SavedState>, Error> {
    Ok(named.load_snapshot()?.map(|(next, bytes)| SavedState { consumer: named.name.clone(), next, bytes }))
}

fn read(consumer: &mut Consumer, end: Sequence, into: &mut Batch, most: usize) -> Result<(), ConsumeError> {
    let limit = consumer.limit().min(end);
    into.begin(consumer.next);
    while consumer.next < limit {
        consumer.load()?;
        while consumer.next < limit
            && let Some(event) = consumer.batch.get(consumer.next)
        {
            if into.size() > 0 && into.size() + event.len() > most {
                return Ok(());
            }
            into.push(event);
            consumer.next += 1;
        }
    }
    Ok(())
}

impl Drop for Source {
    fn drop(&mut self) {
        // If the position can't be stored, more events are copied again.
        let _ = self.consumer.store();
    }
}
