//! The stream's own thread while the journal is open. It writes the queue's batches, applies retention, and
//! notices when the stream can go idle.
//!
//! The thread takes all waiting events, and writes them with one sync. Further events gather meanwhile, so a
//! slower disk makes larger batches rather than more syncs. Only this thread uses the journal's writer, so
//! retention and going idle happen between two writes.
//!
//! A failed write is never retried here, because the disk may have any part of it. The writer abandons its
//! queue and ends, and `recovery` reads from the disk which events are stored.
//!
//! A stream that is replicated by Raft has a write-ahead log, which takes the queue's batches in place of
//! this thread. The thread then writes only the events that this log has committed, which wait in
//! `Unwritten`.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use disruptor_journal::{Journal, Retention, Tail};
use disruptor_runtime::Sequence;

use super::batch::Batch;
use super::idle::{Activity, Stopped};
use super::journal::append_event;
use super::latency::Commit;
use super::lookup::UpdateTrigger;
use super::queue::{FULL_BATCH_BYTES, Queue, Taken, Waiting};
use super::write_ahead::Unwritten;
use super::{State, StreamCore};
use crate::envelope::Event;
use crate::give_way::give_way;
use crate::lock::lock;
use crate::memory::{Reservation, Use};

/// How often a size limit is checked while no segment fills up, because consumers may have advanced.
const SIZE_RETENTION_PERIOD: Duration = Duration::from_secs(1);

/// How often a replica whose disk is nearly full checks whether it has room again.
const ROOM_CHECK_PERIOD: Duration = Duration::from_millis(250);

const MIN_RETENTION_PERIOD: Duration = Duration::from_millis(20);
const MAX_RETENTION_PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Writer {
    core: Arc<StreamCore>,
    queue: Arc<Queue>,
    journal: Box<Journal>,
    /// The events that are being written. Between two writes, it has the buffers for the next events.
    waiting: Waiting,
    index_trigger: UpdateTrigger,
    /// The part of the memory budget that the queue and the journal use.
    running_memory: Reservation,
}

/// Decides when the writer applies retention.
struct RetentionSchedule {
    /// `None` if retention has no limit by age or by size.
    period: Option<Duration>,
    due_at: Option<Instant>,
    /// Present if replicas share their retention. The journal then only reports here which events it would
    /// remove, and `propose_retention` passes that on.
    shared_tail: Option<Tail>,
    /// The end of those events when retention was last applied, or 0.
    expirable_end_at_last_run: Sequence,
}

impl RetentionSchedule {
    /// Whether to apply retention now.
    fn is_due(&self, core: &StreamCore, now: Instant) -> bool {
        // `expirable_end` can rise between two runs, because the journal updates it whenever a segment fills
        // up. More events can then be removed, so run without waiting for `due_at`.
        let has_more_to_remove = self.expirable_end(core) > self.expirable_end_at_last_run;
        has_more_to_remove || self.due_at.is_some_and(|due_at| due_at <= now)
    }

    /// Returns the sequence below which the journal would remove events, if the leader agreed. Returns 0 if
    /// the journal needs no such agreement, because `Options::share_retention` is off.
    fn expirable_end(&self, core: &StreamCore) -> Sequence {
        self.shared_tail.as_ref().map_or(0, |tail| core.expirable_end(tail))
    }
}

