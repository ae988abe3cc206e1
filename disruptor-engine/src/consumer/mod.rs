//! Consumers: they read a stream from any sequence, and then follow it live.

mod ahead;
mod keyed;
mod load;
mod memory;
mod named;
mod stopper;
mod supervised;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use disruptor_journal::Follow;
use disruptor_runtime::Sequence;

use keyed::KeyFilter;
pub(crate) use named::LastEvent;
pub use stopper::Stopper;
pub(crate) use supervised::Found;

use crate::envelope::Event;
use crate::registry::{Counts, Named};
use crate::stream::StreamCore;
use crate::stream::batch::Batch;
use crate::{ConsumeError, Error, Stream};

/// The panic message of methods that need an event.
const NEEDS_EVENT: &str = "this consumer has no event yet: call `next` first";

/// The event with which a consumer starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The oldest retained event.
    First,
    /// The next event that is committed.
    Live,
    /// The event with this sequence.
    At(Sequence),
}

/// Reads the events of a stream in order. It reads recent events from memory, and older ones from the
/// journal's files.
///
/// For a [named](crate::Stream::named) consumer, an event counts as handled once the consumer requests the
/// next event or calls [`done`](Self::done).
///
/// ```
/// use disruptor_engine::{Start, Stream};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let directory = scratch.path().join("orders");
/// let stream = Stream::open(&directory)?;
/// stream.publisher().publish("sell 5")?.wait()?;
///
/// let mut billing = stream.named("billing", Start::First)?;
/// let order = billing.next()?.expect("it is committed");
/// assert_eq!(order.payload(), b"sell 5");
/// billing.done()?;                                            // this order never comes again
/// drop(billing);
///
/// let billing = stream.named("billing", Start::First)?;       // usually after a restart
/// assert_eq!(billing.next_sequence(), 1);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    pub(crate) core: Arc<StreamCore>,
    /// The sequence of the next event.
    pub(crate) next: Sequence,
    /// Where the consumer starts. Cleared by its first read.
    start: Option<Start>,
    pub(crate) batch: Arc<Batch>,
    /// Reads the journal's files. Set while the next event is no longer in memory.
    file_reader: Option<Follow>,
    /// Whether the consumer has caught up, and has asked the stream to keep new batches in memory.
    is_live: bool,
    /// Whether the consumer may take events straight from `batch`, without checking or updating any position.
    /// This requires that the consumer has no position of its own and no upstream consumer, and that all
    /// events of a batch are committed. The last isn't so if the stream has a confirmer.
    may_use_fast_path: bool,
    pub(crate) named: Option<Arc<Named>>,
    /// The named consumer that must handle each event first. Set by [`Stream::consumer_after`].
    followed: Option<Arc<Named>>,
    /// Set if the consumer receives only the events with a certain key.
    key_filter: Option<Box<KeyFilter>>,
    /// When the position was last stored.
    position_stored_at: Instant,
    /// Whether confirmation is manual. If so, only [`done`](Self::done) moves the position, and only
    /// [`store`](Self::store) persists the position.
    confirms_by_hand: bool,
    /// Whether the consumer reads events as soon as they are on disk, in order to replicate them.
    pub(crate) reads_uncommitted: bool,
    /// Set by a [`Stopper`].
    stop_requested: Arc<AtomicBool>,
}

impl Stream {
    /// Creates a consumer without a name. The stream doesn't store its position.
    #[must_use]
    pub fn consumer(&self, start: Start) -> Consumer {
        Consumer::new(Arc::clone(self.core()), start)
    }

    /// Creates a consumer that receives each event after the named consumer `stage` has handled it. It skips
    /// the events that `stage` rejected, dead-lettered or never received. The new consumer applies no
    /// backpressure.
    ///
    /// # Errors
    /// Returns [`Error::Unknown`] if the stream has no consumer with this name.
    pub fn consumer_after(&self, stage: &str, start: Start) -> Result<Consumer, Error> {
        Consumer::after(Arc::clone(self.core()), stage, start)
    }

    /// Creates a named consumer. It starts at `start` the first time, and later resumes where it stopped,
    /// even in another process. It receives each event at least once.
    ///
    /// # Errors
    /// Returns [`Error::Taken`] if another consumer with this name is reading, [`Error::Name`] if the name
    /// isn't valid, and [`Error::Io`] if its files can't be used.
    pub fn named(&self, name: &str, start: Start) -> Result<Consumer, Error> {
        Consumer::named(Arc::clone(self.core()), name, start)
    }
}

