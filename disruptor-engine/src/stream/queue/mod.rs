//! The batches in which events wait for the journal. The option `ring` limits how many do.
//!
//! Publishers append to the last batch, which is open, under one short lock. The journal's thread takes
//! everything as soon as the disk is free, and the same batches then go to the readers. No thread waits or
//! calls the user's code while it holds the lock.
//!
//! The lock decides the order of the events: each gets its sequence there, so the batches have no gaps. An
//! event counts against the capacity until its sync. A slow disk therefore slows the publishers down, instead
//! of filling the memory.
//!
//! Waiting events are usually taken at once. A publisher's linger or a [cork](Cork) can delay that, so that
//! more events share a sync.
//!
//! A queue never opens again once it is closed. A publisher that finds it closed joins the stream's next
//! queue.

mod appender;
mod cork;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Waker;
use std::time::Instant;

use disruptor_runtime::Sequence;
use disruptor_runtime::wait::Idle;

pub(super) use appender::Appender;
pub use cork::{Cork, corked};

use super::batch::Batch;
use crate::envelope::Event;
use crate::lock::lock;
use crate::memory::Reservation;
use crate::{Options, WaitStrategy};

/// A batch of this size takes no more events, so that growing it never copies much.
pub(super) const FULL_BATCH_BYTES: usize = 1 << 20;

/// An event up to this size needs no reservation, because [`Options::running_bytes`] includes it.
pub(super) const SMALL_EVENT_BYTES: usize = 160;

/// What each event needs besides its bytes: its offset, and unused capacity.
const EVENT_OVERHEAD_BYTES: usize = 40;

/// The memory that one slot of the option `ring`, which is the room for one event, stands for.
const SLOT_BYTES: usize = SMALL_EVENT_BYTES + EVENT_OVERHEAD_BYTES;

/// The size of a busy journal's buffers.
const JOURNAL_BYTES: usize = 2 << 20;

/// A thread that doesn't park reads the clock once in this many polls.
const POLLS_PER_CLOCK_READ: u32 = 64;

/// Where the count of polls continues after an overflow. At 0, the wait strategy would start over.
const POLLS_AFTER_OVERFLOW: u32 = 1 << 31;

impl Options {
    /// Returns the memory that a stream with these options needs for its queue and its journal.
    #[must_use]
    pub fn running_bytes(&self) -> usize {
        self.ring.saturating_mul(SLOT_BYTES).saturating_add(JOURNAL_BYTES)
    }
}

/// A new queue is created each time the journal is opened.
pub(crate) struct Queue {
    /// The number of times that the journal has been reopened after a failure. The sequences of lost events
    /// are used again, so it takes both an epoch and a sequence to identify a published event.
    pub(crate) epoch: usize,
    /// The sequence of the queue's first event.
    pub(super) base: Sequence,
    /// The maximum number of events that aren't on the disk. Lingering events may exceed it, as long as they
    /// fit into the memory of that many slots.
    capacity: Sequence,
    inner: Mutex<Inner>,
    /// Whether the journal's thread must take the batches now. It changes only under the lock.
    is_urgent: AtomicBool,
    changed: Condvar,
    this: Weak<Self>,
}

#[derive(Default)]
struct Inner {
    waiting: Waiting,
    next: Sequence,
    /// The events from this sequence on count against the capacity.
    first_unsynced: Sequence,
    is_open: bool,
    /// Whether the journal's thread is parked, and nobody has woken it yet.
    is_parked: bool,
    /// The task of a write-ahead log, which takes the batches instead of the journal's thread.
    taker: Option<Waker>,
    /// When the journal's thread takes the batches although nobody has asked for that.
    lingers_until: Option<Instant>,
    /// Whether someone holds a [cork](Cork) for the waiting events.
    has_cork: bool,
    /// Whether the last events were published with a linger.
    is_lingering: bool,
    /// The memory of the events that the journal's thread has taken, and not released.
    taken_bytes: usize,
}

#[inline]
fn has_passed(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time <= Instant::now())
}

