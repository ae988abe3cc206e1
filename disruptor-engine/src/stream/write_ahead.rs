//! A stream whose events are made durable by a write-ahead log outside it, such as the log of Raft.
//!
//! ```text
//! publishers -> queue -> take -> the log -> commit -> readers
//!                                              `----> the journal, in large batches
//! ```
//!
//! The journal gets only committed events, so it is never truncated. Until it has them, readers find the
//! events here. After a crash, the log commits them again.
//!
//! The log's task takes the place of the journal's thread at the queue. A taken batch stays in [`Unwritten`]
//! until the journal has synced it, so a reader that looks there first, and then in the cache and the files,
//! can't miss it. A failure of the journal loses no taken event: the next queue continues after them.
//!
//! A standby has no publishers. It adds the leader's committed batches at the same end, and moves its empty
//! queue past them, so that it can begin to lead at any time.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::batch::Batch;
use super::idle::WokenFor;
use super::latency::Commit;
use super::queue::{FULL_BATCH_BYTES, Queue, Taken, Waiting};
use super::state::State;
use super::{Stream, StreamCore, wait, wait_until};
use crate::envelope::Event;
use crate::lock::lock;
use crate::{Error, PublishError};

/// How often a thread that waits for the journal checks whether the stream has failed, or may wake.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The events that the log has and the journal lacks.
#[derive(Debug)]
pub(crate) struct Unwritten {
    inner: Mutex<Inner>,
    /// Held during a whole commit, which unlocks `inner` for its slow steps. So commits don't overtake each
    /// other, and none follows the stream's end. It is locked before `inner`.
    committing: Mutex<()>,
    /// Notified when the journal's thread has work, and when it has done some.
    changed: event_listener::Event,
}

#[derive(Default)]
struct Inner {
    /// Consecutive batches that end at `end`. The last ones may be uncommitted.
    batches: VecDeque<Arc<Batch>>,
    bytes: usize,
    end: Sequence,
    /// The journal has synced the events below this sequence.
    written: Sequence,
    /// Someone waits for `written` to reach this sequence.
    requested_end: Sequence,
    /// See [`WriteAhead::release_before`].
    released: Sequence,
    unsynced: VecDeque<Unsynced>,
    /// See [`WriteAhead::checked`].
    checked: Range<Sequence>,
    /// The stream's latest queue, whose next sequence is never below `end`.
    queue: Option<Arc<Queue>>,
    /// The task in [`WriteAhead::take`].
    taker: Option<Waker>,
    /// Whether a [`WriteAhead`] may still commit events.
    is_attached: bool,
    /// Whether a sync wakes the readers. Most have nothing to do before the commit.
    announces_syncs: bool,
    /// See [`WriteAhead::lacks_room`].
    lacks_room: bool,
}

/// Events that the log has taken together, and hasn't synced.
struct Unsynced {
    events: Range<Sequence>,
    /// When the first of them was published.
    since: Instant,
}

/// Committed events that the journal can't take now, so that a lookup must search them in memory.
pub(super) struct MissingEvents {
    /// The journal has all earlier events.
    pub(super) sequences: Range<Sequence>,
    batches: Vec<Arc<Batch>>,
}