impl StreamCore {
    /// Creates a queue for publishers in front of this journal, and returns the writer of that queue. No
    /// event is written until the writer [runs](Writer::run).
    pub(super) fn open_queue(self: &Arc<Self>, journal: Journal, epoch: usize) -> Writer {
        *lock(&self.tail) = journal.tail();
        // The journal was just opened, so tell it which events to keep.
        self.update_retention();
        let create = |first_sequence| Queue::new(epoch, first_sequence, self.options.ring);
        let queue = match &self.unwritten {
            // The write-ahead log can be ahead of the journal, so the queue begins where that log ends.
            Some(unwritten) => {
                unwritten.set_lacks_room(journal.is_disk_nearly_full(unwritten.bytes() as u64));
                unwritten.open_queue(create)
            }
            None => create(journal.next_sequence()),
        };
        let running_memory = self.options.memory.charge(Use::Pipelines, self.options.running_bytes());
        // Hand the queue to the publishers. If the stream was closed meanwhile, close the queue instead, so
        // that the writer ends at once.
        match &mut *self.state() {
            State::Closed => queue.close(),
            state => *state = State::Open(Arc::clone(&queue)),
        }
        self.signal.wake();
        Writer {
            core: Arc::clone(self),
            queue,
            journal: Box::new(journal),
            waiting: Waiting::default(),
            index_trigger: UpdateTrigger::default(),
            running_memory,
        }
    }

    /// Returns how often the writer applies retention, or `None` if retention has no limit by age or by size.
    pub(super) fn retention_period(&self) -> Option<Duration> {
        match self.options.retention {
            Retention::Age(age) => Some((age / 10).clamp(MIN_RETENTION_PERIOD, MAX_RETENTION_PERIOD)),
            Retention::Size(_) => Some(SIZE_RETENTION_PERIOD),
            Retention::All | Retention::Snapshot => None,
        }
    }
}

impl Writer {
    /// Writes events until the stream is closed, the stream goes idle, or the journal fails. When this
    /// returns, the journal is closed, or suspended if the stream is idle.
    ///
    /// `activity` tracks how long the stream has been quiet. It is `None` if the stream never goes idle.
    pub(super) fn run(self, activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let queue = Arc::clone(&self.queue);
        // Treat a panic as a failure of the journal, so that recovery checks which events are on disk.
        let stopped = catch_unwind(AssertUnwindSafe(|| self.write_until_stopped(activity)));
        // The writer has stopped, so the events that are still in the queue will never be written.
        queue.abandon();
        // The panic's own message has been printed already.
        stopped.unwrap_or_else(|_| Err("the journal's thread panicked".to_owned()))
    }

    /// Writes events. Between two writes, it applies retention and checks whether the stream can go idle,
    /// when those are due.
    fn write_until_stopped(mut self, activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let core = Arc::clone(&self.core);
        let period = core.retention_period();
        let mut retention = RetentionSchedule {
            period,
            // The first run is due at once. An idle stream may have woken only to apply retention, or the
            // disk may be full.
            due_at: period.map(|_| Instant::now()),
            shared_tail: core.options.shares_retention.then(|| self.journal.tail()),
            expirable_end_at_last_run: 0,
        };
        let mut idle_check = activity.map(|activity| (activity.next_check(), activity));
        loop {
            let idle_check_at = idle_check.as_ref().map(|(due_at, _)| *due_at);
            let deadline = [retention.due_at, idle_check_at].into_iter().flatten().min();
            // After a failed write, close the queue at once, so that it accepts no further events.
            let taken = self.write_next(&core, deadline).inspect_err(|_| self.queue.close())?;
            if matches!(taken, Taken::End) {
                // The stream is closed, and nothing is left to write.
                core.save_kept_ids_at_close();
                return Ok(Stopped::Closed);
            }
            if deadline.is_none() {
                // The stream neither applies retention nor goes idle.
                continue;
            }
            let now = Instant::now();
            if retention.is_due(&core, now) {
                self.apply_retention(&mut retention);
            }
            if let Some((due_at, activity)) = &mut idle_check
                && *due_at <= now
            {
                if let Some(paused_timers) = core.begin_suspension(activity, &self.journal) {
                    return self.go_idle(paused_timers, retention);
                }
                *due_at = activity.next_check();
            }
        }
    }