/// The events that the journal's thread writes with one sync.
#[derive(Default)]
pub(super) struct Waiting {
    pub(super) batches: Vec<Batch>,
    /// The events that get the time at which they are taken, in ascending order.
    pub(super) unstamped: Vec<Range<Sequence>>,
    /// The memory of the events that aren't small.
    pub(super) reservations: Vec<Reservation>,
    /// When the first event was appended.
    pub(super) since: Option<Instant>,
}

impl Waiting {
    #[inline]
    fn has_events(&self) -> bool {
        self.since.is_some()
    }

    fn bytes(&self) -> usize {
        self.batches.iter().map(|batch| batch.size() + size_of_val(batch.ends())).sum()
    }

    /// Adds an empty batch whose capacity is the size of the last batch in `taken`, so that publishers
    /// needn't grow a buffer under the queue's lock. Does nothing if that last batch is full.
    fn preallocate_like(&mut self, taken: &Self) {
        if let Some(last) = taken.batches.last()
            && last.size() < FULL_BATCH_BYTES
        {
            let batch_to_reuse = None;
            let events = last.ends().len();
            self.batches.push(Batch::recycle(batch_to_reuse, last.size(), events));
        }
    }

    /// Sets the time of the events that were published without one.
    pub(super) fn set_missing_times(&mut self, now: impl FnOnce() -> u64) {
        if self.unstamped.is_empty() {
            return;
        }
        let now = now();
        for events in self.unstamped.drain(..) {
            for batch in &mut self.batches {
                let events_in_batch = events.start.max(batch.first())..events.end.min(batch.end());
                for sequence in events_in_batch {
                    Event::set_time(batch.get_mut(sequence), now);
                }
            }
        }
    }
}

/// Why a queue doesn't take events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Full,
    /// The stream has gone idle, is closed, or its journal has failed. It may have a new queue by now.
    Closed,
}

/// The result of [`Queue::take`].
pub(super) enum Taken {
    Events,
    /// The deadline has passed.
    Nothing,
    /// The queue is closed and empty.
    End,
}

impl Queue {
    pub(super) fn new(epoch: usize, base: Sequence, capacity: usize) -> Arc<Self> {
        let inner = Inner { next: base, first_unsynced: base, is_open: true, ..Inner::default() };
        let capacity = capacity as Sequence;
        let is_urgent = AtomicBool::new(false);
        let inner = Mutex::new(inner);
        let changed = Condvar::new();
        Arc::new_cyclic(|this| Self { epoch, base, capacity, inner, is_urgent, changed, this: this.clone() })
    }

    /// Returns the sequence that the next event gets.
    pub(crate) fn next_sequence(&self) -> Sequence {
        lock(&self.inner).next
    }

    pub(crate) fn is_open(&self) -> bool {
        lock(&self.inner).is_open
    }

    /// Whether the queue is open, and has events that aren't on the disk.
    pub(super) fn has_unsynced_events(&self) -> bool {
        let inner = lock(&self.inner);
        inner.is_open && inner.first_unsynced < inner.next
    }

