//! Publishers, which encode messages and deduplicate them by id.

use std::fmt;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use disruptor_runtime::Sequence;

use super::batch::{Batch, Encoded};
use super::condition::{Check, Condition};
use super::ids::{Ids, StoredPrefix};
use super::inlet::{Inlet, Sent};
use super::journal::journal_options;
use super::queue::{Appender, FULL_BATCH_BYTES, Queue};
use super::waits::Room;
use super::{Receipt, StreamCore};
use crate::envelope::nanos;
use crate::idempotency::IdempotencyKey;
use crate::lock::lock;
use crate::memory::{Account, Reservation};
use crate::{Message, PublishError};

const MAX_LINGER: Duration = Duration::from_secs(60);
const MAX_HOLD: Duration = Duration::from_secs(3600);

/// How much an event can grow when its timer fires. It loses its due time, and gets the id `timer/SEQUENCE`
/// with its length.
const MAX_FIRING_GROWTH_BYTES: usize =
    size_of::<u16>() + "timer/9223372036854775807".len() - size_of::<u64>();

/// Publishes events to a stream, in the order of its calls. Each thread needs its own; clone
/// one to get another.
pub struct Publisher {
    core: Arc<StreamCore>,
    inlet: Inlet,
    /// The encoded events of the current call, and the end offset of each event.
    stored: Vec<u8>,
    ends: Vec<usize>,
    /// The digest of each event of the current call, if the call has an idempotency key.
    digests: Vec<u64>,
    /// Whether this publisher fires timers. Their events were accepted earlier, so only the size of a segment
    /// limits them.
    fires_timers: bool,
}

/// An id that the stream doesn't know yet.
struct NewId<'a> {
    id: &'a str,
    /// The index of its event among those that the call publishes.
    index: usize,
    digest: u64,
}

/// The ids of the messages of one call.
struct CallIds<'a> {
    core: &'a StreamCore,
    new: Vec<NewId<'a>>,
    /// The stream's ids, which are locked from the first message that has an id. That prevents another
    /// publisher from adding the same id before this event is published.
    locked: Option<MutexGuard<'a, Ids>>,
    /// The highest sequence among the events that the stream has already. It may have them in another order,
    /// and the receipt must cover all of them.
    last_duplicate: Option<Sequence>,
}

impl<'a> CallIds<'a> {
    /// Records the id of a message as new, or returns false if the message is a duplicate. `index` is the
    /// place that its event gets among those that the call publishes.
    #[inline]
    fn insert(&mut self, id: &'a str, index: usize, message: &Message<'_>) -> bool {
        let core = self.core;
        let stream_ids = self.locked.get_or_insert_with(|| lock(&core.ids));
        if let Some(sequence) = stream_ids.find(id) {
            self.last_duplicate = Some(self.last_duplicate.map_or(sequence, |last| last.max(sequence)));
            return false;
        }
        let is_repeated_in_call = self.new.iter().any(|new| new.id == id);
        if is_repeated_in_call {
            return false;
        }
        self.new.push(NewId { id, index, digest: message.digest() });
        true
    }

    /// Reserves memory for the new ids, if there are any.
    #[inline]
    fn make_room(&mut self) -> Result<(), PublishError> {
        let core = self.core;
        if let Some(ids) = &mut self.locked
            && !self.new.is_empty()
        {
            ids.make_room(|| core.end_of_id_window())?;
        }
        Ok(())
    }

    /// Adds the new ids to the stream's. `first` is the first event that the call has published, if any.
    #[inline]
    fn add_and_unlock(self, first: Option<Sequence>) {
        if let Some(mut ids) = self.locked
            && let Some(first) = first
        {
            for NewId { id, index, digest } in self.new {
                ids.add(id, first + index as Sequence, digest);
            }
        }
    }

