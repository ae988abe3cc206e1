//! Publishers and their receipts.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use disruptor_runtime::dynamic::{DynamicProducer, Many};
use disruptor_runtime::{BatchError, Sequence, TryBatchError, TryPublishError};

use super::slot::{Chunk, are_inline};
use crate::envelope::nanos;
use crate::idempotency::IdempotencyKey;
use crate::lock::lock;
use crate::memory::{Account, Reservation, Use};
use crate::registry::Outcome;
use crate::room::{unless_full, wait_for_room};
use crate::stream::{Slot, State, StreamCore};
use crate::{CommitError, Message, PublishError};

/// The largest buffer that a publisher with a memory budget keeps between calls.
const MAX_KEPT_BYTES: usize = 1 << 20;

/// How often a publisher that waits for memory checks whether the ring has stopped.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Publishes events to a stream, in the order of its calls. Each thread needs its own; clone
/// one to get another.
pub struct Publisher {
    core: Arc<StreamCore>,
    ring: Option<OwnRing>,
    /// The encoded events of the current call, and the end offset of each event.
    stored: Vec<u8>,
    ends: Vec<usize>,
    /// The digest of each event of the current call, if the call has an idempotency key.
    digests: Vec<u64>,
}

/// This publisher's access to the current ring.
pub(crate) struct OwnRing {
    pub(crate) epoch: usize,
    base: Sequence,
    producer: DynamicProducer<Slot, Many>,
    /// Each ring has its own account, because a failed ring keeps its events in memory until its last
    /// publisher releases the ring.
    memory: Account,
}

impl Clone for Publisher {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.core))
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").field("stream", &self.core.directory).finish_non_exhaustive()
    }
}

impl Publisher {
    pub(crate) fn new(core: Arc<StreamCore>) -> Self {
        Self { core, ring: None, stored: Vec::new(), ends: Vec::new(), digests: Vec::new() }
    }

    /// Returns the stream's [memory account](crate::Options::memory).
    #[must_use]
    pub fn memory(&self) -> &Account {
        &self.core.options.memory
    }

    /// Frees the buffer if a large publish call has failed. A successful call moves its buffer into the ring
    /// instead.
    fn shrink<T>(&mut self, result: T) -> T {
        if self.stored.capacity() > MAX_KEPT_BYTES && self.memory().is_limited() {
            self.stored = Vec::new();
        }
        result
    }

    /// Releases this publisher's reference to the ring until its next event. When a stream goes
    /// [idle](crate::Options::idle), its ring is freed only after all publishers have released it.
    pub fn detach(&mut self) {
        self.ring = None;
    }

