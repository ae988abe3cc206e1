//! Appends a publisher's encoded events to the stream's current queue.
//!
//! A queue closes for good when the stream goes idle or its journal fails, and the stream later opens a new
//! one. A queue's *epoch* counts the journal's failures before it. The sequences of lost events are used
//! again, so it takes both an epoch and a sequence to identify a published event.
//!
//! Events arrive as one buffer, `stored`, and `ends` has the offset at which each event ends. A *batch* is
//! such a buffer in the queue, and publishers append to the last one, the *open batch*.

use std::sync::Arc;
use std::time::Duration;

use disruptor_runtime::Sequence;

use super::batch::{Encoded, Offsets};
use super::queue::{Appender, FULL_BATCH_BYTES, Queue, Refusal, SMALL_EVENT_BYTES};
use super::{Receipt, State, StreamCore};
use crate::PublishError;
use crate::memory::{Reservation, Use};

/// How often a publisher that waits for memory checks whether the queue has closed.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A publisher's access to the current queue.
#[derive(Default)]
pub(super) struct Inlet {
    queue: Option<Arc<Queue>>,
    /// See [`Publisher::linger`](crate::Publisher::linger).
    pub(super) linger: Duration,
}

/// Where the events of one publish call were appended.
pub(super) struct Sent<T = Option<Sequence>> {
    /// The epoch of the queue.
    pub(super) epoch: usize,
    /// The sequence of the first event, if there is one.
    pub(super) first: T,
}

/// The events of one publish call, ready for the queue. Preparing a large buffer copies data, so it is done
/// before the queue is locked. One thread serves all replicated streams, and may be waiting for that lock.
pub(super) struct Prepared<'a> {
    stored: &'a mut Vec<u8>,
    ends: &'a [usize],
    /// Set if `stored` is large enough to become a batch of its own.
    offsets: Option<Offsets>,
}

impl<'a> Prepared<'a> {
    #[inline]
    pub(super) fn new(stored: &'a mut Vec<u8>, ends: &'a [usize]) -> Self {
        if stored.len() < FULL_BATCH_BYTES {
            return Self { stored, ends, offsets: None };
        }
        // The buffer is large, so `fill` moves it into the queue as a batch of its own. Free its spare
        // capacity, and copy `ends` for that batch, while the queue isn't locked yet.
        stored.shrink_to_fit();
        Self { stored, ends, offsets: Some(Offsets::new(ends)) }
    }

    #[inline]
    pub(super) fn encoded(&self) -> Encoded<'_> {
        Encoded::new(self.stored, self.ends)
    }
}

impl Inlet {
    /// Forgets the cached queue, so that the next append asks the stream for its current one.
    pub(super) fn leave(&mut self) {
        self.queue = None;
    }

    /// Returns the queue that this publisher has used last, even if it has closed. If there is none, this
    /// gets the stream's current queue, which wakes an idle stream. Until that stream is awake, this waits if
    /// `waits` is true, and otherwise returns [`PublishError::Full`].
    #[inline]
    pub(super) fn queue(&mut self, core: &StreamCore, waits: bool) -> Result<&Queue, PublishError> {
        match &mut self.queue {
            Some(queue) => Ok(queue),
            vacant => Ok(vacant.insert(core.current_queue(waits)?)),
        }
    }

    /// Returns the queue that this publisher has used last if it is still open, or else the stream's current
    /// queue. Unlike [`queue`](Self::queue), this never waits for an idle stream to wake.
    pub(super) fn open_queue(&mut self, core: &StreamCore) -> Result<&Arc<Queue>, PublishError> {
        let has_closed = self.queue.as_ref().is_some_and(|queue| !queue.is_open());
        if has_closed {
            self.leave();
        }
        let waits = false;
        match &mut self.queue {
            Some(queue) => Ok(queue),
            vacant => Ok(vacant.insert(core.current_queue(waits)?)),
        }
    }