    /// Adds the new ids of one part of the call to the stream's. The part has the events with these
    /// `indexes`, and begins at the sequence `first`.
    fn add_part(&mut self, indexes: Range<usize>, first: Sequence) {
        let Some(ids) = &mut self.locked else { return };
        let in_earlier_parts = self.new.partition_point(|new| new.index < indexes.start);
        for new in self.new[in_earlier_parts..].iter().take_while(|new| new.index < indexes.end) {
            let index_in_part = new.index - indexes.start;
            ids.add(new.id, first + index_in_part as Sequence, new.digest);
        }
    }
}

/// Encodes the events of one call into a publisher's buffers.
struct Encoder<'a> {
    stored: &'a mut Vec<u8>,
    ends: &'a mut Vec<usize>,
    /// The time of the events that have none of their own.
    now: u64,
    /// The maximum size of an event.
    max_bytes: usize,
}

impl<'a> Encoder<'a> {
    /// Empties the buffers for a new call. Fails if replication doesn't let the stream accept events.
    #[inline]
    fn begin(
        core: &StreamCore,
        stored: &'a mut Vec<u8>,
        ends: &'a mut Vec<usize>,
    ) -> Result<Self, PublishError> {
        stored.clear();
        ends.clear();
        let now = nanos(SystemTime::now());
        let max_bytes = core.admit()?;
        Ok(Self { stored, ends, now, max_bytes })
    }

    /// Encodes the messages that aren't duplicates, and records their ids in `ids`.
    #[inline]
    fn encode_new<'i, 'm: 'i>(
        self,
        messages: impl IntoIterator<Item = Message<'m>>,
        ids: &mut CallIds<'i>,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        for mut message in messages {
            if let Some(id) = message.id {
                let is_new = ids.insert(id, ends.len(), &message);
                if !is_new {
                    continue;
                }
                // An event with an idempotency key stores a `Mark` in its version field. This message has an
                // id too, so remove a version that would be mistaken for a mark.
                message = message.without_mark();
            }
            let is_timer = message.due.is_some();
            let limit = if is_timer { max_bytes.min(ids.core.max_timer_bytes()) } else { max_bytes };
            ends.push(append(&message, now, limit, stored)?);
        }
        Ok(())
    }

    /// Encodes the messages, each with the id and the version that the idempotency key gives it. `events` is
    /// the number of messages.
    #[inline]
    fn encode_with_key<'m>(
        self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'m>>,
        events: usize,
    ) -> Result<(), PublishError> {
        let Self { stored, ends, now, max_bytes } = self;
        let mut buffer = String::new();
        for (index, message) in messages.enumerate() {
            let event_key = key.of_event(index, events);
            let id = Some(event_key.id(&mut buffer));
            let version = Some(event_key.mark().to_version());
            ends.push(append(&Message { id, version, ..message }, now, max_bytes, stored)?);
        }
        Ok(())
    }
}

impl Clone for Publisher {
    fn clone(&self) -> Self {
        Self::new(Arc::clone(&self.core)).linger(self.inlet.linger)
    }
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publisher").field("stream", &self.core.directory).finish_non_exhaustive()
    }
}

impl Publisher {
    pub(crate) fn new(core: Arc<StreamCore>) -> Self {
        Self {
            core,
            inlet: Inlet::default(),
            stored: Vec::new(),
            ends: Vec::new(),
            digests: Vec::new(),
            fires_timers: false,
        }
    }

    pub(super) fn for_timers(core: Arc<StreamCore>) -> Self {
        Self { fires_timers: true, ..Self::new(core) }
    }

    /// Returns the stream's [memory account](crate::Options::memory).
    #[must_use]
    pub fn memory(&self) -> &Account {
        &self.core.options.memory
    }

    /// Ends a call: frees a large buffer if the stream has a memory budget, and passes `result` through.
    fn shrink<T>(&mut self, result: T) -> T {
        // This mostly matters after a failure, because a successful call moves a large buffer into the queue.
        if self.stored.capacity() > FULL_BATCH_BYTES && self.memory().is_limited() {
            self.stored = Vec::new();
        }
        result
    }