    /// Publishes an event, and returns its receipt. The event is committed once [`Receipt::wait`] returns. If
    /// the ring is full, this waits until the disk has caught up.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    pub fn publish<'a>(&mut self, message: impl Into<Message<'a>>) -> Result<Receipt, PublishError> {
        self.publish_all([message.into()], true)
    }

    /// Publishes an event if the ring has a free slot, and otherwise returns [`PublishError::Full`].
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    pub fn try_publish<'a>(&mut self, message: impl Into<Message<'a>>) -> Result<Receipt, PublishError> {
        self.publish_all([message.into()], false)
    }

    /// Publishes an event from an async task, on any executor. While the ring is full, the task sleeps. If
    /// the future is dropped before it completes, nothing is published.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish).
    pub async fn publish_async<'a>(
        &mut self,
        message: impl Into<Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        let message = message.into();
        wait_for_room(|| unless_full(self.try_publish(message))).await
    }

    /// Publishes events with consecutive sequences, and returns the receipt of the last event. Once that
    /// event is committed, all of them are. Messages whose id is already known are skipped.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing. The exception is a batch larger than the ring, which
    /// may be partly published if the journal fails midway.
    pub fn publish_batch<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        self.publish_all(messages, true)
    }

    /// Like [`publish_batch`](Self::publish_batch), but publishes nothing if the `previous` event was lost in
    /// a journal failure. This guarantees that the new events never follow a gap.
    ///
    /// # Errors
    /// Also returns [`PublishError::Unavailable`] if the previous event was lost.
    pub fn publish_batch_after<'a>(
        &mut self,
        previous: Option<&Receipt>,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        let result = self.send_all(messages, true, previous);
        self.shrink(result)
    }

    /// Publishes events as [`publish_batch`](Self::publish_batch) does if the ring has enough free slots, and
    /// otherwise returns [`PublishError::Full`].
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing. A batch larger than the
    /// [ring](crate::Stream::ring_size) never fits.
    pub fn try_publish_batch<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        self.publish_all(messages, false)
    }

    /// Like [`try_publish_batch`](Self::try_publish_batch), but skips the events that an earlier attempt with
    /// the same key has stored. The key replaces each message's id and version. The stream remembers the key
    /// while its last event is among the last [`Options::id_window`](crate::Options::id_window) events, even
    /// after a restart and on a standby.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing: [`PublishError::KeyReused`] if the key was used for
    /// other events.
    pub fn try_publish_once<'a>(
        &mut self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
    ) -> Result<Receipt, PublishError> {
        let result = self.send_once(key, messages);
        self.shrink(result)
    }

    fn send_once<'a>(
        &mut self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
    ) -> Result<Receipt, PublishError> {
        let Self { core, ring, stored, ends, digests } = self;
        stored.clear();
        ends.clear();
        digests.clear();
        digests.extend(messages.clone().map(|message| message.digest()));
        let (now, max_bytes) = (nanos(SystemTime::now()), core.max_event_bytes());
        // Held until the events are in the ring, so that only one of two racing requests gets the key.
        let mut ids = lock(&core.ids);
        let (known, last_known) = ids.compare(key, digests)?;
        if known < digests.len() {
            ids.make_room(|| core.end_of_id_window())?;
        }
        let mut buffer = String::new();
        for (index, message) in messages.enumerate().skip(known) {
            let event = key.of_event(index, digests.len());
            let (id, version) = (Some(event.id(&mut buffer)), Some(event.mark().to_version()));
            ends.push(append(&Message { id, version, ..message }, now, max_bytes, stored)?);
        }
        let (epoch, first) = send(core, ring, stored, ends, false, None)?;
        if let Some(first) = first {
            ids.add_to_key(key.of_event(known, 0), first, &digests[known..]);
        }
        Ok(Receipt::new(core, epoch, first, ends.len(), last_known))
    }

    /// Checks whether [`try_publish_once`](Self::try_publish_once) would accept the key, without publishing
    /// anything. If all events are already stored, the stream records whether more events follow them. That
    /// information is kept until the stream is closed.
    ///
    /// # Errors
    /// Returns [`PublishError::KeyReused`] or [`PublishError::KeyExpired`].
    pub fn check_key<'a>(
        &self,
        key: IdempotencyKey<'_>,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<(), PublishError> {
        let digests: Vec<_> = messages.into_iter().map(|message| message.digest()).collect();
        lock(&self.core.ids).compare(key, &digests).map(drop)
    }

    /// Publishes an event at a later time. It is stored now, survives a restart, and reaches consumers when
    /// it is due.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish).
    pub fn publish_at<'a>(
        &mut self,
        due: SystemTime,
        message: impl Into<Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        self.publish_all([Message { due: Some(due), ..message.into() }], true)
    }

    fn publish_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        waits: bool,
    ) -> Result<Receipt, PublishError> {
        let result = self.send_all(messages, waits, None);
        self.shrink(result)
    }

    fn send_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        waits: bool,
        previous: Option<&Receipt>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, ring, stored, ends, .. } = self;
        stored.clear();
        ends.clear();
        let now = nanos(SystemTime::now());
        // The lock is taken at the first message that has an id. It prevents another publisher from adding
        // the same id before this event is published.
        let mut ids = None;
        let mut new_ids: Vec<(&str, usize, u64)> = Vec::new();
        let mut known = None;
        let max_bytes = core.max_event_bytes();
        for mut message in messages {
            if let Some(id) = message.id {
                let found = ids.get_or_insert_with(|| lock(&core.ids)).find(id);
                known = found.or(known);
                if found.is_some() || new_ids.iter().any(|(new, ..)| *new == id) {
                    continue;
                }
                new_ids.push((id, ends.len(), message.digest()));
                message = message.without_mark();
            }
            ends.push(append(&message, now, max_bytes, stored)?);
        }
        if let Some(ids) = ids.as_mut().filter(|_| !new_ids.is_empty()) {
            ids.make_room(|| core.end_of_id_window())?;
        }
        let (epoch, first) = send(core, ring, stored, ends, waits, previous)?;
        if let (Some(mut ids), Some(first)) = (ids, first) {
            for (id, index, digest) in new_ids {
                ids.add(id, first + index as Sequence, digest);
            }
        }
        Ok(Receipt::new(core, epoch, first, ends.len(), known))
    }
}

