//! Appends a publisher's encoded events to the stream's current queue.
//!
//! A queue closes for good when the stream goes idle or its journal fails, and the stream later opens a new
//! one.
//!
//! Events arrive as one buffer, `stored`, and `ends` has the offset at which each event ends.

use std::sync::Arc;
use std::time::Duration;

use disruptor_runtime::Sequence;

use super::batch::{Batch, Encoded, Offsets};
use super::idle::WokenFor;
use super::queue::{Appender, FULL_BATCH_BYTES, Queue, Refusal, SMALL_EVENT_BYTES};
use super::{Receipt, State, StreamCore};
use crate::PublishError;
use crate::memory::{Reservation, Use};

/// How often a publisher that waits for memory checks whether the queue has closed.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a publisher does if the queue or the memory budget has no room, or the stream is still waking.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum WhenFull {
    Wait,
    /// Return `Full` at once.
    Fail,
}

/// A publisher's access to the current queue.
#[derive(Default)]
pub(super) struct Inlet {
    queue: Option<Arc<Queue>>,
    /// See [`Publisher::linger`](crate::Publisher::linger).
    pub(super) linger: Duration,
}

/// Where the events of one publish call were appended.
pub(super) struct Sent {
    /// The epoch of the queue.
    pub(super) epoch: usize,
    /// The sequence of the first event, if there is one.
    pub(super) first: Option<Sequence>,
}

/// The events of one publish call, ready for the queue. Preparing a large buffer copies data, so it is done
/// before the queue is locked. One thread serves all replicated streams, and may be waiting for that lock.
pub(super) struct Prepared<'a> {
    stored: &'a mut Vec<u8>,
    ends: &'a [usize],
    /// A copy of `ends`, if `stored` is large enough to become a batch of its own.
    ends_of_own_batch: Option<Offsets>,
}

impl<'a> Prepared<'a> {
    #[inline]
    pub(super) fn new(stored: &'a mut Vec<u8>, ends: &'a [usize]) -> Self {
        if stored.len() < FULL_BATCH_BYTES {
            return Self { stored, ends, ends_of_own_batch: None };
        }
        // The buffer is large, so it will be moved into the queue as a batch of its own. Free its spare
        // capacity, and copy `ends` for that batch, while the queue isn't locked yet.
        stored.shrink_to_fit();
        Self { stored, ends, ends_of_own_batch: Some(Offsets::new(ends)) }
    }

    #[inline]
    pub(super) fn encoded(&self) -> Encoded<'_> {
        Encoded::new(self.stored, self.ends)
    }
}

impl Inlet {
    /// Forgets the cached queue, so that the next append asks the stream for its current one.
    pub(super) fn forget_queue(&mut self) {
        self.queue = None;
    }

    /// Returns the queue that this publisher has used last, even if that queue has closed. If no queue is
    /// cached, this gets the stream's current queue.
    #[inline]
    pub(super) fn cached_queue(
        &mut self,
        core: &StreamCore,
        when_full: WhenFull,
    ) -> Result<&Queue, PublishError> {
        match &mut self.queue {
            Some(queue) => Ok(queue),
            vacant => Ok(vacant.insert(core.current_queue(when_full)?)),
        }
    }

    /// Returns the queue that this publisher has used last if it is still open, or else the stream's current
    /// queue. This never waits for an idle stream to wake.
    pub(super) fn try_get_open_queue(&mut self, core: &StreamCore) -> Result<&Arc<Queue>, PublishError> {
        self.queue.take_if(|queue| !queue.is_open());
        match &mut self.queue {
            Some(queue) => Ok(queue),
            vacant => Ok(vacant.insert(core.current_queue(WhenFull::Fail)?)),
        }
    }