    /// Frees this publisher's buffers, for a stream that goes [idle](crate::Options::idle).
    pub fn detach(&mut self) {
        self.inlet.leave();
        self.stored = Vec::new();
        self.ends = Vec::new();
        self.digests = Vec::new();
    }

    /// Keeps retention from removing the next events for this long, or an hour at most, while their ids are
    /// in the id window.
    ///
    /// A stream rebuilds its ids from its events when it opens, so it can't recognize the duplicate of a
    /// removed event. Call this before you publish events that you would publish again after a crash.
    pub fn hold_retention(&self, time: Duration) {
        self.core.hold_retention(time.min(MAX_HOLD));
    }

    /// Lets this publisher's events wait for up to this long, or a minute at most, so that they share a sync
    /// with later events.
    ///
    /// They are synced at once if anyone waits for a receipt, follows the stream, or calls
    /// [`flush`](crate::Stream::flush). They are also synced once they fill half of the queue's memory, which
    /// is 200 bytes for each slot of the [`ring`](crate::Options::ring).
    #[must_use]
    pub fn linger(mut self, linger: Duration) -> Self {
        self.inlet.linger = linger.min(MAX_LINGER);
        self
    }

    /// Publishes an event, and returns its receipt. The event is committed once [`Receipt::wait`] returns. If
    /// the queue is full, this waits until the disk has caught up.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    pub fn publish<'a>(&mut self, message: impl Into<Message<'a>>) -> Result<Receipt, PublishError> {
        let waits = true;
        self.publish_all([message.into()], waits)
    }

    /// Publishes an event if the queue has a free slot, and otherwise returns [`PublishError::Full`].
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    pub fn try_publish<'a>(&mut self, message: impl Into<Message<'a>>) -> Result<Receipt, PublishError> {
        let waits = false;
        self.publish_all([message.into()], waits)
    }

    /// Publishes an event from an async task, on any executor. While the queue is full, the task sleeps. If
    /// the future is dropped before it completes, nothing is published.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish).
    pub async fn publish_async<'a>(
        &mut self,
        message: impl Into<Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        let message = message.into();
        loop {
            match self.try_publish(message) {
                Err(PublishError::Full) => {}
                published => return published,
            }
            // Listening for room costs an allocation, so it begins only once the queue is full.
            let room = Room::new(&self.core);
            // Try once more before sleeping, because the queue may have drained before the listening began.
            match self.try_publish(message) {
                Err(PublishError::Full) => room.await,
                published => return published,
            }
        }
    }

    /// Publishes events with consecutive sequences, and returns the receipt of the last event. Once that
    /// event is committed, all of them are.
    ///
    /// Messages whose id is already known are skipped. A batch larger than the
    /// [queue](crate::Stream::ring_size) goes in parts, and other events may come between the parts.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing. The exception is a batch larger than the queue,
    /// which may be partly published if the journal fails midway. A retry skips the stored events that have
    /// an id.
    pub fn publish_batch<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        let waits = true;
        self.publish_all(messages, waits)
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
        let waits = true;
        let check = None;
        let result = self.send_all(messages, waits, previous, check);
        self.shrink(result)
    }

    /// Publishes events as [`publish_batch`](Self::publish_batch) does if the queue has enough free slots,
    /// and otherwise returns [`PublishError::Full`].
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing. A batch larger than the
    /// [queue](crate::Stream::ring_size) never fits.
    pub fn try_publish_batch<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Receipt, PublishError> {
        let waits = false;
        self.publish_all(messages, waits)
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
        let (previous, check) = (None, None);
        let result = self.send_once(key, messages, previous, check);
        self.shrink(result)
    }

    /// Like [`try_publish_batch`](Self::try_publish_batch), or with a `key` like
    /// [`try_publish_once`](Self::try_publish_once), but publishes nothing if the `previous` event was lost.
    ///
    /// # Errors
    /// Also returns [`PublishError::Unavailable`] if the previous event was lost.
    pub fn try_publish_after<'a>(
        &mut self,
        previous: Option<&Receipt>,
        key: Option<IdempotencyKey<'_>>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
    ) -> Result<Receipt, PublishError> {
        let waits = false;
        let check = None;
        let result = match key {
            Some(key) => self.send_once(key, messages, previous, check),
            None => self.send_all(messages, waits, previous, check),
        };
        self.shrink(result)
    }

    /// Returns the receipt of the last event that anyone has published.
    ///
    /// # Errors
    /// Fails like [`try_publish`](Self::try_publish).
    #[doc(hidden)]
    pub fn last_receipt(&mut self) -> Result<Receipt, PublishError> {
        let queue = self.inlet.open_queue(&self.core)?;
        let last = queue.next_sequence() - 1;
        let (first_new, new_events) = (None, 0);
        Ok(Receipt::new(&self.core, queue.epoch, first_new, new_events, Some(last)))
    }

    /// The cheapest way to publish: it encodes the messages straight into the open batch, and they get the
    /// time at which that batch goes to the disk. The iterator runs under the batch's lock, so it must be
    /// quick and not panic. There must be at least one message, and none may have an id or a time.
    ///
    /// It works like [`try_publish_after`](Self::try_publish_after), but updates `receipt` instead of
    /// returning a new one. Returns the sequence of the first event.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    #[doc(hidden)]
    #[inline]
    pub fn try_publish_in_place<'a>(
        &mut self,
        previous: Option<&Receipt>,
        messages: impl ExactSizeIterator<Item = Message<'a>> + Clone,
        receipt: &mut Option<Receipt>,
    ) -> Result<Sequence, PublishError> {
        let Self { core, inlet, .. } = self;
        let max_bytes = core.admit()?;
        let events = messages.len();
        assert!(events > 0, "an empty batch has no first event");
        let waits = false;
        // The closure returns a nested result. The outer one fails if the queue refuses the events. The inner
        // one becomes `append_result`.
        let Sent { epoch, first: append_result } =
            inlet.with_queue(core, waits, previous, |queue: &Queue| {
                let appender = queue.try_append(events)?;
                Ok(core.append_in_place(queue, appender, messages.clone(), max_bytes))
            })?;
        let first = append_result?;
        Receipt::replace(receipt, core, epoch, first, events);
        Ok(first)
    }

    /// Publishes events only if a condition holds. No event that would break the condition can get in between
    /// the check and these events.
    ///
    /// Messages without a key get the condition's key. If all messages are duplicates, the condition isn't
    /// checked. The journal stores all of the events or none, even if the process crashes or the disk fills
    /// up.
    ///
    /// ```
    /// use disruptor_engine::{Condition, Message, PublishError, Stream};
    ///
    /// # let scratch = tempfile::tempdir()?;
    /// let stream = Stream::open(scratch.path())?;
    /// let mut publisher = stream.publisher();
    /// let opened = publisher.publish_if(Condition::key("account-7", None),
    /// &[Message::new("open")])?.wait()?;
    ///
    /// let again = publisher.publish_if(Condition::key("account-7", None), &[Message::new("open")]);
    /// assert_eq!(again.unwrap_err(), PublishError::Conflict { actual: Some(opened) });
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing: [`PublishError::Conflict`] if the condition doesn't
    /// hold, and [`PublishError::HistoryRemoved`] if retention makes the check impossible.
    pub fn publish_if(
        &mut self,
        condition: Condition<'_>,
        messages: &[Message<'_>],
    ) -> Result<Receipt, PublishError> {
        loop {
            let committed = self.core.signal.committed();
            match self.try_publish_if(condition, None, messages) {
                Err(PublishError::Full) => self.core.wait_to_check_again(committed),
                result => return result,
            }
        }
    }

    /// Like [`publish_if`](Self::publish_if), but returns [`PublishError::Full`] instead of waiting for the
    /// queue, or for uncommitted events on which the condition depends. This still blocks to read the index.
    ///
    /// An idempotency `key` works as in [`try_publish_once`](Self::try_publish_once). If an earlier attempt
    /// has stored only some of the events, the condition expects the last of those events instead.
    ///
    /// # Errors
    /// Fails like [`publish_if`](Self::publish_if) and [`try_publish_once`](Self::try_publish_once).
    pub fn try_publish_if(
        &mut self,
        condition: Condition<'_>,
        key: Option<IdempotencyKey<'_>>,
        messages: &[Message<'_>],
    ) -> Result<Receipt, PublishError> {
        let core = Arc::clone(&self.core);
        let most = self.core.options.ring;
        if messages.len() > most {
            return Err(PublishError::TooManyEvents { events: messages.len(), most });
        }
        let check = Check::begin(&core, &mut self.inlet, condition)?;
        let messages = messages.iter().map(|it| Message { key: it.key.or(condition.key), ..*it });
        let previous = None;
        let waits = false;
        let result = match key {
            Some(key) => self.send_once(key, messages, previous, Some(check)),
            None => self.send_all(messages, waits, previous, Some(check)),
        };
        self.shrink(result)
    }

    /// Publishes the messages that no earlier attempt with this idempotency key has stored. It never waits
    /// for room. With a `check`, it publishes only if that condition holds. Without one, it publishes nothing
    /// if the `previous` event was lost.
    fn send_once<'a>(
        &mut self,
        key: IdempotencyKey<'_>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
        previous: Option<&Receipt>,
        mut check: Option<Check<'_>>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, inlet, stored, ends, digests, .. } = self;
        digests.clear();
        digests.extend(messages.clone().map(|message| message.digest()));
        let encoder = Encoder::begin(core, stored, ends)?;
        // Held until the events are in the queue, so that only one of two racing requests gets the key.
        let mut ids = lock(&core.ids);
        let StoredPrefix { events: duplicates, last: last_duplicate } = ids.compare(key, digests)?;

        // Only the events after the duplicates are new.
        let new_key = key_after(key, duplicates);
        let new_digests = &digests[duplicates..];
        if !new_digests.is_empty() {
            ids.make_room(|| core.end_of_id_window())?;
        }
        encoder.encode_with_key(new_key, messages.skip(duplicates), new_digests.len())?;

        if duplicates > 0 && ends.is_empty() {
            // All events are duplicates, so the condition isn't checked.
            check = None;
        }
        let waits = false;
        let Sent { epoch, first } = match check {
            Some(check) => check.continuing(last_duplicate).send(stored, ends)?,
            None => inlet.send(core, stored, ends, waits, previous)?,
        };
        if let Some(first) = first {
            ids.add_to_key(new_key, first, new_digests);
        }
        Ok(Receipt::new(core, epoch, first, ends.len(), last_duplicate))
    }

    /// Checks whether [`try_publish_once`](Self::try_publish_once) would accept the key, without publishing
    /// anything.
    ///
    /// The check has one side effect. If all of these events are stored already, the stream notes from the
    /// key whether more events follow them. It remembers that until it is closed.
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
        let waits = true;
        self.publish_all([Message { due: Some(due), ..message.into() }], waits)
    }

    fn publish_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        waits: bool,
    ) -> Result<Receipt, PublishError> {
        let (previous, check) = (None, None);
        let result = self.send_all(messages, waits, previous, check);
        self.shrink(result)
    }

    /// Publishes the messages, apart from those whose id is known. If `waits` is true, this waits for room.
    /// With a `check`, it publishes only if that condition holds. Without one, it publishes nothing if the
    /// `previous` event was lost.
    fn send_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        waits: bool,
        previous: Option<&Receipt>,
        mut check: Option<Check<'_>>,
    ) -> Result<Receipt, PublishError> {
        let Self { core, inlet, stored, ends, fires_timers, .. } = self;
        let mut encoder = Encoder::begin(core, stored, ends)?;
        if *fires_timers {
            // A timer's event was accepted earlier, so only the size of a segment limits it.
            encoder.max_bytes = core.max_storable_bytes();
        }
        let mut ids = CallIds { core, new: Vec::new(), locked: None, last_duplicate: None };
        encoder.encode_new(messages, &mut ids)?;
        ids.make_room()?;

        let exceeds_queue = ends.len() > core.options.ring;
        if waits && exceeds_queue {
            assert!(check.is_none(), "a conditional append never waits");
            return send_in_parts(core, inlet, Encoded::new(stored, ends), previous, &mut ids);
        }

        let last_duplicate = ids.last_duplicate;
        if last_duplicate.is_some() && ends.is_empty() {
            // All events are duplicates, so the condition isn't checked.
            check = None;
        }
        let Sent { epoch, first } = match check {
            Some(check) => check.send(stored, ends)?,
            None => inlet.send(core, stored, ends, waits, previous)?,
        };
        ids.add_and_unlock(first);
        Ok(Receipt::new(core, epoch, first, ends.len(), last_duplicate))
    }
}