impl StreamCore {
    /// Returns the sequence at which the id window ends. The window also advances past events that retention
    /// has removed, because their ids would be lost in a restart anyway.
    fn end_of_id_window(&self) -> Sequence {
        let first = self.tail().first_sequence().unwrap_or(0);
        self.next_sequence().max(first - 1 + self.options.id_window)
    }

    #[inline]
    fn max_event_bytes(&self) -> usize {
        // Relaxed: the limit guards no other data.
        self.max_event_bytes.load(Ordering::Relaxed)
    }
}

/// Appends an encoded event, and returns where it ends.
#[inline]
fn append(
    message: &Message<'_>,
    now: u64,
    max_bytes: usize,
    stored: &mut Vec<u8>,
) -> Result<usize, PublishError> {
    let begun = stored.len();
    message.encode(now, stored)?;
    let bytes = stored.len() - begun;
    if bytes > max_bytes { Err(PublishError::TooLarge { bytes, most: max_bytes }) } else { Ok(stored.len()) }
}

/// Copies encoded events into the current ring. Returns its epoch, and the sequence of the first event.
#[inline]
fn send(
    core: &StreamCore,
    ring: &mut Option<OwnRing>,
    stored: &mut Vec<u8>,
    ends: &[usize],
    waits: bool,
    previous: Option<&Receipt>,
) -> Result<(usize, Option<Sequence>), PublishError> {
    // A batch that is larger than the ring is published in parts, and the ring must stay open between them.
    let _held = (ends.len() > core.options.ring).then(|| core.hold_active());
    loop {
        let own = match ring {
            Some(own) => own,
            None => ring.insert(OwnRing::join(core, waits)?),
        };
        // A loss is recorded before the next ring is created. So if an event was lost before the ring `own`
        // was created, this check detects the loss.
        if previous.is_some_and(Receipt::is_lost) {
            return Err(PublishError::Unavailable {
                reason: "the journal has lost earlier events".to_owned(),
            });
        }
        let is_handed_over = stored.capacity() > MAX_KEPT_BYTES
            && ends.len() <= own.producer.ring_size()
            && own.needs_chunks(ends);
        let published = if is_handed_over {
            stored.shrink_to_fit();
            own.publish_chunk(0, ends, waits, || std::mem::take(stored)).map(Some)
        } else {
            own.publish(stored, ends, waits)
        };
        match published {
            Ok(first) => return Ok((own.epoch, first)),
            Err(TryPublishError::Full) => return Err(PublishError::Full),
            // The stream has gone idle, or its journal has failed. It may have a new ring by now.
            Err(TryPublishError::Closed(_)) => *ring = None,
        }
    }
}

impl OwnRing {
    /// Joins the current ring. If the stream is idle, this wakes the stream, and returns
    /// [`PublishError::Full`] unless `waits` is true.
    #[cold]
    fn join(core: &StreamCore, waits: bool) -> Result<Self, PublishError> {
        if core.is_standby() {
            return Err(PublishError::Standby);
        }
        loop {
            match Self::join_any(core) {
                Err(PublishError::Full) if waits => core.wait_for_ring(),
                joined => return joined,
            }
        }
    }

    /// Like `join`, but also works on a standby, and never waits.
    pub(crate) fn join_any(core: &StreamCore) -> Result<Self, PublishError> {
        let mut state = core.state();
        core.wake(&mut state, true)?;
        match &*state {
            State::Suspending(_) | State::Idle(_) | State::Waking => Err(PublishError::Full),
            // The journal has failed, but the stream's own thread hasn't noticed yet.
            State::Open(ring) if !ring.is_open() => {
                Err(PublishError::Unavailable { reason: "the journal has just failed".to_owned() })
            }
            State::Open(ring) => {
                let memory = core.options.memory.part(ring.epoch);
                Ok(Self { epoch: ring.epoch, base: ring.base, producer: ring.producer.clone(), memory })
            }
            State::Unavailable(reason) => Err(PublishError::Unavailable { reason: reason.clone() }),
            State::Closed => Err(PublishError::Closed),
        }
    }