    /// Calls `append` with the current queue, and again with the next queue if that one has closed. Returns
    /// the result of `append`, usually the sequence of its first event, with the epoch of the queue.
    ///
    /// `previous` is the receipt of an earlier event. If a journal failure has lost that event, this fails
    /// without appending, so that the new events don't follow a gap. `waits` says whether to wait for an idle
    /// stream to wake.
    #[inline]
    pub(super) fn with_queue<T>(
        &mut self,
        core: &StreamCore,
        waits: bool,
        previous: Option<&Receipt>,
        mut append: impl FnMut(&Queue) -> Result<T, Refusal>,
    ) -> Result<Sent<T>, PublishError> {
        loop {
            let queue = self.queue(core, waits)?;
            // This check must come after getting the queue. The stream records a loss before it creates its
            // next queue, so by now every loss in an earlier queue is visible.
            if previous.is_some_and(Receipt::is_lost) {
                let reason = "the journal has lost earlier events".to_owned();
                return Err(PublishError::Unavailable { reason });
            }
            match append(queue) {
                Ok(first) => return Ok(Sent { epoch: queue.epoch, first }),
                Err(Refusal::Full) => return Err(PublishError::Full),
                Err(Refusal::Closed) => self.leave(),
            }
        }
    }

    /// Appends encoded events to the queue, unless a journal failure has lost the `previous` event. If
    /// `waits` is true, this waits for room. The events' sync may be delayed by up to `self.linger`.
    #[inline]
    pub(super) fn send(
        &mut self,
        core: &StreamCore,
        stored: &mut Vec<u8>,
        ends: &[usize],
        waits: bool,
        previous: Option<&Receipt>,
    ) -> Result<Sent, PublishError> {
        let linger = self.linger;
        self.with_queue(core, waits, previous, |queue| {
            if ends.is_empty() {
                // There is nothing to append, so only check that the queue is still open.
                return queue.try_append(0).map(|_| None);
            }
            let events = Prepared::new(stored, ends);
            let mut appender = core.make_room_for(queue, events.encoded(), waits)?;
            let is_atomic = false;
            core.fill(&mut appender, queue.epoch, events, is_atomic);
            Ok(Some(core.finish(appender, ends.len(), linger)))
        })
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
    /// Returns the current queue for a publisher, and fails on a standby. An idle stream has no queue until
    /// it has woken. This wakes it, and then waits if `waits` is true, and otherwise returns `Full`.
    #[cold]
    fn current_queue(&self, waits: bool) -> Result<Arc<Queue>, PublishError> {
        if self.is_standby() {
            return Err(PublishError::Standby);
        }
        loop {
            match self.join_any() {
                Err(PublishError::Full) if waits => self.wait_for_queue(),
                result => return result,
            }
        }
    }

    /// Returns the current queue, even if the stream is a standby. This wakes an idle stream, but returns
    /// [`PublishError::Full`] instead of waiting for its queue.
    pub(crate) fn join_any(&self) -> Result<Arc<Queue>, PublishError> {
        let mut state = self.state();
        // This starts the threads of an idle stream, and does nothing in any other state. A stream that wakes
        // for a publisher waits longer for its first event before it goes idle again.
        let is_for_publisher = true;
        self.wake(&mut state, is_for_publisher)?;
        match &*state {
            // There is no open queue yet. `Full` tells the caller to try again.
            State::Suspending(_) | State::Idle(_) | State::Waking => Err(PublishError::Full),
            State::Open(queue) if !queue.is_open() => {
                Err(PublishError::Unavailable { reason: "the journal has just failed".to_owned() })
            }
            State::Open(queue) => Ok(Arc::clone(queue)),
            State::Unavailable(reason) => Err(PublishError::Unavailable { reason: reason.clone() }),
            State::Closed => Err(PublishError::Closed),
        }
    }

    /// Reserves the memory of the events, and locks the queue for appending them. If there is no room, this
    /// waits if `waits` is true, and otherwise returns `Full`.
    #[inline]
    pub(super) fn make_room_for<'q>(
        &self,
        queue: &'q Queue,
        events: Encoded<'_>,
        waits: bool,
    ) -> Result<Appender<'q>, Refusal> {
        let reservation = self.reserve(queue, events, waits)?;
        let mut appender =
            if waits { self.lock_once_not_full(queue)? } else { queue.try_append(events.ends.len())? };
        // The appender passes the reservation on to the queue, together with the events.
        appender.reservation = reservation;
        Ok(appender)
    }

    /// Waits until the queue has room for at least one event, and locks it. Fails if the queue closes.
    #[inline]
    fn lock_once_not_full<'q>(&self, queue: &'q Queue) -> Result<Appender<'q>, Refusal> {
        // Ask for one slot only, even though all the events are then appended and may exceed the capacity. If
        // this publisher waited for room for all its events, smaller publishers could starve it.
        let needed_slots = 1;
        let lock_unless_full = || match queue.try_append(needed_slots) {
            Err(Refusal::Full) => None,
            result => Some(result),
        };
        match lock_unless_full() {
            Some(result) => result,
            None => self.signal.wait_for(lock_unless_full),
        }
    }

    /// Reserves the memory of these events. Returns `None` if they need no reservation, because all of them
    /// are small or the stream has no budget. If the budget has no room, this waits if `waits` is true, and
    /// otherwise returns `Full`.
    #[inline]
    pub(super) fn reserve(
        &self,
        queue: &Queue,
        events: Encoded<'_>,
        waits: bool,
    ) -> Result<Option<Reservation>, Refusal> {
        // The memory that the stream reserves for its queue already covers small events.
        if !self.options.memory.is_limited() || events.iter().all(|it| it.len() <= SMALL_EVENT_BYTES) {
            return Ok(None);
        }
        // The total size of the events, from the offset of the first to the end of the last.
        let bytes = events.ends[events.ends.len() - 1] - events.begin;
        let mut reservation = self.options.memory.empty(Use::Rings);
        if waits {
            wait_for_memory(&mut reservation, bytes, queue)?;
        } else if !reservation.try_resize(bytes) {
            return Err(Refusal::Full);
        }
        Ok(Some(reservation))
    }

    /// Copies events into the queue's open batch. A large buffer is instead moved into the queue as a new
    /// batch, which leaves the caller's buffer empty. If `is_atomic`, the journal stores all of the events or
    /// none.
    #[inline]
    pub(super) fn fill(
        &self,
        appender: &mut Appender<'_>,
        epoch: usize,
        events: Prepared<'_>,
        is_atomic: bool,
    ) {
        let Prepared { stored, ends, offsets } = events;
        let first = appender.next_sequence();
        // Record the events' keys, so that conditional appends see them before they are committed.
        self.in_flight.add(Encoded::new(stored, ends), epoch, first, &self.signal);
        // Only a large buffer has `offsets`: see `Prepared::new`.
        let batch = if let Some(offsets) = offsets {
            appender.adopt(std::mem::take(stored), offsets)
        } else {
            let batch = appender.batch();
            batch.extend(Encoded::new(stored, ends));
            batch
        };
        if is_atomic {
            batch.join(first..batch.end());
        }
    }

    /// Publishes the appended events, unlocks the queue, and returns the sequence of the first event. Their
    /// sync may be delayed by `linger`, so that more events share it. There is no delay if the stream has a
    /// write-ahead log, or a live consumer, which is one that has caught up and waits for new events.
    #[inline]
    pub(super) fn finish(&self, appender: Appender<'_>, events: usize, linger: Duration) -> Sequence {
        let has_write_ahead_log = self.unwritten.is_some();
        if linger.is_zero() || self.has_live_consumers() || has_write_ahead_log {
            return appender.finish(events, Duration::ZERO);
        }
        // A consumer that goes live during the delay ends it with `StreamCore::hurry`. That function takes
        // the queue's lock only if `may_linger` is set, and otherwise does nothing.
        self.may_linger.set();
        appender.finish(events, linger)
    }

    /// Waits for room in the queue, copies the events into it, and returns the sequence of the first. There
    /// must be at least one event. If `is_atomic`, the journal stores all of the events or none.
    pub(crate) fn append_copy(
        &self,
        queue: &Queue,
        events: Encoded<'_>,
        is_atomic: bool,
    ) -> Result<Sequence, Refusal> {
        let waits = true;
        let mut appender = self.make_room_for(queue, events, waits)?;
        let first = appender.next_sequence();
        // Record the events' keys, so that conditional appends see them before they are committed.
        self.in_flight.add(events, queue.epoch, first, &self.signal);
        let batch = appender.batch();
        batch.extend(events);
        if is_atomic {
            batch.join(first..batch.end());
        }
        Ok(appender.finish(events.ends.len(), Duration::ZERO))
    }
}