    /// Calls `append` with the stream's queue, and again with the next queue if the first has closed. Returns
    /// the queue's epoch, and the result of `append`.
    ///
    /// `previous` is the receipt of an earlier event. If a journal failure has lost that event, this fails
    /// without appending.
    #[inline]
    pub(super) fn with_queue<T>(
        &mut self,
        core: &StreamCore,
        when_full: WhenFull,
        previous: Option<&Receipt>,
        mut append: impl FnMut(&Queue) -> Result<T, Refusal>,
    ) -> Result<(usize, T), PublishError> {
        loop {
            let queue = self.cached_queue(core, when_full)?;
            // Don't let the new events follow a gap. Check this only after getting `queue`: the stream
            // records a loss before it creates its next queue, so every loss in an earlier queue is visible
            // here.
            if previous.is_some_and(Receipt::is_lost) {
                let reason = "the journal has lost earlier events".to_owned();
                return Err(PublishError::Unavailable { reason });
            }
            match append(queue) {
                Ok(appended) => return Ok((queue.epoch, appended)),
                Err(Refusal::Full) => return Err(PublishError::Full),
                Err(Refusal::Closed) => self.forget_queue(),
            }
        }
    }

    /// Appends encoded events to the queue. Their sync may be delayed by up to `self.linger`.
    ///
    /// `previous` is the receipt of an earlier event. If a journal failure has lost that event, this fails
    /// without appending.
    #[inline]
    pub(super) fn send(
        &mut self,
        core: &StreamCore,
        stored: &mut Vec<u8>,
        ends: &[usize],
        when_full: WhenFull,
        previous: Option<&Receipt>,
    ) -> Result<Sent, PublishError> {
        let linger = self.linger;
        let (epoch, first) = self.with_queue(core, when_full, previous, |queue| {
            if ends.is_empty() {
                // There is nothing to append, so only check that the queue is still open.
                let no_events = 0;
                drop(queue.try_append(no_events)?);
                return Ok(None);
            }
            let events = Prepared::new(stored, ends);
            let mut appender = core.reserve_and_lock(queue, events.encoded(), when_full)?;
            core.add_to_queue(&mut appender, queue.epoch, events);
            Ok(Some(core.publish_added(appender, ends.len(), linger)))
        })?;
        Ok(Sent { epoch, first })
    }
}

/// Grows a reservation to `bytes` as soon as the budget has room. Fails if the queue closes meanwhile.
#[inline]
fn wait_for_memory(reservation: &mut Reservation, bytes: usize, queue: &Queue) -> Result<(), Refusal> {
    while !reservation.try_resize(bytes) {
        // The events in the queue free their memory once they are on the disk, so start their sync now.
        queue.hurry();
        if reservation.resize_within(bytes, MEMORY_POLL_INTERVAL) {
            return Ok(());
        }
        if !queue.is_open() {
            return Err(Refusal::Closed);
        }
    }
    Ok(())
}

impl StreamCore {
    /// Returns the current queue for a publisher. Fails on a standby. An idle stream has none until it wakes.
    #[cold]
    fn current_queue(&self, when_full: WhenFull) -> Result<Arc<Queue>, PublishError> {
        if self.is_standby() {
            return Err(PublishError::Standby);
        }
        loop {
            match self.get_queue_or_wake() {
                Err(PublishError::Full) if when_full == WhenFull::Wait => self.wait_for_queue(),
                result => return result,
            }
        }
    }

    /// Returns the current queue, even if the stream is a standby. This wakes an idle stream, but returns
    /// [`PublishError::Full`] instead of waiting for its queue.
    pub(crate) fn get_queue_or_wake(&self) -> Result<Arc<Queue>, PublishError> {
        let mut state = self.state();
        self.wake_if_idle(&mut state, WokenFor::Publisher)?;
        match &*state {
            State::Suspending(_) | State::Idle(_) | State::Waking => Err(PublishError::Full),
            State::Open(queue) if !queue.is_open() => {
                Err(PublishError::Unavailable { reason: "the journal has just failed".to_owned() })
            }
            State::Open(queue) => Ok(Arc::clone(queue)),
            State::Unavailable(reason) => Err(PublishError::Unavailable { reason: reason.clone() }),
            State::Closed => Err(PublishError::Closed),
        }
    }