    /// Copies encoded events into the ring. Returns the sequence of the first, or `None` if there are no
    /// events.
    pub(crate) fn publish(
        &mut self,
        stored: &[u8],
        ends: &[usize],
        waits: bool,
    ) -> Result<Option<Sequence>, TryPublishError> {
        if self.needs_chunks(ends) {
            return self.publish_chunks(stored, ends, waits);
        }
        if let [end] = ends {
            let event = &stored[..*end];
            let sequence = if waits {
                self.producer.publish(|slot| slot.set(event))?
            } else {
                self.producer.try_publish(|slot| slot.set(event))?
            };
            return Ok(Some(self.base + sequence));
        }
        let mut begin = 0;
        if !waits {
            let published =
                self.producer.try_publish_batch(ends.len(), |slots| fill(slots, stored, ends, &mut begin));
            return match published {
                Ok(published) => Ok((!ends.is_empty()).then_some(self.base + published.start)),
                Err(TryBatchError::Closed(closed)) => Err(closed.into()),
                Err(TryBatchError::Full | TryBatchError::TooLarge(_)) => Err(TryPublishError::Full),
            };
        }
        let mut first = None;
        for part in ends.chunks(self.producer.ring_size()) {
            let published =
                self.producer.publish_batch(part.len(), |slots| fill(slots, stored, part, &mut begin));
            let published = published.map_err(|error| match error {
                BatchError::Closed(closed) => closed,
                BatchError::TooLarge(_) => unreachable!("a part has at most as many events as the ring"),
            })?;
            first.get_or_insert(self.base + published.start);
        }
        Ok(first)
    }

    /// Whether these events must be stored in chunks, which count against the memory budget.
    #[inline]
    fn needs_chunks(&self, ends: &[usize]) -> bool {
        self.memory.is_limited() && !are_inline(ends)
    }

    /// Like [`publish`](Self::publish), but copies the events into one chunk for each lap of the ring.
    fn publish_chunks(
        &mut self,
        stored: &[u8],
        ends: &[usize],
        waits: bool,
    ) -> Result<Option<Sequence>, TryPublishError> {
        let (mut first, mut begin) = (None, 0);
        for part in ends.chunks(if waits { self.producer.ring_size() } else { ends.len() }) {
            let end = part[part.len() - 1];
            let sequence = self.publish_chunk(begin, part, waits, || stored[begin..end].to_vec())?;
            (first, begin) = (first.or(Some(sequence)), end);
        }
        Ok(first)
    }

    /// Publishes the events that start at the offset `begin` as one chunk, and returns the first sequence.
    /// The closure `bytes` returns the events, and is called only after the slots have been claimed.
    fn publish_chunk(
        &mut self,
        begin: usize,
        ends: &[usize],
        waits: bool,
        bytes: impl FnOnce() -> Vec<u8>,
    ) -> Result<Sequence, TryPublishError> {
        let _reservation = self.reserve(ends[ends.len() - 1] - begin, waits)?;
        let chunk = || Chunk { bytes: bytes(), _reservation };
        let published = if waits {
            self.producer.publish_batch(ends.len(), |slots| chunk().fill(slots, begin, ends)).map_err(
                |error| {
                    let BatchError::Closed(closed) = error else { return TryPublishError::Full };
                    closed.into()
                },
            )
        } else {
            let published =
                self.producer.try_publish_batch(ends.len(), |slots| chunk().fill(slots, begin, ends));
            published.map_err(|error| {
                let TryBatchError::Closed(closed) = error else { return TryPublishError::Full };
                closed.into()
            })
        };
        Ok(self.base + published?.start)
    }

    fn reserve(&mut self, bytes: usize, waits: bool) -> Result<Reservation, TryPublishError> {
        let mut reservation = self.memory.empty(Use::Rings);
        let timeout = if waits { MEMORY_POLL_INTERVAL } else { Duration::ZERO };
        while !reservation.resize_within(bytes, timeout) {
            if !self.producer.monitor().is_open() {
                // A stopped ring never frees its events, so don't wait for memory. The caller's claim will
                // fail with the reason why the ring stopped.
                reservation.resize(bytes);
            } else if !waits {
                return Err(TryPublishError::Full);
            }
        }
        Ok(reservation)
    }
}

/// Copies encoded events into slots. The first event starts at the offset `begin`, which is then advanced
/// past the last event.
fn fill<'s>(slots: impl Iterator<Item = &'s mut Slot>, stored: &[u8], ends: &[usize], begin: &mut usize) {
    for (slot, end) in slots.zip(ends) {
        slot.set(&stored[*begin..*end]);
        *begin = *end;
    }
}

