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
//! A stream that is replicated by Raft has a *write-ahead log*, which takes the queue's batches in place of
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
use super::lookup::UpdateTrigger;
use super::queue::{FULL_BATCH_BYTES, Queue, Taken, Waiting};
use super::write_ahead::Unwritten;
use super::{State, StreamCore};
use crate::envelope::Event;
use crate::lock::lock;
use crate::memory::{Reservation, Use};

/// How often a size limit is checked while no segment fills up, because consumers may have advanced.
const SIZE_RETENTION_PERIOD: Duration = Duration::from_secs(1);

const MIN_RETENTION_PERIOD: Duration = Duration::from_millis(20);
const MAX_RETENTION_PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Writer {
    core: Arc<StreamCore>,
    queue: Arc<Queue>,
    journal: Box<Journal>,
    /// The events that are being written. Between two writes, it has the buffers for the next events.
    waiting: Waiting,
    index_trigger: UpdateTrigger,
    _memory: Reservation,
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
    reported_end: Sequence,
}

impl RetentionSchedule {
    fn new(core: &StreamCore, journal: &Journal) -> Self {
        let period = core.retention_period();
        // Retention runs at once, because that may be why the stream was woken, or the disk may be full.
        let due_at = period.map(|_| Instant::now());
        let shared_tail = if core.options.shares_retention { Some(journal.tail()) } else { None };
        Self { period, due_at, shared_tail, reported_end: 0 }
    }

    fn is_due(&self, now: Instant) -> bool {
        // With shared retention, don't wait for `due_at` if the journal would remove more events than it last
        // reported. That can happen because the journal also checks its size whenever a segment is full.
        let has_found_more = self.expirable_end() > self.reported_end;
        has_found_more || self.due_at.is_some_and(|due_at| due_at <= now)
    }

    /// Returns the end of the events that the journal would remove, or 0 unless replicas share their
    /// retention.
    fn expirable_end(&self) -> Sequence {
        self.shared_tail.as_ref().map_or(0, Tail::expirable)
    }
}

/// Decides when the writer checks whether the stream can go idle.
struct IdleCheck<'a> {
    activity: &'a mut Activity,
    due_at: Instant,
}

impl<'a> IdleCheck<'a> {
    fn new(activity: &'a mut Activity) -> Self {
        let due_at = activity.next_check();
        Self { activity, due_at }
    }

    /// If the check is due, tests whether the stream can go idle. If it can, this closes the queue, and
    /// returns a guard that pauses the stream's timer thread. If it can't, this schedules the next check.
    fn run_if_due<'core>(
        &mut self,
        now: Instant,
        core: &'core StreamCore,
        journal: &Journal,
    ) -> Option<MutexGuard<'core, ()>> {
        if now < self.due_at {
            return None;
        }
        let paused_timers = core.begin_suspension(self.activity, journal);
        if paused_timers.is_none() {
            self.due_at = self.activity.next_check();
        }
        paused_timers
    }
}

/// What the writer keeps of the written batches, to prepare the next one.
struct Leftovers {
    /// The size of the last batch. The next one is likely as large.
    bytes: usize,
    events: usize,
    /// A batch that no reader holds, so that its buffers can be reused.
    reusable: Option<Batch>,
}

