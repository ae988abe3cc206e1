//! The live counters that the thread of an agent or a stage exposes.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::{AgentState, LatencyHistogram, Status};
use crate::lock::lock;
use crate::stream::{Stream, StreamCore};

/// The value of `Progress::message` while no event is being handled.
const NO_EVENT: Sequence = -1;

/// The live counters of an agent or a stage. Its own thread writes them, and other threads read them as a
/// [`Status`].
#[derive(Debug)]
pub struct Progress {
    name: String,
    started: Instant,
    /// When the last batch began, in nanoseconds after `started`; 0 before the first.
    batch_began: AtomicU64,
    /// The start time of the last batch that has finished. It equals `batch_began` while no batch is running.
    batch_ended: AtomicU64,
    /// The event that is being handled, or `NO_EVENT`.
    message: AtomicI64,
    handled: AtomicU64,
    withheld: AtomicU64,
    dead: AtomicU64,
    /// The number of events that a replay still has to read.
    replaying: AtomicU64,
    life: Mutex<Life>,
    /// Signals changes of `life`, and of any other condition that its waiters check.
    changed: Condvar,
    latencies: Mutex<Latencies>,
    rate: Mutex<Rate>,
}

#[derive(Debug)]
struct Life {
    state: AgentState,
    /// Whether the agent or stage is starting, and may still have to begin a replay.
    is_starting: bool,
    is_halted: bool,
    errors: u64,
    restarts: u64,
    last_error: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct Latencies {
    all: LatencyHistogram,
    last: Option<Duration>,
}

/// The rate in events per second, and the baseline from which it is measured.
#[derive(Debug)]
struct Rate {
    since: Instant,
    handled: u64,
    per_second: u64,
}

impl Rate {
    /// Returns the events per second, given the total number of `handled` events so far. The rate is measured
    /// again only if the last measurement is at least a second old.
    fn update(&mut self, handled: u64) -> u64 {
        let elapsed = self.since.elapsed();
        if elapsed >= Duration::from_secs(1) {
            let per_second = handled.saturating_sub(self.handled) as f64 / elapsed.as_secs_f64();
            *self = Self { since: Instant::now(), handled, per_second: per_second.round() as u64 };
        }
        self.per_second
    }
}

// All orderings here are Relaxed, because each value is read independently and has only one writer.
impl Progress {
    /// Creates the counters for the consumer with this name.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::since(name, Instant::now())
    }

    /// Creates the counters for the consumer with this name. The times of batches, and the first rate of
    /// events per second, are measured from `started`.
    pub(crate) fn since(name: &str, started: Instant) -> Self {
        Self {
            name: name.to_owned(),
            started,
            batch_began: AtomicU64::new(0),
            batch_ended: AtomicU64::new(0),
            message: AtomicI64::new(NO_EVENT),
            handled: AtomicU64::new(0),
            withheld: AtomicU64::new(0),
            dead: AtomicU64::new(0),
            replaying: AtomicU64::new(0),
            life: Mutex::new(Life {
                state: AgentState::Running,
                is_starting: false,
                is_halted: false,
                errors: 0,
                restarts: 0,
                last_error: None,
            }),
            changed: Condvar::new(),
            latencies: Mutex::default(),
            rate: Mutex::new(Rate { since: started, handled: 0, per_second: 0 }),
        }
    }

    /// Records that a batch begins at `now`. Returns that time in nanoseconds after `started`. The result is
    /// at least 1, because 0 in `batch_began` means that no batch has begun.
    #[inline]
    pub(crate) fn begin_batch(&self, now: Instant) -> u64 {
        let elapsed_nanos = (now - self.started).as_nanos() as u64;
        let began_nanos = elapsed_nanos.max(1);
        self.batch_began.store(began_nanos, Ordering::Relaxed);
        began_nanos
    }

    #[inline]
    pub(crate) fn begin_message(&self, sequence: Sequence) {
        self.message.store(sequence, Ordering::Relaxed);
    }

    /// Returns the event that is being handled.
    pub(crate) fn current_message(&self) -> Option<Sequence> {
        Some(self.message.load(Ordering::Relaxed)).filter(|message| *message >= 0)
    }

    /// Records that the batch has ended, and that no event is being handled.
    #[inline]
    pub(crate) fn end_batch(&self) {
        // The batch's start time stands in for its end, because reading the clock again would slow down a
        // busy stream.
        self.batch_ended.store(self.batch_began.load(Ordering::Relaxed), Ordering::Relaxed);
        self.message.store(NO_EVENT, Ordering::Relaxed);
    }