    /// Reserves the memory of the events, and locks the queue for appending them.
    #[inline]
    pub(super) fn reserve_and_lock<'q>(
        &self,
        queue: &'q Queue,
        events: Encoded<'_>,
        when_full: WhenFull,
    ) -> Result<Appender<'q>, Refusal> {
        let reservation = self.reserve_memory(queue, events, when_full)?;
        let mut appender = if when_full == WhenFull::Wait {
            self.lock_once_not_full(queue)?
        } else {
            queue.try_append(events.ends.len())?
        };
        appender.reservation = reservation;
        Ok(appender)
    }

    /// Waits until the queue has room for at least one event, and locks it. Fails if the queue closes.
    #[inline]
    fn lock_once_not_full<'q>(&self, queue: &'q Queue) -> Result<Appender<'q>, Refusal> {
        // If a publisher waited for room for all its events, publishers with fewer events could starve it. So
        // ask for room for only one event. The caller may then fill the queue beyond its capacity.
        let event_count = 1;
        let lock_unless_full = || match queue.try_append(event_count) {
            Err(Refusal::Full) => None,
            result => Some(result),
        };
        match lock_unless_full() {
            Some(result) => result,
            None => self.signal.wait_for(lock_unless_full),
        }
    }

    /// Reserves the memory of these events. Returns `None` if they need no reservation, because all of them
    /// are small or the stream has no budget.
    #[inline]
    pub(super) fn reserve_memory(
        &self,
        queue: &Queue,
        events: Encoded<'_>,
        when_full: WhenFull,
    ) -> Result<Option<Reservation>, Refusal> {
        if !self.options.memory.is_limited() {
            return Ok(None);
        }
        // The memory that the stream reserves for its queue already covers small events.
        if events.iter().all(|event| event.len() <= SMALL_EVENT_BYTES) {
            return Ok(None);
        }
        let last_end = events.ends[events.ends.len() - 1];
        let bytes = last_end - events.begin;
        let mut reservation = self.options.memory.empty(Use::Rings);
        if when_full == WhenFull::Wait {
            wait_for_memory(&mut reservation, bytes, queue)?;
        } else if !reservation.try_resize(bytes) {
            return Err(Refusal::Full);
        }
        Ok(Some(reservation))
    }

    /// Adds events to the locked queue, and returns their batch.
    #[inline]
    pub(super) fn add_to_queue<'a>(
        &self,
        appender: &'a mut Appender<'_>,
        epoch: usize,
        events: Prepared<'_>,
    ) -> &'a mut Batch {
        let Prepared { stored, ends, ends_of_own_batch } = events;
        let first = appender.next_sequence();
        // Conditional appends must see these keys before the events are committed.
        self.in_flight.record_keys(Encoded::new(stored, ends), epoch, first, &self.signal);
        if let Some(batch_ends) = ends_of_own_batch {
            // The buffer is large, so take it from the caller, and make it a batch of its own.
            appender.adopt(std::mem::take(stored), batch_ends)
        } else {
            let batch = appender.batch();
            batch.extend(Encoded::new(stored, ends));
            batch
        }
    }

    /// Publishes the events that were added to `appender`, unlocks the queue, and returns the sequence of the
    /// first event. Their sync to disk may be delayed by `linger`, so that more events share that sync.
    #[inline]
    pub(super) fn publish_added(&self, appender: Appender<'_>, events: usize, linger: Duration) -> Sequence {
        // A live consumer waits for these events, so it rules out a delay.
        if linger.is_zero() || self.has_live_consumers() || self.has_write_ahead_log() {
            return appender.finish(events, Duration::ZERO);
        }
        // If a consumer catches up during the delay, it calls `StreamCore::hurry` to start the sync. `hurry`
        // acts only if `has_lingered` is set.
        self.has_lingered.set();
        appender.finish(events, linger)
    }

    /// Waits for room in the queue, copies the events into it, and returns the sequence of the first. There
    /// must be at least one event.
    pub(crate) fn append_copy(&self, queue: &Queue, events: Encoded<'_>) -> Result<Sequence, Refusal> {
        let mut appender = self.reserve_and_lock(queue, events, WhenFull::Wait)?;
        let first = appender.next_sequence();
        // Conditional appends must see these keys before the events are committed.
        self.in_flight.record_keys(events, queue.epoch, first, &self.signal);
        appender.batch().extend(events);
        Ok(appender.finish(events.ends.len(), Duration::ZERO))
    }
}
