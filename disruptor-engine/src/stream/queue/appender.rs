//! The publishers' side of the queue: adds events under its lock, and decides when they go to the disk.

use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::{FULL_BATCH_BYTES, Inner, Queue, cork};
use crate::memory::Reservation;
use crate::stream::batch::{Batch, Offsets};

/// A locked queue that has room.
pub(crate) struct Appender<'a> {
    queue: &'a Queue,
    inner: MutexGuard<'a, Inner>,
    /// The memory of the new events, which they keep until they are on the disk.
    pub(crate) reservation: Option<Reservation>,
}

impl<'a> Appender<'a> {
    #[inline]
    pub(super) fn new(queue: &'a Queue, inner: MutexGuard<'a, Inner>) -> Self {
        Self { queue, inner, reservation: None }
    }

    /// Returns the sequence that the next event gets.
    #[inline]
    pub(crate) fn next_sequence(&self) -> Sequence {
        self.inner.next
    }

    /// Returns the batch to which new events are appended, and begins one if the last batch is full. The
    /// caller must either publish the events that it adds with [`finish`](Self::finish), or remove them
    /// again.
    #[inline]
    pub(crate) fn batch(&mut self) -> &mut Batch {
        let Inner { waiting, next, .. } = &mut *self.inner;
        if waiting.batches.last().is_none_or(|last| last.size() >= FULL_BATCH_BYTES) {
            waiting.batches.push(Batch::default());
        }
        let batch = waiting.batches.last_mut().expect("there is an open batch");
        if batch.is_empty() {
            batch.begin(*next);
        }
        debug_assert_eq!(batch.end(), *next);
        batch
    }

    /// Appends a large buffer of encoded events as a batch of its own, without copying it. `offsets` says
    /// where each event ends. The caller must then publish the events with `finish`.
    pub(crate) fn adopt(&mut self, stored: Vec<u8>, offsets: Offsets) -> &mut Batch {
        let Inner { waiting, next, .. } = &mut *self.inner;
        // Leave no empty batch in front of the new one.
        waiting.batches.pop_if(|last| last.is_empty());
        waiting.batches.push(Batch::adopt(*next, stored, offsets));
        waiting.batches.last_mut().expect("it was just added")
    }

    /// Records that the new events have no timestamp yet. `events` is their number. Whoever takes them from
    /// the queue sets their timestamps. Call this before `finish`, which advances `next` past them.
    #[inline]
    pub(crate) fn leave_unstamped(&mut self, events: usize) {
        let Inner { waiting, next, .. } = &mut *self.inner;
        let new_events = *next..*next + events as Sequence;
        match waiting.unstamped.last_mut() {
            Some(last_range) if last_range.end == new_events.start => last_range.end = new_events.end,
            _ => waiting.unstamped.push(new_events),
        }
    }

    /// Publishes the events that the caller has added to the batch, unlocks the queue, and returns the
    /// sequence of the first. `events` is their number. Their sync may wait for up to `linger`, so that
    /// further events share that sync.
    #[inline]
    pub(crate) fn finish(self, events: usize, linger: Duration) -> Sequence {
        let Self { queue, mut inner, reservation } = self;
        inner.waiting.reservations.extend(reservation);
        let first = inner.next;
        inner.next += events as Sequence;
        debug_assert_eq!(inner.waiting.batches.last().map(Batch::end), Some(inner.next));
        // The linger counts from the oldest waiting event, which may be from an earlier call.
        let since = *inner.waiting.since.get_or_insert_with(Instant::now);
        inner.is_lingering = !linger.is_zero();
        schedule_sync(queue, inner, since, linger);
        first
    }
}

/// Starts or delays the sync of the queue's waiting events, and unlocks the queue. `linger` is the delay that
/// the publisher allows. It counts from `since`, when the oldest waiting event was appended.
#[inline]
fn schedule_sync(queue: &Queue, mut inner: MutexGuard<'_, Inner>, since: Instant, linger: Duration) {
    // A second batch means that the first is full, or that a large buffer was added.
    if queue.is_half_full(&inner) || inner.waiting.batches.len() > 1 {
        // Many events are waiting, so start the sync now, even if a publisher wants to delay it.
        queue.request_sync(inner);
        return;
    }
    // The publisher allows a delay. Set a deadline for the sync, unless earlier events have set one.
    if inner.is_lingering {
        if inner.lingers_until.is_none() {
            inner.lingers_until = since.checked_add(linger);
            // The journal's thread must learn the new deadline.
            queue.wake_taker(inner);
        }
        return;
    }
    // Inside `corked`, the sync waits until the publisher drops the `Cork` that `corked` returns.
    if !cork::try_delay_sync(queue, &mut inner.has_cork) {
        queue.request_sync(inner);
    }
}