impl Consumer {
    pub(crate) fn new(core: Arc<StreamCore>, start: Start) -> Self {
        // A publisher may have let the sync of its events be delayed. Start that sync now, because this
        // consumer may want those events.
        core.hurry();
        Self {
            may_use_fast_path: !core.has_confirmer(),
            core,
            // A placeholder, until the first read works it out from `start`.
            next: 0,
            start: Some(start),
            batch: Arc::default(),
            file_reader: None,
            is_live: false,
            named: None,
            followed: None,
            key_filter: None,
            position_stored_at: Instant::now(),
            confirms_by_hand: false,
            reads_uncommitted: false,
            stop_requested: Arc::default(),
        }
    }

    /// Creates the consumer that reads under `name`, and stores its position. Fails if another consumer is
    /// reading under that name.
    pub(crate) fn named(core: Arc<StreamCore>, name: &str, start: Start) -> Result<Self, Error> {
        let named = core.consumers.join(name)?;
        // A stored position overrides `start`.
        let start = named.position().map_or(start, Start::At);
        let mut consumer = Self::new(core, start);
        consumer.named = Some(named);
        // The fast path doesn't update the position.
        consumer.may_use_fast_path = false;
        consumer.resolve_start()?;
        let named = consumer.named.as_ref().expect("it has a name");
        if named.position().is_none() {
            // `Counts` tallies the events by outcome, and must add up to the position. This consumer never
            // sees the events before its start, so count them as expired. A negative start counts as 0.
            let expired = u64::try_from(consumer.next).unwrap_or(0);
            named.advance(consumer.next, Counts { expired, ..Counts::default() });
        }
        // From now on, retention keeps the events that this consumer still has to read.
        named.store()?;
        consumer.core.update_retention();
        Ok(consumer)
    }

    pub(crate) fn after(core: Arc<StreamCore>, stage: &str, start: Start) -> Result<Self, Error> {
        let followed = core.consumers.get(stage).ok_or_else(|| Error::Unknown { name: stage.to_owned() })?;
        let mut consumer = Self::new(core, start);
        consumer.followed = Some(followed);
        consumer.may_use_fast_path = false;
        Ok(consumer)
    }

    /// Switches to manual confirmation, for handling events in batches.
    ///
    /// By default, asking for the next event marks the earlier ones as handled, and periodically stores the
    /// position. After this call, only [`done`](Self::done) marks events, and only [`store`](Self::store)
    /// stores the position. Events that this consumer has dead-lettered still aren't redelivered.
    pub fn confirm_by_hand(&mut self) {
        self.confirms_by_hand = true;
    }

    /// Returns a handle with which another thread can interrupt this consumer's wait.
    #[must_use]
    pub fn stopper(&self) -> Stopper {
        Stopper { core: Arc::clone(&self.core), stops: Arc::clone(&self.stop_requested) }
    }

    /// Returns the sequence of the next event.
    #[must_use]
    pub fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Waits for the next event. Returns `None` when the stream is closed and this consumer has read all of
    /// it.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`]. The next call tries again.
    #[expect(clippy::should_implement_trait, reason = "the event borrows from the consumer")]
    #[inline]
    pub fn next(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        self.take(|consumer| consumer.wait(None))
    }

