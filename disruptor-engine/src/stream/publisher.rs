//! Publishers, which encode messages and deduplicate them by id.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use disruptor_runtime::Sequence;

use super::batch::Encoded;
use super::condition::{Check, Condition};
use super::ids::{Ids, StoredPrefix};
use super::inlet::{Inlet, Sent};
use super::journal::journal_options;
use super::queue::{FULL_BATCH_BYTES, Queue};
use super::waits::Room;
use super::{Receipt, StreamCore};
use crate::envelope::nanos;
use crate::idempotency::IdempotencyKey;
use crate::lock::lock;
use crate::memory::Account;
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

impl CallIds<'_> {
    /// Returns whether the stream or an earlier message of the call has this id. Updates `last_duplicate`.
    #[inline]
    fn check_duplicate(&mut self, id: &str) -> bool {
        let core = self.core;
        let found = self.locked.get_or_insert_with(|| lock(&core.ids)).find(id);
        // `None` is less than any sequence.
        self.last_duplicate = found.max(self.last_duplicate);
        found.is_some() || self.new.iter().any(|new| new.id == id)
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

    /// Frees the buffer for encoded events if it is large and the stream has a memory budget. Returns
    /// `result` unchanged. A large buffer usually remains only after a failed call, because a successful call
    /// moves it into the queue.
    fn shrink<T>(&mut self, result: T) -> T {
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
        let mut room = None;
        loop {
            match self.try_publish(message) {
                // Listening for room costs an allocation, so it begins only once the queue is full. Try once
                // more before sleeping, because the queue may have drained before the listening began.
                Err(PublishError::Full) => match room.take() {
                    Some(room) => room.await,
                    None => room = Some(Room::new(&self.core)),
                },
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
        // The closure returns `Err` if the queue refuses the events, and `Ok(Err(_))` if they can't be
        // encoded or the budget has no room for them.
        let sent = inlet.with_queue(core, waits, previous, |queue: &Queue| {
            let mut appender = queue.try_append(events)?;
            let first = appender.next_sequence();
            let batch = appender.batch();
            let begin = batch.size();
            let earlier_events = batch.ends().len();
            let encoded = messages.clone().try_for_each(|message| {
                debug_assert!(message.id.is_none() && message.time.is_none());
                let placeholder_time = 0;
                batch.push_with(|stored| append(&message, placeholder_time, max_bytes, stored))
            });
            let new = Encoded { stored: batch.bytes(), begin, ends: &batch.ends()[earlier_events..] };
            let reserved =
                encoded.and_then(|()| core.reserve(queue, new, waits).map_err(|_| PublishError::Full));
            let reservation = match reserved {
                Ok(reservation) => reservation,
                Err(error) => {
                    batch.truncate(first);
                    return Ok(Err(error));
                }
            };
            core.in_flight.add(new, queue.epoch, first, &core.signal);
            appender.reservation = reservation;
            appender.leave_unstamped(events);
            Ok(Ok(appender.finish(events, Duration::ZERO)))
        })?;
        // `sent.first` is the closure's inner result.
        let first = sent.first?;
        Receipt::replace(receipt, core, sent.epoch, first, events);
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
        stored.clear();
        ends.clear();
        digests.clear();
        digests.extend(messages.clone().map(|message| message.digest()));
        let now = nanos(SystemTime::now());
        let max_bytes = core.admit()?;
        // Held until the events are in the queue, so that only one of two racing requests gets the key.
        let mut ids = lock(&core.ids);
        let StoredPrefix { events: known, last: last_known } = ids.compare(key, digests)?;
        if known < digests.len() {
            ids.make_room(|| core.end_of_id_window())?;
        }
        let mut buffer = String::new();
        for (index, message) in messages.enumerate().skip(known) {
            let event = key.of_event(index, digests.len());
            let id = Some(event.id(&mut buffer));
            let version = Some(event.mark().to_version());
            ends.push(append(&Message { id, version, ..message }, now, max_bytes, stored)?);
        }
        if known > 0 && ends.is_empty() {
            // All events are duplicates, so the condition isn't checked.
            check = None;
        }
        let Sent { epoch, first } = match check {
            Some(check) => check.continuing(last_known).send(stored, ends)?,
            None => {
                let waits = false;
                inlet.send(core, stored, ends, waits, previous)?
            }
        };
        if let Some(first) = first {
            // The key of the new events starts after the `known` ones. It must still say whether the request
            // has more events, and an event count of 0 makes `of_event` leave that field unchanged.
            let key_of_rest = key.of_event(known, 0);
            ids.add_to_key(key_of_rest, first, &digests[known..]);
        }
        Ok(Receipt::new(core, epoch, first, ends.len(), last_known))
    }

    /// Checks whether [`try_publish_once`](Self::try_publish_once) would accept the key, without publishing
    /// anything.
    ///
    /// The key may say whether its request has more events after these. If these events are all stored
    /// already, the stream keeps what the key says, until the stream is closed.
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
        stored.clear();
        ends.clear();
        let now = nanos(SystemTime::now());
        let admitted_bytes = core.admit()?;
        let max_bytes = if *fires_timers { core.max_storable_bytes() } else { admitted_bytes };
        let mut ids = CallIds { core, new: Vec::new(), locked: None, last_duplicate: None };
        for mut message in messages {
            if let Some(id) = message.id {
                if ids.check_duplicate(id) {
                    continue;
                }
                ids.new.push(NewId { id, index: ends.len(), digest: message.digest() });
                // Together with an id, a reserved version would be read as an idempotency key's `Mark`.
                message = message.without_mark();
            }
            let max_bytes =
                if message.due.is_some() { max_bytes.min(core.max_timer_bytes()) } else { max_bytes };
            ends.push(append(&message, now, max_bytes, stored)?);
        }
        ids.make_room()?;
        if waits && ends.len() > core.options.ring {
            assert!(check.is_none(), "a conditional append never waits");
            let events = Encoded::new(stored, ends);
            return send_in_parts(core, inlet, events, previous, ids.locked.as_deref_mut(), &ids.new);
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
    /// Returns the end of the id window: an id expires once its event is `id_window` sequences before that
    /// end. This is normally the next sequence. If retention has removed events within the window, the end
    /// moves forward so that the ids of those events expire too. A restart couldn't restore those ids anyway.
    fn end_of_id_window(&self) -> Sequence {
        let last_removed = self.tail().first_sequence().unwrap_or(0) - 1;
        self.next_sequence().max(last_removed + self.options.id_window)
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

/// Publishes more events than the queue has slots, and waits for room for each part.
///
/// Each part's ids are added as soon as it is sent, because it may be stored although a later part fails. If
/// the part is lost instead, recovery forgets its ids, but only after the caller has unlocked `ids`.
fn send_in_parts(
    core: &Arc<StreamCore>,
    inlet: &mut Inlet,
    events: Encoded<'_>,
    previous: Option<&Receipt>,
    mut ids: Option<&mut Ids>,
    new_ids: &[NewId<'_>],
) -> Result<Receipt, PublishError> {
    // The stream must not go idle between the parts.
    let _held = core.hold_active();
    let waits = true;
    let is_atomic = false;
    let mut new_ids = new_ids.iter().peekable();
    let mut sent_events = 0_usize;
    let mut receipt: Option<Receipt> = None;
    for part in events.parts(core.options.ring) {
        // Passing the preceding part's receipt makes this part fail if an earlier part was lost.
        let previous = receipt.as_ref().or(previous);
        let sent =
            inlet.with_queue(core, waits, previous, |queue| core.append_copy(queue, part, is_atomic))?;
        // Other events may lie between the parts, so each part has its own offset from index to sequence.
        let offset = sent.first - sent_events as Sequence;
        sent_events += part.ends.len();
        if let Some(ids) = &mut ids {
            while let Some(new) = new_ids.next_if(|new| new.index < sent_events) {
                ids.add(new.id, offset + new.index as Sequence, new.digest);
            }
        }
        // The receipt names the last event of this part, and counts the events of the earlier parts too.
        receipt = Some(Receipt::new(core, sent.epoch, Some(offset), sent_events, None));
    }
    Ok(receipt.expect("there are events"))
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