    /// Adds to the counts of the events that were passed on (`handled`), and of those that the task itself
    /// has filtered out or rejected (`withheld`).
    #[inline]
    pub(crate) fn count_events(&self, handled: u64, withheld: u64) {
        // Only one thread writes the counters, so a load and a store suffice.
        self.handled.store(self.handled() + handled, Ordering::Relaxed);
        self.withheld.store(self.withheld.load(Ordering::Relaxed) + withheld, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    pub(crate) fn count_dead(&self) {
        self.dead.fetch_add(1, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn dead(&self) -> u64 {
        self.dead.load(Ordering::Relaxed)
    }

    /// Sets how many events a replay still has to read. The status includes them in the lag. A negative
    /// number counts as 0.
    pub(super) fn set_replay_lag(&self, events: Sequence) {
        self.replaying.store(events.max(0).unsigned_abs(), Ordering::Relaxed);
    }

    pub(crate) fn set_starting(&self, is_starting: bool) {
        lock(&self.life).is_starting = is_starting;
    }

    /// Whether the agent or stage is still starting, so that its status doesn't yet include the events to
    /// replay.
    pub(crate) fn is_starting(&self) -> bool {
        lock(&self.life).is_starting
    }

    /// Records that `events` events have each had this latency.
    pub fn measure(&self, latency: Duration, events: u64) {
        let mut latencies = lock(&self.latencies);
        latencies.all.record(latency, events);
        latencies.last = Some(latency);
    }

    /// Sets the last error without counting a failure.
    pub fn set_error(&self, reason: String) {
        lock(&self.life).last_error = Some(reason);
    }

    /// Counts a failure that doesn't interrupt the task.
    pub(super) fn count_error(&self, reason: String) {
        let mut life = lock(&self.life);
        life.errors += 1;
        life.last_error = Some(reason);
    }

    /// Ends the batch with a failure. `halts` says whether an operator must intervene.
    pub(crate) fn fail(&self, reason: String, halts: bool) {
        self.end_batch();
        let mut life = lock(&self.life);
        // A halted task is `Restarting` too, because it is retried until the operator has intervened.
        life.state = AgentState::Restarting;
        life.is_halted = halts;
        life.last_error = Some(reason);
        life.errors += 1;
    }

    /// Records that the agent or stage runs again after a failure.
    pub(crate) fn record_restart(&self) {
        let mut life = lock(&self.life);
        life.state = AgentState::Running;
        life.is_halted = false;
        life.restarts += 1;
    }

    pub(crate) fn state(&self) -> AgentState {
        lock(&self.life).state
    }

    /// Sets the state. The owner of the supervisor sets [`AgentState::Stopped`] after dropping the
    /// supervisor.
    pub fn set_state(&self, state: AgentState) {
        lock(&self.life).state = state;
        self.changed.notify_all();
    }

    /// Makes the threads in [`wait`](Self::wait) check their condition again.
    pub(crate) fn wake(&self) {
        // Taking the lock ensures that no waiter is between its check and its sleep.
        drop(lock(&self.life));
        self.changed.notify_all();
    }

    /// Waits until `is_over` returns true. Returns false on a timeout.
    pub(crate) fn wait(&self, limit: Duration, is_over: impl Fn(AgentState) -> bool) -> bool {
        let waited = self.changed.wait_timeout_while(lock(&self.life), limit, |life| !is_over(life.state));
        let (_life, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
        !timeout.timed_out()
    }

    /// Returns the status, with the position and the counts that the consumer has in this stream.
    #[must_use]
    pub fn status(&self, stream: &Stream) -> Status {
        self.status_in(stream.core())
    }

    /// Returns the status, with the position and the `counts` that `stream` has for this consumer. Both are 0
    /// if `stream` has none.
    pub(crate) fn status_in(&self, stream: &StreamCore) -> Status {
        let (position, counts) =
            stream.consumers.get(&self.name).and_then(|it| it.position_and_counts()).unwrap_or_default();
        // `status_at` reads the counters in `self`, such as `handled`. It must run after the position is
        // read, because a batch updates those counters before it moves the position.
        Status { counts, ..self.status_at(position, stream.signal.committed()) }
    }

    /// Returns the status for this position. `end` is the sequence after the last event.
    ///
    /// `counts`, `outbox`, `dropped` and `thread` aren't known here, so they are left empty. A caller that
    /// has them fills them in.
    pub(crate) fn status_at(&self, position: Sequence, end: Sequence) -> Status {
        let message = self.current_message();
        let handled = self.handled();
        let Latencies { all: histogram, last: last_latency } = lock(&self.latencies).clone();
        let latency = histogram.summary();
        let life = lock(&self.life);
        Status {
            name: self.name.clone(),
            state: life.state,
            position: position.unsigned_abs(),
            counts: Default::default(),
            lag: (end - position).max(0).unsigned_abs() + self.replaying.load(Ordering::Relaxed),
            handled,
            withheld: self.withheld.load(Ordering::Relaxed),
            per_second: lock(&self.rate).update(handled),
            message,
            busy_for: if message.is_some() { self.time_since(&self.batch_began) } else { None },
            idle_for: self.time_since(&self.batch_ended),
            errors: life.errors,
            restarts: life.restarts,
            dead: self.dead(),
            last_error: life.last_error.clone(),
            halted: if life.is_halted { life.last_error.clone() } else { None },
            outbox: 0,
            dropped: 0,
            latency,
            last_latency,
            histogram,
            thread: None,
        }
    }

    /// Returns how long ago `batch_began` or `batch_ended` was, or `None` if there was no such batch yet.
    fn time_since(&self, batch_time: &AtomicU64) -> Option<Duration> {
        let nanos_after_start = batch_time.load(Ordering::Relaxed);
        (nanos_after_start != 0)
            .then(|| self.started.elapsed().saturating_sub(Duration::from_nanos(nanos_after_start)))
    }
}