    /// Waits up to `limit` for the next event. Returns `None` on a timeout, or if there will be no more
    /// events.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    pub fn next_within(&mut self, limit: Duration) -> Result<Option<Event<'_>>, ConsumeError> {
        let deadline = Instant::now().checked_add(limit);
        self.take(|consumer| consumer.wait(deadline))
    }

    /// Returns the next event if one is available, without waiting.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    pub fn try_next(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        self.take(|consumer| consumer.may_read_next())
    }

    /// Takes the next event if it is in memory already, and `parse` accepts it. `None` means only that this
    /// fast path doesn't apply, and consumes no event. Unlike [`try_next`](Self::try_next), this is small
    /// enough to keep the event in registers.
    #[doc(hidden)]
    #[inline(always)]
    pub fn next_if<'a, T>(&'a mut self, parse: impl FnOnce(Event<'a>) -> Option<T>) -> Option<T> {
        let stored = self.batch.get(self.next)?;
        if !self.may_use_fast_path || Event::is_timer(stored) {
            return None;
        }
        let parsed = parse(Event::decode(self.next, stored)?)?;
        self.next += 1;
        Some(parsed)
    }

    /// Waits for the next event in an async task. It blocks only to read older events from files.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    pub async fn next_async(&mut self) -> Result<Option<Event<'_>>, ConsumeError> {
        loop {
            if !self.wait_async().await? {
                return Ok(None);
            }
            if self.fetch_or_skip()? {
                return self.current().map(Some);
            }
        }
    }

    /// Waits in an async task until [`try_next`](Self::try_next) has an event to read. `try_next` can still
    /// return `None`, if this consumer skips that event. Returns false if no more events will arrive.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    pub async fn wait_async(&mut self) -> Result<bool, ConsumeError> {
        self.resolve_start()?;
        self.confirm_unless_by_hand()?;
        if self.may_read_next() {
            return Ok(true);
        }
        self.go_live();
        Ok(self.core.signal.wait_async(|| self.wait_result(self.next)).await)
    }

    /// Moves to the next event for this consumer, and returns it. If no event is readable, this calls `wait`.
    /// That closure may block, and its result says whether an event has become readable.
    #[inline]
    fn take(&mut self, wait: impl Fn(&mut Self) -> bool) -> Result<Option<Event<'_>>, ConsumeError> {
        if self.may_use_fast_path && self.batch.get(self.next).is_some_and(|stored| !Event::is_timer(stored))
        {
            self.next += 1;
        } else if !self.take_slowly(wait)? {
            return Ok(None);
        }
        self.current().map(Some)
    }

    /// The slow path of `take`, for when the next batch must be found or a position updated. Returns true
    /// once the next event for this consumer is the current one, and false if `wait` finds no event.
    fn take_slowly(&mut self, wait: impl Fn(&mut Self) -> bool) -> Result<bool, ConsumeError> {
        loop {
            self.resolve_start()?;
            self.confirm_unless_by_hand()?;
            if !self.may_read_next() && !wait(self) {
                return Ok(false);
            }
            if self.fetch_or_skip()? {
                return Ok(true);
            }
        }
    }

    /// Moves the consumer to another event.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position of a named consumer can't be stored.
    pub fn seek(&mut self, start: Start) -> Result<(), Error> {
        // The reader and the buffers belong to the old position.
        self.file_reader = None;
        self.release_memory();
        self.set_next_from(start)?;
        if let Some(named) = &self.named {
            named.move_to(self.next);
            // Downstream consumers may be waiting for the events that this one has just skipped.
            self.core.signal.wake();
            if !self.confirms_by_hand {
                named.store()?;
            }
        }
        Ok(())
    }

    fn resolve_start(&mut self) -> Result<(), Error> {
        let Some(start) = self.start else { return Ok(()) };
        self.set_next_from(start)
    }

    /// Moves to the event that `start` names. A failure changes nothing, so that the next read still knows
    /// where to start.
    fn set_next_from(&mut self, start: Start) -> Result<(), Error> {
        self.next = match start {
            Start::First => self.core.first_sequence()?,
            Start::Live => self.core.signal.committed(),
            Start::At(sequence) => sequence,
        };
        self.start = None;
        Ok(())
    }

    /// Returns the sequence below which this consumer may read. It never passes an upstream consumer.
    pub(crate) fn limit(&self) -> Sequence {
        let mut limit = self.readable_end();
        if let Some(named) = &self.named {
            for upstream in &named.direct_upstream {
                limit = limit.min(upstream.position().unwrap_or(0));
            }
        }
        if let Some(followed) = &self.followed {
            limit = limit.min(followed.position().unwrap_or(0));
        }
        limit
    }

    /// Whether the next event is readable, and all upstream consumers have handled it.
    #[inline]
    fn may_read_next(&self) -> bool {
        self.limit() > self.next
    }

    fn is_confirmer(&self) -> bool {
        self.named.as_ref().is_some_and(|named| self.core.is_confirmer(named))
    }

    /// Returns the sequence below which events are readable, ignoring upstream consumers.
    fn readable_end(&self) -> Sequence {
        // Commits wait for the confirmer, so it would deadlock if it waited for them. It reads events as soon
        // as they are synced.
        if self.reads_uncommitted || self.is_confirmer() {
            self.core.synced()
        } else {
            self.core.signal.committed()
        }
    }

    /// Returns `Some(true)` if the event `next` can be read, and `Some(false)` if waiting for it must end,
    /// because the stream has ended or the consumer is stopped. `None` means to keep waiting.
    pub(crate) fn wait_result(&self, next: Sequence) -> Option<bool> {
        // Check for the end before reading the limit. In the other order, the stream could commit its last
        // events and end between the two checks, and this consumer would miss those events.
        let ended = if self.is_confirmer() {
            // The confirmer replicates events before they are committed. It gets no more once writing stops.
            self.core.has_stopped_writing()
        } else {
            // Other consumers can get more events until committing stops too.
            self.core.signal.has_ended()
        };
        if self.limit() > next {
            return Some(true);
        }
        // Relaxed: the flag guards no other data.
        (ended || self.stop_requested.load(Ordering::Relaxed)).then_some(false)
    }

    /// Waits until the next event can be read. Returns false at the deadline, or if the consumer is stopped
    /// or no more events will arrive.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> bool {
        self.go_live();
        self.core.signal.wait(deadline, || self.wait_result(self.next)).unwrap_or(false)
    }

    /// Moves on in the stream, and returns true if the consumer now has an event to deliver. Returns false if
    /// it has only skipped events, such as timers.
    fn fetch_or_skip(&mut self) -> Result<bool, ConsumeError> {
        let old_next = self.next;
        let has_event_to_check = self.key_filter.is_none() || self.skip_to_key_candidate()?;
        if has_event_to_check && self.receive_or_skip_next()? {
            return Ok(true);
        }
        // With `confirms_by_hand`, confirming is the user's job, but the user never sees skipped events.
        // `done` confirms all earlier events too, so call it only if the user has confirmed those already.
        if self.confirms_by_hand
            && self.named.as_ref().is_some_and(|named| named.position() == Some(old_next))
        {
            self.done()?;
        }
        Ok(false)
    }

    /// Loads the next event into `batch`, and moves past it. Returns whether the consumer receives it.
    #[inline]
    fn receive_or_skip_next(&mut self) -> Result<bool, ConsumeError> {
        self.load_next_event()?;
        let sequence = self.next;
        let stored = self.batch.get(sequence).ok_or(ConsumeError::Closed { sequence })?;
        let is_received = !self.skips(sequence, stored);
        self.next += 1;
        Ok(is_received)
    }

    /// Whether this consumer skips the event. It skips:
    ///
    /// - timers, and events that don't match the key filter;
    /// - events that were rejected or dead-lettered upstream;
    /// - with `confirms_by_hand`, events that it has rejected or dead-lettered itself. Only `done` moves the
    ///   position then, so these events can come up again after a restart.
    #[inline]
    fn skips(&self, sequence: Sequence, stored: &[u8]) -> bool {
        Event::is_timer(stored)
            || self.key_filter.as_ref().is_some_and(|filter| !filter.matches(stored))
            || self.named.as_ref().is_some_and(|named| named.withheld_by(sequence).is_some())
            || (self.confirms_by_hand
                && self.named.as_ref().is_some_and(|named| named.has_exception(sequence)))
            || self.followed.as_ref().is_some_and(|followed| followed.withholds_from_followers(sequence))
    }

    /// Returns the event that [`next`](Self::next) has returned last.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    ///
    /// # Panics
    /// Panics if the consumer has not received an event yet.
    #[inline]
    pub fn current(&self) -> Result<Event<'_>, ConsumeError> {
        let sequence = self.next - 1;
        let stored = self.batch.get(sequence).expect(NEEDS_EVENT);
        Event::decode(sequence, stored).ok_or(ConsumeError::Envelope { sequence })
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        if self.is_live {
            // Relaxed: the count only tells the stream whether to keep new batches in memory, and to sync
            // them at once.
            self.core.live_consumers.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(named) = &self.named {
            if !self.confirms_by_hand {
                // Store the position without moving it. The last event received may not have been handled, so
                // it is redelivered. If the position can't be stored, earlier events are redelivered too.
                let _ = named.store();
            }
            // The journal's writer may be waiting for this consumer to come within `max_lag` events (see
            // `Consumer::hold`). Lift that limit. The `wake` below then lets the writer go on.
            named.max_lag.store(Sequence::MAX, Ordering::Relaxed);
            // Release: pairs with the Acquire in `Consumers::join`.
            named.is_reading.store(false, Ordering::Release);
            self.core.signal.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IdlePolicy, Options};

    #[test]
    fn a_consumer_keeps_its_start_if_the_first_read_fails() {
        let scratch = tempfile::tempdir().expect("a directory");
        let options = || Options::new().first_sequence(7);
        drop(options().open(scratch.path()).expect("created"));
        // An idle stream opens its journal's directory for each read, so moving that away makes reads fail.
        let policy = IdlePolicy::new(Duration::from_secs(3600)).expect("started");
        let stream = options().idle(policy).open(scratch.path()).expect("opened");
        let mut consumer = stream.consumer(Start::First);
        let journal = scratch.path().join("journal");
        let elsewhere = scratch.path().join("elsewhere");
        std::fs::rename(&journal, &elsewhere).expect("moved");
        assert!(consumer.try_next().is_err());
        std::fs::rename(&elsewhere, &journal).expect("moved back");
        assert!(consumer.try_next().expect("readable").is_none());
        assert_eq!(consumer.next_sequence(), 7);
    }

    #[test]
    fn a_wait_may_have_the_longest_duration() {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path()).expect("opened");
        let mut consumer = stream.consumer(Start::First);
        let stopper = consumer.stopper();
        stopper.stop();
        assert!(stopper.sleep(Duration::MAX));
        assert!(consumer.next_within(Duration::MAX).expect("readable").is_none());
    }
}