    /// Locks the queue if it has room for this many events.
    #[inline]
    pub(super) fn try_append(&self, events: usize) -> Result<Appender<'_>, Refusal> {
        let inner = lock(&self.inner);
        if !inner.is_open {
            return Err(Refusal::Closed);
        }
        let unsynced_events = inner.next - inner.first_unsynced;
        let free_slots = self.capacity - unsynced_events;
        let has_room = free_slots >= events as Sequence || self.fits_while_lingering(&inner, events);
        if !has_room {
            // Only a sync makes room, so start it now, even if a publisher was delaying it.
            self.request_sync(inner);
            return Err(Refusal::Full);
        }
        Ok(Appender::new(self, inner))
    }

    fn capacity_bytes(&self) -> usize {
        (self.capacity as usize).saturating_mul(SLOT_BYTES)
    }

    /// Whether the queue may take `events` more events beyond its `capacity`.
    ///
    /// It may only while publishers let their events linger. The limit is then the queue's memory, and each
    /// new event counts as `SLOT_BYTES`.
    fn fits_while_lingering(&self, inner: &Inner, events: usize) -> bool {
        let used_bytes = inner.taken_bytes + inner.waiting.bytes();
        let free_bytes = self.capacity_bytes().saturating_sub(used_bytes);
        inner.is_lingering && events <= free_bytes / SLOT_BYTES
    }

    /// Whether at least half of the queue's capacity is used.
    #[inline]
    fn is_half_full(&self, inner: &Inner) -> bool {
        let unsynced_events = inner.next - inner.first_unsynced;
        let fills_half_of_slots = 2 * unsynced_events >= self.capacity;
        // While publishers delay the sync, the queue's limit is its memory, and not its slots. So half of
        // that memory must be used too.
        fills_half_of_slots && (!inner.is_lingering || 2 * inner.waiting.bytes() >= self.capacity_bytes())
    }

    /// Starts the sync of the waiting events now, even if a linger or a cork was delaying it.
    pub(super) fn hurry(&self) {
        let mut inner = lock(&self.inner);
        inner.has_cork = false;
        self.request_sync(inner);
    }

    /// Rejects all further events. The journal's thread still takes those that are waiting.
    pub(super) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_open = false;
        self.request_sync(inner);
    }

    /// Closes the queue for a stream that goes idle. Returns false, and leaves the queue open, if new events
    /// have moved its next sequence past `next`.
    ///
    /// Unlike `close`, this doesn't wake the journal's thread, because that thread is the caller.
    pub(super) fn close_at(&self, next: Sequence) -> bool {
        let mut inner = lock(&self.inner);
        if inner.next != next {
            return false;
        }
        inner.is_open = false;
        true
    }

    /// Closes the queue once its writer has stopped, and frees the events that will never be written.
    pub(super) fn abandon(&self) {
        let mut inner = lock(&self.inner);
        inner.is_open = false;
        let lost = std::mem::take(&mut inner.waiting);
        // Freeing the events takes the lock of the memory budget, so unlock first.
        drop(inner);
        drop(lost);
    }

    /// Tells the journal's thread to take the waiting events now, or to notice that the queue is closed. Does
    /// nothing if the queue is open and empty.
    #[inline]
    fn request_sync(&self, inner: MutexGuard<'_, Inner>) {
        if inner.waiting.has_events() || !inner.is_open {
            // Relaxed: the flag only tells the journal's thread to take the lock.
            self.is_urgent.store(true, Ordering::Relaxed);
            self.wake_taker(inner);
        }
    }

    /// Wakes whoever waits to take the batches: the journal's thread if it is parked, or else `taker`, the
    /// task of a write-ahead log. This doesn't set `is_urgent`, so the batches may keep waiting.
    #[inline]
    fn wake_taker(&self, mut inner: MutexGuard<'_, Inner>) {
        if inner.is_parked {
            inner.is_parked = false;
            // Unlock first, so that the thread doesn't wake up only to wait for the lock.
            drop(inner);
            self.changed.notify_one();
        } else if let Some(taker) = inner.taker.take() {
            drop(inner);
            taker.wake();
        }
    }

    /// Waits until events are due for their sync, and swaps them into `empty`. The queue reuses the buffers
    /// that `empty` had. Returns `Taken::Nothing` at the deadline, and `Taken::End` once the queue is closed
    /// and has no events.
    pub(super) fn take(&self, empty: &mut Waiting, wait: WaitStrategy, deadline: Option<Instant>) -> Taken {
        let mut polls = 0;
        loop {
            let should_park = self.poll_briefly(wait, &mut polls);
            let mut inner = lock(&self.inner);
            if inner.waiting.has_events() && (self.is_urgent() || has_passed(inner.lingers_until)) {
                self.swap_waiting(&mut inner, empty);
                return Taken::Events;
            }
            if !inner.is_open {
                return Taken::End;
            }
            if has_passed(deadline) {
                return Taken::Nothing;
            }
            if should_park {
                self.park(inner, deadline);
            }
        }
    }

    /// Polls `is_urgent` for a short time, without the lock. Returns true if the `wait` strategy wants the
    /// thread to park. `polls` counts the polls across calls.
    #[inline]
    fn poll_briefly(&self, wait: WaitStrategy, polls: &mut u32) -> bool {
        loop {
            let should_park = !self.is_urgent() && matches!(wait.idle(*polls), Idle::Park(_));
            // Don't wrap to 0, where the wait strategy would start over.
            *polls = polls.checked_add(1).unwrap_or(POLLS_AFTER_OVERFLOW);
            let is_time_to_check_deadlines = polls.is_multiple_of(POLLS_PER_CLOCK_READ);
            if should_park || self.is_urgent() || is_time_to_check_deadlines {
                return should_park;
            }
        }
    }

    /// Whether the journal's thread must take the waiting events now, or notice that the queue is closed.
    #[inline]
    fn is_urgent(&self) -> bool {
        // Relaxed: the flag only tells the journal's thread to take the lock.
        self.is_urgent.load(Ordering::Relaxed)
    }

    /// Swaps the waiting events with `empty`.
    #[inline]
    fn swap_waiting(&self, inner: &mut Inner, empty: &mut Waiting) {
        // A closed queue stays urgent, so that the next `take` notices at once that it is closed.
        let stays_urgent = !inner.is_open;
        // Relaxed: the flag only tells the journal's thread to take the lock.
        self.is_urgent.store(stays_urgent, Ordering::Relaxed);
        inner.lingers_until = None;
        // The taken events keep using the queue's memory until they are released.
        inner.taken_bytes = inner.waiting.bytes();
        std::mem::swap(&mut inner.waiting, empty);
    }

    /// Unlocks the queue, and sleeps until `wake_taker` is called, the linger ends or the deadline passes.
    fn park(&self, mut inner: MutexGuard<'_, Inner>, deadline: Option<Instant>) {
        let wakes_at = [deadline, inner.lingers_until].into_iter().flatten().min();
        let timeout = wakes_at.map(|time| time.saturating_duration_since(Instant::now()));
        inner.is_parked = true;
        inner = match timeout {
            None => self.changed.wait(inner).unwrap_or_else(PoisonError::into_inner),
            Some(timeout) => {
                self.changed.wait_timeout(inner, timeout).unwrap_or_else(PoisonError::into_inner).0
            }
        };
        inner.is_parked = false;
    }

    /// Like [`take`](Self::take), but never blocks, for the async task of a write-ahead log. If the waiting
    /// events are due for their sync (`is_urgent`), swaps them with `empty`. Otherwise stores `taker`, to be
    /// woken once events are due.
    pub(super) fn try_take(&self, empty: &mut Waiting, taker: &Waker) -> Taken {
        let mut inner = lock(&self.inner);
        // Relaxed: the flag changes only under the lock.
        // Waiting events that aren't urgent are held back by a publisher's `Cork`.
        let stays_urgent = !inner.is_open;
        if !inner.waiting.has_events() || !self.is_urgent.swap(stays_urgent, Ordering::Relaxed) {
            inner.taker = Some(taker.clone());
            return if inner.is_open { Taken::Nothing } else { Taken::End };
        }
        // `lingers_until` and `taken_bytes` serve only `Publisher::linger`, which has no effect with a
        // write-ahead log. So they need no update here.
        std::mem::swap(&mut inner.waiting, empty);
        inner.waiting.preallocate_like(empty);
        Taken::Events
    }

    /// Moves a standby's empty queue past the events that have come from a write-ahead log.
    pub(super) fn skip_to(&self, next: Sequence) {
        let mut inner = lock(&self.inner);
        assert!(inner.waiting.since.is_none(), "a standby has no publishers");
        inner.next = next;
        inner.first_unsynced = next;
    }

    /// Records that the events below `end` are on the disk, so they no longer count against the capacity.
    pub(super) fn release(&self, end: Sequence) {
        let mut inner = lock(&self.inner);
        assert!(end <= inner.next, "only published events can be on the disk");
        inner.first_unsynced = end;
        // The journal's thread releases all its taken events in one call, so no taken bytes remain.
        inner.taken_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn append(queue: &Queue, event: &[u8], linger: Duration) -> Result<Sequence, Refusal> {
        let mut appender = queue.try_append(1)?;
        appender.batch().push(event);
        Ok(appender.finish(1, linger))
    }

    /// Returns the number of events in each batch that is due.
    fn take(queue: &Queue) -> Option<Vec<usize>> {
        let mut waiting = Waiting::default();
        let taken = queue.take(&mut waiting, WaitStrategy::Blocking, Some(Instant::now()));
        (!matches!(taken, Taken::End)).then(|| waiting.batches.iter().map(|it| it.ends().len()).collect())
    }

    #[test]
    fn events_count_against_the_capacity_until_they_are_released() {
        let queue = Queue::new(0, 7, 2);
        let appended = [(); 3].map(|()| append(&queue, b"a", Duration::ZERO));
        assert_eq!(appended, [Ok(7), Ok(8), Err(Refusal::Full)]);
        assert_eq!((take(&queue), append(&queue, b"a", Duration::ZERO)), (Some(vec![2]), Err(Refusal::Full)));
        queue.release(9);
        assert_eq!(append(&queue, b"a", Duration::ZERO), Ok(9));
        assert!(!queue.close_at(9) && queue.is_open());
        queue.close();
        assert_eq!(append(&queue, b"a", Duration::ZERO), Err(Refusal::Closed));
        assert_eq!((take(&queue), take(&queue)), (Some(vec![1]), None));
    }

    #[test]
    fn corked_events_wait_for_the_first_cork_or_another_publisher() {
        let queues = [(); 2].map(|()| Queue::new(0, 0, 16));
        let [queue, other] = &queues;
        let publish = || cork::corked(|| queues.iter().for_each(|it| _ = append(it, b"a", Duration::ZERO))).1;
        let first = publish();
        assert_eq!((take(queue), take(other)), (Some(vec![]), Some(vec![1])), "a scope has only one cork");
        assert!(cork::corked(|| append(queue, b"a", Duration::ZERO)).1.is_none());
        drop(first);
        assert_eq!(take(queue), Some(vec![2]));
        let _cork = publish();
        assert_eq!((append(queue, b"a", Duration::ZERO), take(queue)), (Ok(3), Some(vec![2])));
    }

    #[test]
    fn small_lingering_events_are_limited_by_their_size() {
        let queue = Queue::new(0, 0, 8);
        // With its offset, an event takes a tenth of a slot.
        let fill = |events| (0..events).take_while(|_| append(&queue, &[0; 12], HOUR).is_ok()).count();
        assert_eq!((fill(39), take(&queue)), (39, Some(vec![])));
        assert_eq!((fill(1), take(&queue)), (1, Some(vec![40])));
        assert_eq!(fill(99), 31, "the events that are being written still count");
        queue.release(40);
        assert_eq!(append(&queue, b"a", Duration::ZERO), Ok(71));
        assert_eq!(append(&queue, b"a", Duration::ZERO), Err(Refusal::Full));
    }

    #[test]
    fn events_linger_until_someone_needs_them_or_they_take_much_room() {
        type End<'a> = &'a dyn Fn(&Queue);
        let ends: [(End<'_>, &[usize]); 5] = [
            (&Queue::hurry, &[1]),
            (&Queue::close, &[1]),
            (&|queue| _ = append(queue, b"b", Duration::ZERO), &[2]),
            (&|queue| (0..3).for_each(|_| _ = append(queue, &[0; 2 * SLOT_BYTES], HOUR)), &[4]),
            (&|queue| (0..2).for_each(|_| _ = append(queue, &vec![0; FULL_BATCH_BYTES], HOUR)), &[2, 1]),
        ];
        for (end, batches) in ends {
            let queue = Queue::new(0, 0, 8);
            assert_eq!((append(&queue, b"a", HOUR), take(&queue)), (Ok(0), Some(vec![])));
            end(&queue);
            assert_eq!(take(&queue).as_deref(), Some(batches));
        }
    }
}
