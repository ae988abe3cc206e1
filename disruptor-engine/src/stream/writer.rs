//! The stream's own thread while the journal is open. It writes the queue's batches, applies retention, and
//! notices when the stream can go idle.
//!
//! The thread takes all waiting events, and writes them with one sync. Further events gather meanwhile, so a
//! slower disk makes larger batches rather than more syncs. Only this thread uses the journal's writer, so
//! retention and going idle happen between two writes.
//!
//! A failed write is never retried here, because the disk may have any part of it. The writer abandons its
//! queue and ends, and `recovery` reads from the disk which events are stored.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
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

impl StreamCore {
    /// Creates a queue for publishers in front of this journal, and returns the writer of that queue. No
    /// event is written until the writer [runs](Writer::run).
    pub(super) fn open_queue(self: &Arc<Self>, journal: Journal, epoch: usize) -> Writer {
        *lock(&self.tail) = journal.tail();
        self.update_retention();
        let create = |base| Queue::new(epoch, base, self.options.ring);
        let queue = match &self.unwritten {
            Some(unwritten) => unwritten.open_queue(create),
            None => create(journal.next_sequence()),
        };
        let _memory = self.options.memory.charge(Use::Pipelines, self.options.running_bytes());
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
    /// suspended by then.
    pub(super) fn run(self, activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let queue = Arc::clone(&self.queue);
        // The panic's message has been printed, and recovery reads what is stored from the disk.
        let stopped = catch_unwind(AssertUnwindSafe(|| self.write_until_stopped(activity)));
        queue.abandon();
        stopped.unwrap_or_else(|_| Err("the journal's thread panicked".to_owned()))
    }

    /// Writes events. Between two writes, it applies retention and checks whether the stream can go idle,
    /// when those are due.
    fn write_until_stopped(mut self, mut activity: Option<&mut Activity>) -> Result<Stopped, String> {
        let core = Arc::clone(&self.core);
        let period = core.retention_period();
        // Retention runs at once, because that may be why the stream was woken, or the disk may be full.
        let mut retention_at = period.map(|_| Instant::now());
        let mut idle_check_at = activity.as_deref().map(Activity::next_check);
        // If replicas share their retention, the journal only reports which events it would remove, and
        // `propose_retention` passes that on. `expirable` is the end of those events at the last report.
        let shared_tail = if core.options.shares_retention { Some(self.journal.tail()) } else { None };
        let mut expirable = 0;
        loop {
            let deadline = retention_at.into_iter().chain(idle_check_at).min();
            match self.write_next(&core, deadline) {
                Ok(Taken::Events | Taken::Nothing) => {}
                Ok(Taken::End) => return Ok(Stopped::Closed),
                Err(reason) => {
                    self.queue.close();
                    return Err(reason);
                }
            }
            if deadline.is_none() {
                continue;
            }
            let now = Instant::now();
            // The journal also checks its size whenever a segment is full, and may then find more to remove.
            let has_surplus = shared_tail.as_ref().is_some_and(|tail| tail.expirable() > expirable);
            if has_surplus || retention_at.is_some_and(|at| at <= now) {
                expirable = self.apply_retention(shared_tail.as_ref());
                retention_at = period.map(|period| Instant::now() + period);
            }
            if let Some(activity) = activity.as_deref_mut()
                && idle_check_at.is_some_and(|at| at <= now)
            {
                if let Some(paused) = core.begin_suspension(activity, &self.journal) {
                    let Self { journal, queue, waiting, _memory, .. } = self;
                    drop(waiting);
                    drop(_memory);
                    drop(shared_tail);
                    return core.suspend(paused, *journal, queue.epoch);
                }
                idle_check_at = Some(activity.next_check());
            }
        }
    }

    /// Runs one round of retention. If replicas share their retention, returns the end of the events that the
    /// journal would remove, as read from `shared_tail`, and otherwise 0.
    fn apply_retention(&mut self, shared_tail: Option<&Tail>) -> Sequence {
        let round = self.core.retention_round();
        self.core.update_retention();
        // An error can be ignored here. The next write then fails too, which reopens the journal.
        let _ = self.journal.apply_retention();
        let expirable = shared_tail.map_or(0, Tail::expirable);
        self.core.propose_retention(expirable, round);
        self.core.remove_expired_runs();
        expirable
    }

    /// Waits until the deadline for events, and writes them.
    fn write_next(&mut self, core: &StreamCore, deadline: Option<Instant>) -> Result<Taken, String> {
        if let Some(unwritten) = &core.unwritten {
            return self.write_committed(unwritten, deadline);
        }
        if !core.wait_for_consumers(self.journal.next_sequence(), deadline) {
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
        self.waiting.stamp();
        let first = self.journal.next_sequence();
        let end = self.waiting.batches.last().map_or(first, Batch::end);
        self.append_waiting(end)?;
        let Self { core, queue, waiting, index_trigger, .. } = self;
        let Waiting { batches, reservations, since, .. } = waiting;
        reservations.clear();
        // The next batch is likely as large as the last one.
        let last_bytes = batches.last().map_or(0, Batch::size);
        let last_events = batches.last().map_or(0, |batch| batch.ends().len());
        let mut reusable = None;
        for batch in batches.drain(..) {
            let freed = if core.has_live_consumers() { core.window.push(batch) } else { Some(batch) };
            reusable = freed.or(reusable);
        }
        core.latencies.sync(first..end, since.take().expect("events are waiting"), core.has_confirmer());
        // Release first, so that a publisher that sees the sync finds the room.
        queue.release(end);
        core.sync_to(end);
        if last_bytes < FULL_BATCH_BYTES {
            // Leave an empty batch in `waiting`, as the buffer for the next events.
            batches.push(Batch::recycle(reusable, last_bytes, last_events));
        }
        index_trigger.end_batch(core);
        Ok(())
    }

    /// Appends the waiting events, which end at `end`, to the journal, and registers their timers. The last
    /// event syncs the journal.
    fn append_waiting(&mut self, end: Sequence) -> Result<(), String> {
        let Self { core, journal, waiting, index_trigger, .. } = self;
        let is_standby = core.is_standby();
        for batch in &waiting.batches {
            assert_eq!(batch.first(), journal.next_sequence(), "the queue has no gaps");
            for (sequence, event) in (batch.first()..).zip(batch.iter()) {
                // The timer is added first, because the event may turn out to be stored although its write
                // failed.
                if !is_standby && Event::is_timer(event) {
                    core.timers.add(sequence, event);
                }
                append_event(journal, event, batch.is_joined(sequence), sequence + 1 == end)
                    .map_err(|error| error.to_string())?;
                if is_standby {
                    core.timers.copy(sequence, event);
                }
                index_trigger.add(event);
            }
        }
        assert_eq!(journal.next_sequence(), end, "the journal has every event that is announced as synced");
        Ok(())
    }

    /// Writes the events that a write-ahead log has committed, once they are due.
    fn write_committed(&mut self, unwritten: &Unwritten, deadline: Option<Instant>) -> Result<Taken, String> {
        let Self { core, journal, index_trigger, .. } = self;
        let mut batches = Vec::new();
        let taken = unwritten.take_committed(core, &mut batches, deadline);
        let Some(end) = batches.last().map(|batch| batch.end()) else { return Ok(taken) };
        for batch in &batches {
            // A journal that failed may have stored a part of the first batch.
            let stored_count =
                usize::try_from(journal.next_sequence() - batch.first()).expect("there is no gap");
            for (sequence, event) in (batch.first()..).zip(batch.iter()).skip(stored_count) {
                append_event(journal, event, batch.is_joined(sequence), sequence + 1 == end)
                    .map_err(|error| error.to_string())?;
                index_trigger.add(event);
            }
        }
        if core.has_live_consumers() {
            for batch in batches {
                core.window.push(batch);
            }
        }
        unwritten.set_written(end);
        index_trigger.end_batch(core);
        Ok(taken)
    }
}