impl StreamCore {
    /// Encodes the messages into the open batch of the locked queue, and publishes them. Returns the sequence
    /// of the first event. After an error, the batch has none of the events.
    #[inline]
    fn append_in_place<'a>(
        &self,
        queue: &Queue,
        mut appender: Appender<'_>,
        messages: impl ExactSizeIterator<Item = Message<'a>>,
        max_bytes: usize,
    ) -> Result<Sequence, PublishError> {
        let events = messages.len();
        let first = appender.next_sequence();
        let batch = appender.batch();
        match self.fill_in_place(queue, batch, first, messages, max_bytes) {
            Ok(reservation) => appender.reservation = reservation,
            Err(error) => {
                batch.truncate(first);
                return Err(error);
            }
        }
        // The journal's thread sets the events' time.
        appender.leave_unstamped(events);
        let no_linger = Duration::ZERO;
        Ok(appender.finish(events, no_linger))
    }

    /// Encodes the messages into the batch, where they begin at the sequence `first`. Returns the reservation
    /// of their memory, if they need one. After an error, the batch must be truncated.
    #[inline]
    fn fill_in_place<'a>(
        &self,
        queue: &Queue,
        batch: &mut Batch,
        first: Sequence,
        messages: impl Iterator<Item = Message<'a>>,
        max_bytes: usize,
    ) -> Result<Option<Reservation>, PublishError> {
        let new = encode_without_time(batch, messages, max_bytes)?;
        let waits = false;
        let reservation = self.reserve(queue, new, waits).map_err(|_| PublishError::Full)?;
        // Conditional appends must see the keys of these uncommitted events.
        self.in_flight.add(new, queue.epoch, first, &self.signal);
        Ok(reservation)
    }

    /// Returns where the id window ends. An id expires once its event is `id_window` sequences before that.
    fn end_of_id_window(&self) -> Sequence {
        let last_removed = self.tail().first_sequence().unwrap_or(0) - 1;
        // The end is normally the next sequence. Move it further if that is needed to expire the ids of the
        // events that retention has removed. A restart couldn't restore those ids anyway.
        let end_that_expires_removed = last_removed + self.options.id_window;
        self.next_sequence().max(end_that_expires_removed)
    }

    /// Checks that replication lets the stream accept events, and returns the maximum size of an event.
    /// Returns `Unavailable` while `refuse_events` has set a reason.
    #[inline]
    fn admit(&self) -> Result<usize, PublishError> {
        // Relaxed: the flag only says whether to take the lock.
        if self.has_refusal.load(Ordering::Relaxed)
            && let Some(reason) = lock(&self.refusal).clone()
        {
            return Err(PublishError::Unavailable { reason });
        }
        // Relaxed: the limit guards no other data.
        Ok(self.max_event_bytes.load(Ordering::Relaxed))
    }

    /// Returns the size of the largest event that fits into a segment.
    fn max_storable_bytes(&self) -> usize {
        journal_options(&self.options).max_event_bytes()
    }

    /// Returns the size of the largest timer whose event still fits into a segment when it fires.
    fn max_timer_bytes(&self) -> usize {
        self.max_storable_bytes().saturating_sub(MAX_FIRING_GROWTH_BYTES)
    }

    pub(crate) fn refuse_events(&self, reason: Option<String>) {
        let mut refusal = lock(&self.refusal);
        // Relaxed: the flag only says whether to take the lock.
        self.has_refusal.store(reason.is_some(), Ordering::Relaxed);
        *refusal = reason;
    }
}