impl MissingEvents {
    /// Returns the stored event with one of the [`sequences`](Self::sequences).
    pub(super) fn get(&self, sequence: Sequence) -> &[u8] {
        let index = self.batches.partition_point(|batch| batch.end() <= sequence);
        self.batches[index].get(sequence).expect("the batches have no gaps")
    }
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner")
            .field("written", &self.written)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl Inner {
    fn push(&mut self, batch: Arc<Batch>) {
        assert_eq!(batch.first(), self.end, "the events have no gaps");
        self.end = batch.end();
        self.bytes += batch.size();
        self.batches.push_back(batch);
    }

    fn wake_taker(&mut self) {
        if let Some(taker) = self.taker.take() {
            taker.wake();
        }
    }

    /// Whether the journal should write the committed events now: either a flush waits for them, or enough
    /// bytes for a full batch have gathered.
    fn is_write_due(&self) -> bool {
        // `bytes` also counts uncommitted events, so the write may turn out smaller than a full batch.
        self.requested_end > self.written || self.bytes >= FULL_BATCH_BYTES
    }

    /// Whether the write-ahead log may still commit more events. `committed` is the sequence after the last
    /// committed event.
    fn may_commit_more(&self, committed: Sequence) -> bool {
        let Some(queue) = &self.queue else { return false };
        // The log commits only while it is attached to the stream, and only events from the queue. An open
        // queue may get new events. A closed queue may have accepted events that aren't committed yet.
        self.is_attached && (queue.is_open() || queue.next_sequence() > committed)
    }
}

impl Unwritten {
    pub(super) fn new(next: Sequence) -> Self {
        let inner = Inner { end: next, written: next, requested_end: next, ..Inner::default() };
        Self { inner: Mutex::new(inner), committing: Mutex::new(()), changed: event_listener::Event::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    /// Waits for a running commit, and keeps further ones from beginning.
    pub(super) fn lock_commits(&self) -> MutexGuard<'_, ()> {
        lock(&self.committing)
    }

    /// Creates the stream's next queue, which continues after the log's last event.
    pub(super) fn open_queue(&self, create: impl FnOnce(Sequence) -> Arc<Queue>) -> Arc<Queue> {
        let mut inner = self.lock();
        let queue = create(inner.end);
        inner.queue = Some(Arc::clone(&queue));
        inner.wake_taker();
        queue
    }

    /// Wakes the journal's thread and the log's task, because the stream is closed or the log has detached.
    pub(super) fn wake(&self) {
        self.lock().wake_taker();
        self.changed.notify(usize::MAX);
    }

    /// Returns the batch that contains this event. Returns `None` if the journal has the event already, or if
    /// the write-ahead log hasn't taken the event from the queue yet.
    pub(crate) fn find(&self, sequence: Sequence) -> Option<Arc<Batch>> {
        let batches = &self.lock().batches;
        let index = batches.partition_point(|batch| batch.end() <= sequence);
        batches.get(index).filter(|batch| batch.first() <= sequence).cloned()
    }

    pub(super) fn end(&self) -> Sequence {
        self.lock().end
    }

    pub(super) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    pub(super) fn lacks_room(&self) -> bool {
        self.lock().lacks_room
    }

    pub(super) fn set_lacks_room(&self, lacks_room: bool) {
        self.lock().lacks_room = lacks_room;
    }

    pub(super) fn released(&self) -> Sequence {
        self.lock().released
    }

    pub(crate) fn announce_syncs(&self) {
        self.lock().announces_syncs = true;
    }

    pub(crate) fn checked(&self) -> Range<Sequence> {
        self.lock().checked.clone()
    }

    pub(crate) fn set_checked(&self, events: Range<Sequence>) {
        self.lock().checked = events;
    }

    /// Waits until committed events are due for the journal, puts them into `batches`, and returns
    /// `Taken::Events`. Returns [`Taken::End`] once the stream is closed and the log will commit nothing
    /// more, and `Taken::Nothing` if the deadline passes first.
    pub(super) fn take_committed(
        &self,
        core: &StreamCore,
        batches: &mut Vec<Arc<Batch>>,
        deadline: Option<Instant>,
    ) -> Taken {
        wait(&self.changed, deadline, || self.try_take_committed(core, batches)).unwrap_or(Taken::Nothing)
    }

    /// Like `take_committed`, but returns `None` instead of waiting.
    fn try_take_committed(&self, core: &StreamCore, batches: &mut Vec<Arc<Batch>>) -> Option<Taken> {
        let is_closed = core.is_closed();
        let inner = self.lock();
        let committed = core.signal.committed();
        // Once the stream is closed, every committed event is due at once.
        if committed > inner.written && (is_closed || inner.is_write_due()) {
            let committed_batches = inner.batches.iter().take_while(|batch| batch.end() <= committed);
            batches.extend(committed_batches.cloned());
            return Some(Taken::Events);
        }
        (is_closed && !inner.may_commit_more(committed)).then_some(Taken::End)
    }

    /// Asks the journal's thread to write the committed events below `end` now.
    fn request_write(&self, end: Sequence) {
        let mut inner = self.lock();
        inner.requested_end = inner.requested_end.max(end);
        drop(inner);
        self.changed.notify(usize::MAX);
    }

    /// Returns the events below `end` that the journal lacks.
    fn missing_before(&self, end: Sequence) -> MissingEvents {
        // Read `batches` and `written` under one lock. The journal may recover at any time, which removes
        // batches and raises `written`.
        let inner = self.lock();
        let batches = inner.batches.iter().cloned().collect();
        MissingEvents { sequences: inner.written.min(end)..end, batches }
    }

    /// Forgets the events below this sequence, which readers now find in the journal. Wakes the threads that
    /// wait for the journal to have them.
    pub(super) fn set_written(&self, written: Sequence) {
        let mut inner = self.lock();
        let count = inner.batches.partition_point(|batch| batch.end() <= written);
        let freed: usize = inner.batches.drain(..count).map(|batch| batch.size()).sum();
        inner.written = written;
        inner.bytes -= freed;
        drop(inner);
        self.changed.notify(usize::MAX);
    }
}

impl StreamCore {
    #[inline]
    pub(crate) fn has_write_ahead_log(&self) -> bool {
        self.unwritten.is_some()
    }