    /// Applies retention once, and schedules the next time.
    fn apply_retention(&mut self, schedule: &mut RetentionSchedule) {
        // Read the round first, so that `propose_retention` drops a proposal that becomes outdated meanwhile.
        let round_at_start = self.core.retention_round();
        self.core.update_retention();
        // An error can be ignored here. The next write then fails too, which reopens the journal.
        let _ = self.journal.apply_retention();
        let first_to_keep = schedule.expirable_end(&self.core);
        schedule.expirable_end_at_last_run = first_to_keep;
        self.core.propose_retention(first_to_keep, round_at_start);
        self.core.save_removed_ids();
        self.core.remove_expired_index_files();
        self.core.erase_leftovers();
        schedule.due_at = schedule.period.map(|period| Instant::now() + period);
    }

    /// Frees the writer's memory, and then suspends the journal. `paused_timers` is a guard that keeps the
    /// stream's timer thread from publishing meanwhile.
    fn go_idle(
        self,
        paused_timers: MutexGuard<'_, ()>,
        retention: RetentionSchedule,
    ) -> Result<Stopped, String> {
        let Self { core, journal, queue, waiting, running_memory, .. } = self;
        drop(waiting);
        drop(running_memory);
        drop(retention);
        core.suspend(paused_timers, *journal, queue.epoch)
    }

    /// Waits for events, at most until `deadline`, and writes them.
    fn write_next(&mut self, core: &StreamCore, deadline: Option<Instant>) -> Result<Taken, String> {
        if let Some(unwritten) = &core.unwritten {
            // The stream has a write-ahead log, so the journal gets only what that log has committed.
            return self.write_committed(unwritten, deadline);
        }
        // Backpressure: write nothing while a consumer exceeds the lag that it has set as its limit.
        if !core.wait_for_lagging_consumers(self.journal.next_sequence(), deadline) {
            return Ok(Taken::Nothing);
        }
        let taken = self.queue.take(&mut self.waiting, core.options.wait, deadline);
        if matches!(taken, Taken::Events) {
            self.write_waiting()?;
        }
        Ok(taken)
    }

    /// Writes the waiting events with one sync, and hands their batches to the readers.
    fn write_waiting(&mut self) -> Result<(), String> {
        self.waiting.set_missing_times(|| self.core.now());
        let first = self.journal.next_sequence();
        let end = self.waiting.batches.last().map_or(first, Batch::end);
        self.append_waiting(end)?;
        self.waiting.reservations.clear();
        let batches = &mut self.waiting.batches;
        let last_batch_bytes = batches.last().map_or(0, Batch::size);
        let last_batch_events = batches.last().map_or(0, |batch| batch.ends().len());
        // The batches reach the cache before the sync is announced, so that live consumers find them there.
        let mut reusable = None;
        for batch in batches.drain(..) {
            let freed =
                if self.core.has_live_consumers() { self.core.batch_cache.push(batch) } else { Some(batch) };
            reusable = freed.or(reusable);
        }
        self.announce_sync(first..end);
        if last_batch_bytes < FULL_BATCH_BYTES {
            // Prepare an empty batch with as much room as the last one needed. The next `Queue::take` swaps
            // it into the queue, so publishers needn't grow a buffer while they hold the queue's lock.
            self.waiting.batches.push(Batch::recycle(reusable, last_batch_bytes, last_batch_events));
        }
        self.index_trigger.start_indexing_if_due(&self.core);
        Ok(())
    }

    /// Tells the queue and the stream that `events` are on disk, and records the latency of their sync.
    fn announce_sync(&mut self, events: Range<Sequence>) {
        let end = events.end;
        let since = self.waiting.since.take().expect("events are waiting");
        // With a confirmer, events are committed only once they are replicated. Have that wait measured too.
        let commit = if self.core.has_confirmer() { Commit::Later } else { Commit::AtSync };
        self.core.latencies.record_sync(events, since, commit);
        // Free the events' room in the queue before announcing the sync. A publisher that learns of the sync
        // then finds room for its next events.
        self.queue.release(end);
        self.core.announce_synced(end);
    }