/// Publishes more events than the queue has slots, and waits for room for each part. The receipt names the
/// last event, and counts all of them.
fn send_in_parts(
    core: &Arc<StreamCore>,
    inlet: &mut Inlet,
    events: Encoded<'_>,
    previous: Option<&Receipt>,
    ids: &mut CallIds<'_>,
) -> Result<Receipt, PublishError> {
    // The stream must not go idle between the parts.
    let _held = core.hold_active();
    let waits = true;
    let is_atomic = false;
    let mut sent_events = 0_usize;
    let mut receipt: Option<Receipt> = None;
    for part in events.parts(core.options.ring) {
        // Passing the preceding part's receipt makes this part fail if an earlier part was lost.
        let previous = receipt.as_ref().or(previous);
        let Sent { epoch, first } =
            inlet.with_queue(core, waits, previous, |queue| core.append_copy(queue, part, is_atomic))?;
        let part_events = part.ends.len();
        // Add this part's ids now, because the part may be stored even if a later one fails. If the journal
        // loses the part, its recovery waits for the lock on `ids`, and then removes them again.
        ids.add_part(sent_events..sent_events + part_events, first);
        sent_events += part_events;
        let end = first + part_events as Sequence;
        receipt = Some(receipt_of_parts(core, epoch, end, sent_events));
    }
    Ok(receipt.expect("there are events"))
}