    /// Returns the sequence below which the journal has every event.
    pub(super) fn written(&self) -> Sequence {
        // With a write-ahead log, `synced` says how far that log has synced, and the journal may be behind.
        self.unwritten.as_ref().map_or_else(|| self.synced(), |unwritten| unwritten.lock().written)
    }

    /// Waits until the journal has the committed events below `end`, so that the caller can read them from
    /// the journal's files. Returns `end`, or a lower sequence if the journal still lacks some events.
    pub(super) fn flush_to_journal(&self, end: Sequence) -> Sequence {
        // Without a write-ahead log, every committed event is in the journal already.
        let Some(unwritten) = &self.unwritten else { return end };
        let end = end.min(self.signal.committed());
        let is_written = || unwritten.lock().written >= end;
        while !is_written() {
            unwritten.request_write(end);
            // An idle stream has no thread that writes the journal, so wake the stream.
            if self.wake_journal().is_err() {
                return self.written().min(end);
            }
            // Wait only briefly. The stream may have refused to wake, or the journal may fail meanwhile.
            wait_until(&unwritten.changed, Some(Instant::now() + FLUSH_POLL_INTERVAL), is_written);
        }
        end
    }

    /// Wakes the stream if it is idle. Fails if its journal can't be written.
    fn wake_journal(&self) -> Result<(), PublishError> {
        match self.get_queue_or_wake() {
            // Here `Full` isn't a failure. It means "not awake yet, try again".
            Ok(_) | Err(PublishError::Full) => Ok(()),
            // After the stream is closed, the journal's thread still writes its last events.
            Err(PublishError::Closed) if !self.has_stopped_writing() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Waits for the journal to write the events below `end`, which must all be committed. Returns the events
    /// that the journal couldn't write. Normally, there are none.
    pub(super) fn flush_and_get_missing(&self, end: Sequence) -> MissingEvents {
        let is_journal_behind = self.flush_to_journal(end) < end;
        match &self.unwritten {
            Some(unwritten) if is_journal_behind => unwritten.missing_before(end),
            _ => MissingEvents { sequences: end..end, batches: Vec::new() },
        }
    }

    /// Marks a batch as committed, so that readers get its events. Does nothing if it is committed already.
    pub(crate) fn commit_batch(&self, batch: &Arc<Batch>) -> Result<(), PublishError> {
        let unwritten = self.unwritten.as_ref().expect("the stream has a write-ahead log");
        let _committing = unwritten.lock_commits();
        // After a restart, the stream may already have the first part of the batch. Commit only the rest.
        let stream_end = unwritten.end();
        if batch.first() < stream_end && stream_end < batch.end() {
            // `rest` copies events, which may be slow. So it runs here, before `commit_whole_batch` locks
            // `unwritten.inner`. The write-ahead log needs that lock too.
            return self.commit_whole_batch(unwritten, &Arc::new(batch.rest(stream_end)));
        }
        self.commit_whole_batch(unwritten, batch)
    }

    /// Commits a batch, and wakes the journal's thread if a write is due. The stream must already have either
    /// all of the batch's events or none of them. The caller must hold the guard from `lock_commits`.
    fn commit_whole_batch(&self, unwritten: &Unwritten, batch: &Arc<Batch>) -> Result<(), PublishError> {
        let mut inner = unwritten.lock();
        if self.has_stopped_writing() {
            return Err(PublishError::Closed);
        }
        let end = batch.end();
        let is_new_batch = end > inner.end;
        if is_new_batch {
            // Only a standby gets here. The leader adds a batch to `inner` when it takes it from the queue.
            self.add_leaders_events(&mut inner, batch)?;
        }
        // The batch may be committed already, as when the log commits it again after a restart.
        if end <= self.signal.committed() {
            return Ok(());
        }
        // Committed events also count as synced, and give up their room in the queue.
        self.set_synced(&mut inner, end);
        if let Some(queue) = &inner.queue {
            queue.release(end);
        }
        let is_write_due = inner.is_write_due();
        drop(inner);

        if is_new_batch {
            // This looks at every event, so it runs after `inner` is unlocked.
            self.remember_ids_and_timers(batch);
        }
        // The write-ahead log has replicated the events below `end`, so move the confirmer there.
        if let Some(confirmer) = &self.confirmer {
            confirmer.move_to(end);
        }
        self.latencies.record_commit(end);
        self.commit(end);
        if is_write_due {
            // An idle stream has no journal thread, so it is woken first.
            if self.is_idle() {
                // If the stream may not wake now, the next commit or flush tries again.
                let _ = self.get_queue_or_wake();
            }
            unwritten.changed.notify(usize::MAX);
        } else if self.is_closed() {
            // Wake the journal's thread anyway, because in a closed stream it waits for the last commits.
            unwritten.changed.notify(usize::MAX);
        }
        Ok(())
    }

    /// Appends one of the leader's batches to a standby's unwritten events. Fails if this stream isn't a
    /// standby, or if the batch would leave a gap.
    fn add_leaders_events(&self, inner: &mut Inner, batch: &Arc<Batch>) -> Result<(), PublishError> {
        if batch.first() > inner.end || !self.is_standby() {
            let reason = format!("cannot add event {}, because the next one is {}", batch.first(), inner.end);
            return Err(PublishError::Unavailable { reason });
        }
        inner.push(Arc::clone(batch));
        // Move the empty queue along, so that it assigns the right sequences once this standby leads.
        if let Some(queue) = &inner.queue {
            queue.skip_to(batch.end());
        }
        Ok(())
    }

    /// Lets a standby know the ids and the timers of the leader's events, which it needs once it leads.
    fn remember_ids_and_timers(&self, batch: &Batch) {
        // The lock on the ids is taken only at the first event that needs it, and then kept for the batch.
        let mut ids = None;
        for (sequence, stored) in (batch.first()..).zip(batch.iter()) {
            if Event::is_timer_or_has_id(stored)
                && let Some(event) = Event::decode(sequence, stored)
            {
                self.timers.replay(&event, stored);
                ids.get_or_insert_with(|| lock(&self.ids)).add_stored(&event);
            }
        }
    }

    /// Records that the write-ahead log has synced the events below `end`.
    fn set_synced(&self, inner: &mut Inner, end: Sequence) {
        assert!(end <= inner.end, "readers can find every synced event");
        let count = inner.unsynced.partition_point(|unsynced| unsynced.events.end <= end);
        for Unsynced { events, since } in inner.unsynced.drain(..count) {
            self.latencies.record_sync(events, since, Commit::Later);
        }
        // Release: pairs with the Acquire in the method `synced`.
        self.synced.fetch_max(end, Ordering::Release);
    }
}

/// Connects a stream to its [write-ahead log](crate::Options::write_ahead). Taking and committing
/// events never waits for the disk.
#[derive(Debug)]
pub struct WriteAhead {
    core: Arc<StreamCore>,
}

impl WriteAhead {
    /// Connects a write-ahead log to the stream. Create only one `WriteAhead` per stream. From now on,
    /// closing the stream waits until its events are committed, or until [`detach`](Self::detach) is called.
    ///
    /// # Panics
    /// Panics if the stream was opened without a write-ahead log.
    #[must_use]
    pub fn new(stream: &Stream) -> Self {
        let log = Self { core: Arc::clone(stream.core()) };
        log.unwritten().lock().is_attached = true;
        log
    }

    /// See [`Stream::retention_age`].
    #[must_use]
    pub fn retention_age(&self) -> Option<std::time::Duration> {
        self.core.options.retention_age()
    }

    fn unwritten(&self) -> &Unwritten {
        self.core.unwritten.as_ref().expect("open the stream with `Options::write_ahead`")
    }

    /// Waits for published events, which the log must store next. Returns `None` once the stream is closed
    /// and has no more. Cancelling the future loses nothing.
    pub async fn take(&self) -> Option<Vec<Arc<Batch>>> {
        let core = &self.core;
        // Backpressure: take no events while a consumer lags by more than the limit that it has set with
        // `Consumer::hold`. A closed stream must hand out its last events regardless.
        let consumers_keep_up = || !core.consumers.any_exceeds_max_lag(self.unwritten().end());
        core.signal.wait_until_async(|| consumers_keep_up() || core.is_closed()).await;
        std::future::poll_fn(|context| self.poll_take(context)).await
    }

    /// Takes the batches that wait in the queue. The result is `None` once the stream is closed and has no
    /// more events.
    fn poll_take(&self, context: &Context<'_>) -> Poll<Option<Vec<Arc<Batch>>>> {
        let mut inner = self.unwritten().lock();
        // Register the waker twice. The stream wakes `inner.taker` when it opens a new queue or is closed.
        // The queue wakes the waker that is passed to `try_take` when it has new events.
        inner.taker = Some(context.waker().clone());
        let mut waiting = Waiting::default();
        let taken = match &inner.queue {
            Some(queue) => queue.try_take(&mut waiting, context.waker()),
            None => Taken::End,
        };
        match taken {
            Taken::Events => Poll::Ready(Some(self.move_to_unwritten(&mut inner, &mut waiting))),
            Taken::End if self.core.is_closed() => Poll::Ready(None),
            // Here `End` means that the stream is idle or has failed, and may open a new queue later.
            Taken::End | Taken::Nothing => Poll::Pending,
        }
    }

    /// Moves the batches that were just `taken` from the queue to `unwritten`, where they stay until the
    /// journal has written them. Also returns these batches.
    fn move_to_unwritten(&self, unwritten: &mut Inner, taken: &mut Waiting) -> Vec<Arc<Batch>> {
        taken.set_missing_times(|| self.core.now());
        let first = unwritten.end;
        // The queue may hold an empty batch, such as one that it had only prepared for further events.
        let batches: Vec<_> = taken.batches.drain(..).filter(|it| !it.is_empty()).map(Arc::new).collect();
        for batch in &batches {
            // Timers can't fire until they are committed.
            for (sequence, event) in (batch.first()..).zip(batch.iter()) {
                if Event::is_timer(event) {
                    self.core.timers.add_uncommitted(sequence, event);
                }
            }
            unwritten.push(Arc::clone(batch));
        }
        let events = first..unwritten.end;
        if let Some(since) = taken.since {
            unwritten.unsynced.push_back(Unsynced { events, since });
        }
        batches
    }

    /// Announces that this machine's write-ahead log has synced the events below `end`. The log must have
    /// [taken](Self::take) those events.
    pub fn synced(&self, end: Sequence) {
        let core = &self.core;
        let mut inner = self.unwritten().lock();
        // On a standby, events count as synced only once they are committed.
        if core.is_standby() {
            return;
        }
        // Readers may ask for any synced event, but can't find one that is still in the queue.
        if end > core.synced() && end <= inner.end {
            core.set_synced(&mut inner, end);
            if inner.announces_syncs {
                drop(inner);
                core.signal.wake_readers();
            }
        }
    }

    /// Commits a batch. The leader passes a batch that it has [taken](Self::take), and a standby passes a
    /// batch that it has received from the leader. Events that are committed already are left alone.
    ///
    /// # Errors
    /// Returns a [`PublishError`] if the stream is closed, or if the batch would leave a gap.
    pub fn commit(&self, batch: &Arc<Batch>) -> Result<(), PublishError> {
        self.core.commit_batch(batch)
    }

    /// See [`Stream::committed`].
    #[must_use]
    pub fn committed(&self) -> Sequence {
        self.core.signal.committed()
    }

    /// Returns the range of committed events that the leader has checked, so that standbys can skip the
    /// check. The write-ahead log sends this range to the standbys.
    ///
    /// Only a service uses this. Its events are calls, and it checks that their outputs can be read back.
    #[doc(hidden)]
    #[must_use]
    pub fn checked(&self) -> Range<Sequence> {
        self.unwritten().checked()
    }

    /// Stores on a standby the range that [`checked`](Self::checked) returns on its leader.
    #[doc(hidden)]
    pub fn set_checked(&self, events: Range<Sequence>) {
        self.unwritten().set_checked(events);
    }

    /// Whether the disk is so full that the log should get no new events. The journal still takes the
    /// committed ones, because the log can free their copies only then.
    #[must_use]
    pub fn lacks_room(&self) -> bool {
        self.unwritten().lacks_room()
    }

    /// Makes an idle stream [lack room](Self::lacks_room) until its writer has looked at the disk.
    pub fn assume_full_disk(&self) {
        let core = &self.core;
        let mut state = core.state();
        if matches!(*state, State::Idle(_)) {
            // This comes before the writer starts, so that the writer has the last word.
            self.unwritten().set_lacks_room(true);
            if core.wake_if_idle(&mut state, WokenFor::Upkeep).is_err() {
                self.unwritten().set_lacks_room(false);
            }
        }
    }

    /// Returns the size of the events that only the log has.
    #[must_use]
    pub fn unwritten_bytes(&self) -> usize {
        self.unwritten().bytes()
    }

    /// Waits until the journal has synced the events below `end`, which must be committed. Returns false if
    /// the journal can't write them now, as after a disk failure.
    #[must_use]
    pub fn flush(&self, end: Sequence) -> bool {
        self.core.flush_to_journal(end) >= end
    }

    /// Stores the positions of all consumers.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if they can't be stored.
    pub fn store_positions(&self) -> Result<(), Error> {
        self.core.consumers.store_moved()?;
        // Storing opens the consumers' files, and an idle stream shouldn't keep them open.
        self.close_files_if_idle();
        // Retention keeps the events that the stored positions need, so it may now remove more.
        self.core.update_retention();
        Ok(())
    }

    /// Closes the consumers' files if the stream is idle, so that thousands of streams fit into a process.
    pub fn close_files_if_idle(&self) {
        if self.core.is_idle() {
            self.core.consumers.close_files();
        }
    }

    /// Returns a number that changes when a consumer is added, removed, moved or saved.
    #[must_use]
    pub fn consumers_version(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        // Leave out the confirmer. That consumer only mirrors how far the events are committed.
        for named in self.core.consumers.all().iter().filter(|it| !self.core.is_confirmer(it)) {
            // Hash the address, not the name: a new consumer can reuse the name of a removed one.
            (Arc::as_ptr(named), named.position(), named.saves()).hash(&mut hasher);
        }
        hasher.finish()
    }

    /// Whether a consumer's saved state includes events that aren't committed yet. That can happen after a
    /// crash, until the write-ahead log has committed those events again.
    #[must_use]
    pub fn has_state_ahead(&self) -> bool {
        let committed = self.core.signal.committed();
        self.core.consumers.all().iter().any(|named| named.state_end().is_some_and(|end| end > committed))
    }

    /// Like [`Options::release_before`](crate::Options::release_before), for the open stream.
    pub fn release_before(&self, sequence: Sequence) {
        self.unwritten().lock().released = sequence;
        self.core.update_retention();
    }

    /// Waits until a stream that is closing has written its last events, and has released its journal.
    pub fn wait_until_closed(&self) {
        self.core.signal.wait_until(None, || self.core.signal.has_ended());
    }

    /// Lets the stream close without its uncommitted events. Dropping the handle does the same.
    pub fn detach(&self) {
        self.unwritten().lock().is_attached = false;
        self.unwritten().wake();
    }
}

impl Drop for WriteAhead {
    fn drop(&mut self) {
        self.detach();
    }
}