impl StreamCore {
    /// Creates a queue for publishers in front of this journal, and returns the writer of that queue. No
    /// event is written until the writer [runs](Writer::run). `epoch` counts the failures of earlier writers.
    pub(super) fn open_queue(self: &Arc<Self>, journal: Journal, epoch: usize) -> Writer {
        // The `Tail` is the handle through which the stream reads the journal, and tells it which events to
        // keep. This journal was just opened, so it must be told.
        *lock(&self.tail) = journal.tail();
        self.update_retention();
        let create = |first_sequence| Queue::new(epoch, first_sequence, self.options.ring);
        let queue = match &self.unwritten {
            // With a write-ahead log, that log decides at which sequence the queue begins.
            Some(unwritten) => unwritten.open_queue(create),
            None => create(journal.next_sequence()),
        };
        let _memory = self.options.memory.charge(Use::Pipelines, self.options.running_bytes());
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
            _memory,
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
    /// Writes until the stream is closed or goes idle, or until the journal fails. The journal is closed or
    /// suspended by then. `activity` tracks how long the stream has been quiet, and is `None` if the stream
    /// never goes idle.
    pub(super) fn run(self, activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let queue = Arc::clone(&self.queue);
        // A panic counts as a failure of the journal: recovery then reads from the disk what is stored.
        // The panic's message has been printed already.
        let stopped = catch_unwind(AssertUnwindSafe(|| self.write_until_stopped(activity)));
        // However the writer has stopped, nobody will write this queue's events any more.
        queue.abandon();
        stopped.unwrap_or_else(|_| Err("the journal's thread panicked".to_owned()))
    }

    /// Writes events. Between two writes, it applies retention and checks whether the stream can go idle,
    /// when those are due.
    fn write_until_stopped(mut self, activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let core = Arc::clone(&self.core);
        let mut retention = RetentionSchedule::new(&core, &self.journal);
        let mut idle_check = activity.map(IdleCheck::new);
        loop {
            let idle_check_at = idle_check.as_ref().map(|check| check.due_at);
            let deadline = [retention.due_at, idle_check_at].into_iter().flatten().min();
            // After a failed write, close the queue at once, so that it accepts no further events.
            let taken = self.write_next(&core, deadline).inspect_err(|_| self.queue.close())?;
            if matches!(taken, Taken::End) {
                // The queue is closed and empty. Some message ids must outlive their events
                // (`Options::keep_ids`). Save those ids for all events now, and not only for the removed
                // ones, because the journal's own thread can remove more events until the journal has closed.
                core.close_kept_ids();
                return Ok(Stopped::Closed);
            }
            if deadline.is_none() {
                // The stream neither applies retention nor goes idle.
                continue;
            }
            let now = Instant::now();
            if retention.is_due(now) {
                self.apply_retention(&mut retention);
            }
            if let Some(check) = &mut idle_check
                && let Some(paused_timers) = check.run_if_due(now, &core, &self.journal)
            {
                return self.go_idle(paused_timers, retention);
            }
        }
    }

    /// Applies retention once, and schedules the next time.
    fn apply_retention(&mut self, schedule: &mut RetentionSchedule) {
        // The round is a counter that rises when the replica's role changes, or a pause of retention ends.
        // `propose_retention` drops the proposal below as outdated if the round has risen since this point.
        let round_at_start = self.core.retention_round();
        // Tell the journal which events it must keep.
        self.core.update_retention();
        // An error can be ignored here. The next write then fails too, which reopens the journal.
        let _ = self.journal.apply_retention();
        // If replicas share their retention, the journal has only reported which events it would remove.
        // Propose that all replicas remove them.
        schedule.reported_end = schedule.expirable_end();
        self.core.propose_retention(schedule.reported_end, round_at_start);
        // For the events that are removed, save the message ids that must outlive them (`Options::keep_ids`),
        // and delete their index files ("runs").
        self.core.save_removed_ids();
        self.core.remove_expired_runs();
        schedule.due_at = schedule.period.map(|period| Instant::now() + period);
    }

    /// Frees what the writer holds, and then suspends the journal. `paused_timers` is the guard that keeps
    /// the stream's timer thread from publishing meanwhile.
    fn go_idle(
        self,
        paused_timers: MutexGuard<'_, ()>,
        retention: RetentionSchedule,
    ) -> Result<Stopped, String> {
        let Self { core, journal, queue, waiting, _memory, .. } = self;
        drop(waiting);
        drop(_memory);
        drop(retention);
        core.suspend(paused_timers, *journal, queue.epoch)
    }

    /// Waits until the deadline for events, and writes them.
    fn write_next(&mut self, core: &StreamCore, deadline: Option<Instant>) -> Result<Taken, String> {
        if let Some(unwritten) = &core.unwritten {
            // The stream has a write-ahead log, so the journal gets only what that log has committed.
            return self.write_committed(unwritten, deadline);
        }
        // A consumer can limit its lag with `Consumer::hold`. Write nothing while one is beyond its limit.
        let consumers_keep_up = core.wait_for_consumers(self.journal.next_sequence(), deadline);
        if !consumers_keep_up {
            return Ok(Taken::Nothing);
        }
        let taken = self.queue.take(&mut self.waiting, core.options.wait, deadline);
        if matches!(taken, Taken::Events) {
            self.write()?;
        }
        Ok(taken)
    }

    /// Writes the waiting events with one sync, and hands their batches to the readers.
    fn write(&mut self) -> Result<(), String> {
        // Events that were published without a time get the current time.
        self.waiting.stamp();
        let first = self.journal.next_sequence();
        let end = self.waiting.batches.last().map_or(first, Batch::end);
        self.append_waiting(end)?;
        // The events are on disk, so give their memory back to the budget.
        self.waiting.reservations.clear();
        let Leftovers { bytes: last_bytes, events: last_events, reusable } = self.hand_to_readers();
        self.announce_sync(first..end);
        // Prepare an empty batch as large as the last one, unless that one was full. The next `Queue::take`
        // swaps `waiting` into the queue, where publishers fill this batch. They then needn't grow a buffer
        // under the queue's lock.
        if last_bytes < FULL_BATCH_BYTES {
            self.waiting.batches.push(Batch::recycle(reusable, last_bytes, last_events));
        }
        // Start updating the key index in the background, if enough has been written since the last update.
        self.index_trigger.end_batch(&self.core);
        Ok(())
    }

    /// Takes the written batches out of `waiting`. They stay in memory if the stream has live consumers.
    /// Returns the size of the last batch, and a batch whose buffers can be reused, if there is one.
    fn hand_to_readers(&mut self) -> Leftovers {
        let batches = &mut self.waiting.batches;
        let bytes = batches.last().map_or(0, Batch::size);
        let events = batches.last().map_or(0, |batch| batch.ends().len());
        let mut reusable = None;
        for batch in batches.drain(..) {
            // The window is the cache of recent batches that live consumers read. It may give a batch back,
            // such as one that it has evicted.
            let freed =
                if self.core.has_live_consumers() { self.core.window.push(batch) } else { Some(batch) };
            reusable = freed.or(reusable);
        }
        Leftovers { bytes, events, reusable }
    }

    /// Records how long these events have waited, and tells the queue and the stream that they are on disk.
    fn announce_sync(&mut self, events: Range<Sequence>) {
        let end = events.end;
        let since = self.waiting.since.take().expect("events are waiting");
        // A "confirmer" is a consumer that replicates the events. With one, they are committed only later,
        // and that wait is measured too.
        self.core.latencies.sync(events, since, self.core.has_confirmer());
        // Free the events' room in the queue first, so that a publisher that learns of the sync finds room
        // for its next events.
        self.queue.release(end);
        self.core.sync_to(end);
    }

    /// Appends the waiting events, which end at `end`, to the journal, and registers their timers. The last
    /// event syncs the journal.
    fn append_waiting(&mut self, end: Sequence) -> Result<(), String> {
        let Self { core, journal, waiting, index_trigger, .. } = self;
        let is_standby = core.is_standby();
        for batch in &waiting.batches {
            assert_eq!(batch.first(), journal.next_sequence(), "the queue has no gaps");
            for (sequence, event) in (batch.first()..).zip(batch.iter()) {
                // A timer is an event that is due at a later time. A leader registers it before the write,
                // because a failed write may still store the event.
                if !is_standby && Event::is_timer(event) {
                    core.timers.add(sequence, event);
                }
                // An event that is "joined" to the next one is stored together with it, or not at all.
                append_event(journal, event, batch.is_joined(sequence), sequence + 1 == end)
                    .map_err(|error| error.to_string())?;
                // A standby fires no timers, and only tracks which of the leader's are pending.
                if is_standby {
                    core.timers.copy(sequence, event);
                }
                index_trigger.add(event);
            }
        }
        assert_eq!(journal.next_sequence(), end, "the journal has every event that is announced as synced");
        Ok(())
    }

    /// Waits until events that the write-ahead log has committed are due for the journal, and writes them.
    /// Writes nothing if the deadline passes first, or if the stream has ended.
    fn write_committed(&mut self, unwritten: &Unwritten, deadline: Option<Instant>) -> Result<Taken, String> {
        let mut batches = Vec::new();
        let taken = unwritten.take_committed(&self.core, &mut batches, deadline);
        let Some(end) = batches.last().map(|batch| batch.end()) else { return Ok(taken) };
        self.append_committed(&batches, end)?;
        // Keep the batches in the window, the cache that live consumers read.
        if self.core.has_live_consumers() {
            for batch in batches {
                self.core.window.push(batch);
            }
        }
        // Readers can get these events from the journal, so `unwritten` may forget them.
        unwritten.set_written(end);
        self.index_trigger.end_batch(&self.core);
        Ok(taken)
    }

    /// Appends the events of these batches that the journal doesn't have yet. The batches end at `end`, and
    /// their last event syncs the journal.
    fn append_committed(&mut self, batches: &[Arc<Batch>], end: Sequence) -> Result<(), String> {
        let Self { journal, index_trigger, .. } = self;
        for batch in batches {
            // If an earlier write of these batches has failed, the journal may already have some of their
            // events. Skip those.
            let stored_count =
                usize::try_from(journal.next_sequence() - batch.first()).expect("there is no gap");
            for (sequence, event) in (batch.first()..).zip(batch.iter()).skip(stored_count) {
                append_event(journal, event, batch.is_joined(sequence), sequence + 1 == end)
                    .map_err(|error| error.to_string())?;
                index_trigger.add(event);
            }
        }
        Ok(())
    }
}