/// Returns a receipt that names the event before `end`, and counts `events` events.
fn receipt_of_parts(core: &Arc<StreamCore>, epoch: usize, end: Sequence, events: usize) -> Receipt {
    // `Receipt::new` computes the last event from the first, as if the events were consecutive. Other events
    // may lie between the parts, so pass the first sequence that leads to the right last one.
    let first_without_gaps = end - events as Sequence;
    Receipt::new(core, epoch, Some(first_without_gaps), events, None)
}

/// Returns the key for the rest of a call, without its first `skipped` events.
#[inline]
fn key_after(key: IdempotencyKey<'_>, skipped: usize) -> IdempotencyKey<'_> {
    // The key must still say whether more events follow the call. `of_event` keeps that only for a call's
    // last event, so pretend that the call ends with the first remaining event.
    let call_events = skipped + 1;
    key.of_event(skipped, call_events)
}

/// Encodes the messages at the end of a batch, with a placeholder for their time. Returns the new events.
#[inline]
fn encode_without_time<'a, 'b>(
    batch: &'b mut Batch,
    mut messages: impl Iterator<Item = Message<'a>>,
    max_bytes: usize,
) -> Result<Encoded<'b>, PublishError> {
    let begin = batch.size();
    let earlier_events = batch.ends().len();
    messages.try_for_each(|message| {
        debug_assert!(message.id.is_none() && message.time.is_none());
        let placeholder_time = 0;
        batch.push_with(|stored| append(&message, placeholder_time, max_bytes, stored))
    })?;
    Ok(Encoded { stored: batch.bytes(), begin, ends: &batch.ends()[earlier_events..] })
}

/// Appends an encoded event, and returns where it ends.
#[inline(always)]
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