    /// Appends the waiting events, which end at `end`, to the journal, and registers their timers. Appending
    /// the last event also syncs the journal.
    fn append_waiting(&mut self, end: Sequence) -> Result<(), String> {
        let Self { core, journal, waiting, index_trigger, .. } = self;
        let is_standby = core.is_standby();
        let mut ids = core.begin_indexing_ids(journal.next_sequence())?;
        for batch in &waiting.batches {
            assert_eq!(batch.first(), journal.next_sequence(), "the queue has no gaps");
            lock(&core.recent_times).add(batch);
            for (sequence, event) in (batch.first()..).zip(batch.iter()) {
                // On a leader, register the timer before the write, because even a failed write may store the
                // event.
                if !is_standby && Event::is_timer(event) {
                    core.timers.add_uncommitted(sequence, event);
                }
                let is_last = sequence + 1 == end;
                ids.add(sequence, event);
                append_event(journal, event, batch.is_joined(sequence), is_last)
                    .map_err(|error| error.to_string())?;
                // A standby fires no timers. It only tracks which timers are pending on the leader.
                if is_standby {
                    core.timers.update_from_event(sequence, event);
                }
                index_trigger.add(event);
            }
        }
        assert_eq!(journal.next_sequence(), end, "the journal has every event that is announced as synced");
        Ok(())
    }

    /// Waits until events that the write-ahead log has committed are due for the journal, and writes them.
    /// Returns `Taken::Events` after a write, `Taken::Nothing` if the deadline passes first, and `Taken::End`
    /// if the stream has ended.
    fn write_committed(&mut self, unwritten: &Unwritten, deadline: Option<Instant>) -> Result<Taken, String> {
        let mut batches = Vec::new();
        let room_check_at = unwritten.lacks_room().then(|| Instant::now() + ROOM_CHECK_PERIOD);
        let deadline = deadline.into_iter().chain(room_check_at).min();
        let taken = unwritten.take_committed(&self.core, &mut batches, deadline);
        let end = batches.last().map(|last| last.end());
        if let Some(end) = end {
            self.append_committed(&batches, end)?;
        }
        // The log is often some megabytes ahead, and the journal must take those too.
        let written_bytes: usize = batches.iter().map(|batch| batch.size()).sum();
        let waiting_bytes = unwritten.bytes().saturating_sub(written_bytes);
        unwritten.set_lacks_room(self.journal.is_disk_nearly_full(waiting_bytes as u64));
        let Some(end) = end else { return Ok(taken) };
        if self.core.has_live_consumers() {
            for batch in batches {
                self.core.batch_cache.push(batch);
            }
        }
        // Readers can get these events from the journal, so `unwritten` may forget them.
        unwritten.set_written(end);
        self.index_trigger.start_indexing_if_due(&self.core);
        Ok(taken)
    }

    /// Appends the events of these batches that the journal doesn't have yet. The batches end at `end`, and
    /// appending their last event also syncs the journal.
    fn append_committed(&mut self, batches: &[Arc<Batch>], end: Sequence) -> Result<(), String> {
        let Self { core, journal, index_trigger, .. } = self;
        let mut ids = core.begin_indexing_ids(journal.next_sequence())?;
        // No publisher waits for this write, unless the journal falls behind.
        let keeps_up = batches.iter().map(|batch| batch.size()).sum::<usize>() < 2 * FULL_BATCH_BYTES;
        for batch in batches {
            lock(&core.recent_times).add(batch);
            // If an earlier write of these batches has failed, the journal may already have some of their
            // events. Skip those.
            let stored_count =
                usize::try_from(journal.next_sequence() - batch.first()).expect("there is no gap");
            for (sequence, event) in (batch.first()..).zip(batch.iter()).skip(stored_count) {
                let is_last = sequence + 1 == end;
                ids.add(sequence, event);
                append_event(journal, event, batch.is_joined(sequence), is_last)
                    .map_err(|error| error.to_string())?;
                index_trigger.add(event);
                if keeps_up {
                    give_way(sequence);
                }
            }
        }
        Ok(())
    }
}