/// The receipt of a published event. It is also a future: `receipt.await` waits until the event is committed.
/// In an in-memory engine, it completes immediately.
#[derive(Clone, Debug)]
#[must_use = "an event is committed when `wait` returns"]
pub struct Receipt {
    /// `None` for an in-memory message, which is final as soon as it is published.
    core: Option<Arc<StreamCore>>,
    epoch: usize,
    sequence: Sequence,
    is_new: bool,
}

impl Receipt {
    /// Returns the receipt of a call that published `events` events, starting at the sequence `first`. If all
    /// events were duplicates, this returns the receipt of the `known` event, or else of the last committed
    /// event.
    #[inline]
    fn new(
        core: &Arc<StreamCore>,
        epoch: usize,
        first: Option<Sequence>,
        events: usize,
        known: Option<Sequence>,
    ) -> Self {
        let last = first.map(|first| first + events as Sequence - 1);
        let sequence = last.or(known).unwrap_or_else(|| core.signal.committed() - 1);
        Self { core: Some(Arc::clone(core)), epoch, sequence, is_new: last.is_some() }
    }

    pub(crate) fn in_memory(sequence: Sequence) -> Self {
        Self { core: None, epoch: 0, sequence, is_new: true }
    }

    /// Returns the event's sequence. It is final once the event is committed.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Whether this call published the event. It is false if an event with the same id already existed.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether the event was lost in a journal failure. If so, its sequence may have been reused for another
    /// event.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.core.as_ref().is_some_and(|core| core.signal.is_lost(self.epoch, self.sequence))
    }

    /// Whether the journal was reopened between the two events. If so, the earlier one may be lost even
    /// though the later one is committed.
    pub(crate) fn is_of_other_journal(&self, other: &Self) -> bool {
        self.epoch != other.epoch
    }

    /// Waits until the event is committed, and returns its sequence.
    ///
    /// # Errors
    /// Returns a [`CommitError`] if the event won't be committed.
    pub fn wait(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.wait(None, || self.result(core)).expect("without a deadline there is an answer")
    }

    /// Waits until the event is committed, for at most `limit`.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait). Also returns [`CommitError::Timeout`] if `limit` passes first.
    pub fn wait_within(&self, limit: Duration) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        let deadline = Instant::now() + limit;
        core.signal.wait(Some(deadline), || self.result(core)).unwrap_or(Err(CommitError::Timeout))
    }

    /// Waits until a named consumer has handled the event, and returns the outcome. Returns `None` if the
    /// limit has passed or the consumer doesn't exist.
    #[must_use]
    pub fn outcome(&self, consumer: &str, limit: Duration) -> Option<Outcome> {
        let deadline = Instant::now() + limit;
        self.wait_within(limit).ok()?;
        let core = self.core.as_ref()?;
        core.signal.wait(Some(deadline), || core.consumers.outcome(consumer, self.sequence))
    }

    /// Waits in an async task until the event is committed. `receipt.await` does the same, but consumes the
    /// receipt.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait).
    pub async fn committed(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.committed_async(self.sequence, || self.result(core)).await
    }

    /// Waits in an async task until a named consumer has handled the event, and returns the outcome. Apply
    /// your own timeout: if there is no such consumer, this never completes.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait). An in-memory engine records no outcomes, so it returns
    /// [`CommitError::Closed`].
    pub async fn outcome_async(&self, consumer: &str) -> Result<Outcome, CommitError> {
        let core = self.core.as_ref().ok_or(CommitError::Closed)?;
        self.committed().await?;
        let handled = || {
            let outcome = core.consumers.outcome(consumer, self.sequence).map(Ok);
            outcome.or_else(|| core.signal.has_ended().then_some(Err(CommitError::Closed)))
        };
        core.signal.wait_async(handled).await
    }

    fn result(&self, core: &StreamCore) -> Option<Result<Sequence, CommitError>> {
        // Check for a loss first. After a failure, another event may get the same sequence and be committed.
        if core.signal.is_lost(self.epoch, self.sequence) {
            return Some(Err(CommitError::Lost));
        }
        let ended = core.signal.has_ended();
        if core.signal.committed() > self.sequence {
            return Some(Ok(self.sequence));
        }
        ended.then_some(Err(CommitError::Closed))
    }
}

impl IntoFuture for Receipt {
    type Output = Result<Sequence, CommitError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.committed().await })
    }
}
