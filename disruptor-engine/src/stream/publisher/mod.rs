//! Publishers, which encode messages and deduplicate them by id.
//!
//! | module | purpose |
//! |---|---|
//! | `send` | takes a call's messages to the queue |
//! | `in_place` | the fast path, which encodes straight into the open batch |
//! | `encoder` | encodes a call's events |
//! | `call_ids` | finds the duplicates of a call, and records its new ids |
//! | `admission` | whether the stream accepts events, and up to which size |

mod admission;
mod call_ids;
mod encoder;
mod in_place;
mod send;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_runtime::Sequence;

use super::condition::{Check, Condition};
use super::inlet::{Inlet, WhenFull};
use super::queue::{FULL_BATCH_BYTES, Queue};
use super::waits::Room;
use super::{Receipt, StreamCore};
use crate::idempotency::IdempotencyKey;
use crate::lock::lock;
use crate::memory::Account;
use crate::{Message, PublishError};

const MAX_LINGER: Duration = Duration::from_secs(60);
const MAX_HOLD: Duration = Duration::from_secs(3600);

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

    /// Cleans up after publishing, and returns `result` unchanged. If the stream has a memory budget, this
    /// frees `stored`, the buffer for encoded events, when it has grown large.
    fn end_call<T>(&mut self, result: T) -> T {
        // This mostly matters after a failure, because a successful call moves a large buffer into the queue.
        if self.stored.capacity() > FULL_BATCH_BYTES && self.memory().is_limited() {
            self.stored = Vec::new();
        }
        result
    }

    /// Frees this publisher's buffers, for a stream that goes [idle](crate::Options::idle).
    pub fn detach(&mut self) {
        // Drop the reference to the queue too, so that the idle stream can free the queue.
        self.inlet.forget_queue();
        self.stored = Vec::new();
        self.ends = Vec::new();
        self.digests = Vec::new();
    }

    /// Keeps retention from removing the events that are published from now on, for `time` or an hour at
    /// most. This protects only the last [`Options::id_window`](crate::Options::id_window) events.
    ///
    /// Call this before you publish events that you would publish again after a crash. A restarted stream
    /// recognizes a duplicate only if it still has the original event, or has [saved its
    /// id](crate::Options::keep_ids).
    pub fn hold_retention(&self, time: Duration) {
        self.core.hold_retention(time.min(MAX_HOLD));
    }

    /// Lets this publisher's events wait for up to this long, or a minute at most, so that they share a sync
    /// with later events.
    ///
    /// They are synced at once if anyone waits for a receipt, follows the stream, or calls
    /// [`flush`](crate::Stream::flush). They are also synced once they fill half of the queue's memory. The
    /// queue has 200 bytes for each slot of the [`ring`](crate::Options::ring).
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
        self.publish_all([message.into()], WhenFull::Wait)
    }

    /// Publishes an event if the queue has a free slot, and otherwise returns [`PublishError::Full`].
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    pub fn try_publish<'a>(&mut self, message: impl Into<Message<'a>>) -> Result<Receipt, PublishError> {
        self.publish_all([message.into()], WhenFull::Fail)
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
        self.publish_all(messages, WhenFull::Wait)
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
        let check = None;
        let result = self.send_all(messages, WhenFull::Wait, previous, check);
        self.end_call(result)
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
        self.publish_all(messages, WhenFull::Fail)
    }

    /// Like [`try_publish_batch`](Self::try_publish_batch), but skips the events that an earlier attempt with
    /// the same key has stored. The key replaces each message's id and version. The stream remembers the key
    /// for [`Options::id_time`](crate::Options::id_time) after its last event, even after a restart and on a
    /// standby.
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
        self.end_call(result)
    }

    /// Publishes events only if the `previous` event wasn't lost. Never waits.
    ///
    /// With a `key`, this works like [`try_publish_once`](Self::try_publish_once). Without one, it works like
    /// [`try_publish_batch`](Self::try_publish_batch).
    ///
    /// # Errors
    /// Also returns [`PublishError::Unavailable`] if the previous event was lost.
    pub fn try_publish_after<'a>(
        &mut self,
        previous: Option<&Receipt>,
        key: Option<IdempotencyKey<'_>>,
        messages: impl Iterator<Item = Message<'a>> + Clone,
    ) -> Result<Receipt, PublishError> {
        let check = None;
        let result = match key {
            Some(key) => self.send_once(key, messages, previous, check),
            None => self.send_all(messages, WhenFull::Fail, previous, check),
        };
        self.end_call(result)
    }

    /// Returns the receipt of the last event that anyone has published.
    ///
    /// # Errors
    /// Fails like [`try_publish`](Self::try_publish).
    #[doc(hidden)]
    pub fn last_receipt(&mut self) -> Result<Receipt, PublishError> {
        let queue = self.inlet.try_get_open_queue(&self.core)?;
        let last = queue.next_sequence() - 1;
        let new_events = 0;
        Ok(Receipt::new(&self.core, queue.epoch, last, new_events))
    }

    /// Publishes by encoding the messages straight into the queue, which is the cheapest way. Returns the
    /// sequence of the first event.
    ///
    /// This works like [`try_publish_after`](Self::try_publish_after), with these differences:
    ///
    /// - It updates `receipt` instead of returning a new one.
    /// - There must be at least one message, and none may have an id or a time. Each event gets its time only
    ///   when it goes to the disk.
    /// - The iterator runs under the queue's lock, so it must be quick and not panic.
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
        core.check_accepts_events()?;
        let max_event_bytes = core.options.max_event;
        let events = messages.len();
        assert!(events > 0, "an empty batch has no first event");
        // `try_append` fails if the queue is full or closed, which `with_queue` deals with. Any error of
        // `append_in_place` passes through as `append_result`.
        let (epoch, append_result) = inlet.with_queue(core, WhenFull::Fail, previous, |queue: &Queue| {
            let appender = queue.try_append(events)?;
            Ok(core.append_in_place(queue, appender, messages.clone(), max_event_bytes))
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
            let idempotency_key = None;
            // `Full` means that the queue is full, or that the condition depends on uncommitted events.
            // Either way, wait briefly for a commit beyond `committed`, and try again.
            match self.try_publish_if(condition, idempotency_key, messages) {
                Err(PublishError::Full) => self.core.wait_to_check_again(committed),
                result => return result,
            }
        }
    }

    /// Like [`publish_if`](Self::publish_if), but returns [`PublishError::Full`] instead of waiting for the
    /// queue, or for uncommitted events on which the condition depends. This still blocks to read the index.
    ///
    /// An idempotency `key` works as in [`try_publish_once`](Self::try_publish_once). If an earlier attempt
    /// has stored only some of the events, those events don't break the condition: the last of them replaces
    /// the condition's expected last event.
    ///
    /// # Errors
    /// Fails like [`publish_if`](Self::publish_if) and [`try_publish_once`](Self::try_publish_once).
    pub fn try_publish_if(
        &mut self,
        condition: Condition<'_>,
        key: Option<IdempotencyKey<'_>>,
        messages: &[Message<'_>],
    ) -> Result<Receipt, PublishError> {
        // `check` borrows the core while `self` is borrowed mutably, so it needs a handle of its own.
        let core = Arc::clone(&self.core);
        let max_events = self.core.options.ring;
        if messages.len() > max_events {
            return Err(PublishError::TooManyEvents { events: messages.len(), most: max_events });
        }
        let check = Check::begin(&core, &mut self.inlet, condition)?;
        // `condition.key` is the default for `message.key`. Neither is related to the idempotency key.
        let messages =
            messages.iter().map(|message| Message { key: message.key.or(condition.key), ..*message });
        let previous = None;
        let result = match key {
            Some(idempotency_key) => self.send_once(idempotency_key, messages, previous, Some(check)),
            None => self.send_all(messages, WhenFull::Fail, previous, Some(check)),
        };
        self.end_call(result)
    }

    /// Checks whether [`try_publish_once`](Self::try_publish_once) would accept the key, without publishing
    /// anything.
    ///
    /// The check has one side effect, if an earlier attempt has stored all of `messages`. That attempt may
    /// have left open whether more events follow. If `key` settles this, the stream remembers the answer
    /// while the key is in memory.
    ///
    /// # Errors
    /// Returns [`PublishError::KeyReused`], [`PublishError::KeyExpired`] or [`PublishError::IdUnknown`].
    pub fn check_key<'a>(
        &self,
        key: IdempotencyKey<'_>,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<(), PublishError> {
        let digests: Vec<_> = messages.into_iter().map(|message| message.digest()).collect();
        let mut ids = lock(&self.core.ids);
        self.core.recall(&mut ids, key.key, &mut None)?;
        ids.compare(key, &digests).map(drop)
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
        self.publish_all([Message { due: Some(due), ..message.into() }], WhenFull::Wait)
    }

    /// Publishes messages without a condition, an idempotency key or a previous event to depend on.
    fn publish_all<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
        when_full: WhenFull,
    ) -> Result<Receipt, PublishError> {
        let (previous, check) = (None, None);
        let result = self.send_all(messages, when_full, previous, check);
        self.end_call(result)
    }
}
