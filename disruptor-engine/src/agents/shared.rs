//! The state that an agent's thread shares with the engine, besides its progress.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_runtime::{Monitor, Sequence};

use crate::consumer::Stopper;
use crate::lock::lock;
use crate::stream::StreamCore;
use crate::supervise::{AgentState, Latency, LatencyHistogram, Progress, Status, ThreadFiles};

/// How often the baseline for an agent's recent latencies is renewed.
const BASELINE_INTERVAL: Duration = Duration::from_secs(10);

/// The ring or the stream against which a status measures the lag of a worker.
#[derive(Clone)]
pub(super) enum StatusSource {
    Memory(Monitor),
    Durable(Arc<StreamCore>),
}

impl StatusSource {
    pub(super) fn statuses(&self, workers: &[Arc<Shared>]) -> Vec<Status> {
        workers.iter().map(|worker| worker.complete_status(self.progress_status(worker))).collect()
    }

    /// Builds a worker's status from `worker.progress`, and from how far the worker is in the ring or stream.
    fn progress_status(&self, worker: &Shared) -> Status {
        match self {
            Self::Memory(monitor) => {
                let lag = monitor.stage(&worker.name).map_or(0, |stage| stage.backlog as Sequence);
                // `end` is at least `lag`, so that the position can't be negative.
                let end = monitor.published().max(lag);
                worker.progress.status_at(end - lag, end)
            }
            Self::Durable(core) => worker.progress.status_in(core),
        }
    }
}

/// Shared by an agent's thread and the engine.
#[derive(Debug)]
pub(super) struct Shared {
    /// The name of the worker. An agent without workers counts as its own worker.
    pub(super) name: String,
    /// The name of the agent that the worker belongs to.
    pub(super) agent: String,
    pub(super) progress: Arc<Progress>,
    pub(super) thread: ThreadFiles,
    is_told_to_stop: AtomicBool,
    /// Stops the supervisor of a durable agent.
    stopper: Option<Stopper>,
    /// For in-memory engines: every pause message before this sequence has been followed by a resume.
    pauses_ended_before: AtomicI64,
    dropped: AtomicU64,
    outbox_len: AtomicUsize,
    /// For in-memory engines: the agent's most recent dead letters.
    dead_letters: Mutex<BTreeSet<Sequence>>,
    last_seen: Mutex<Sighting>,
    baseline: Mutex<Baseline>,
}

/// What the last status check has seen.
#[derive(Debug)]
struct Sighting {
    /// The message that the agent was handling, if any.
    message: Option<Sequence>,
    /// When a check first saw that message.
    since: Instant,
}

/// An earlier copy of the histogram, from which the recent latencies are counted.
#[derive(Debug)]
struct Baseline {
    latencies: LatencyHistogram,
    copied_at: Instant,
}

// All orderings here are Relaxed, because each value is read independently of the others.
impl Shared {
    pub(super) fn new(name: &str, agent: &str, started: Instant, stopper: Option<Stopper>) -> Self {
        Self {
            name: name.to_owned(),
            agent: agent.to_owned(),
            progress: Arc::new(Progress::since(name, started)),
            thread: ThreadFiles::default(),
            is_told_to_stop: AtomicBool::new(false),
            stopper,
            pauses_ended_before: AtomicI64::new(0),
            dropped: AtomicU64::new(0),
            outbox_len: AtomicUsize::new(0),
            dead_letters: Mutex::default(),
            last_seen: Mutex::new(Sighting { message: None, since: Instant::now() }),
            baseline: Mutex::new(Baseline { latencies: LatencyHistogram::default(), copied_at: started }),
        }
    }

    #[inline]
    pub(super) fn is_told_to_stop(&self) -> bool {
        self.is_told_to_stop.load(Ordering::Relaxed)
    }

    /// Tells the agent to stop. An in-memory agent that waits for a message waits in the ring, so the caller
    /// must also halt the ring.
    pub(super) fn tell_to_stop(&self) {
        self.is_told_to_stop.store(true, Ordering::Relaxed);
        if let Some(stopper) = &self.stopper {
            stopper.stop();
        }
        // Wake the agent if it waits in `Progress::wait`, as a paused one does.
        self.progress.wake();
    }

    /// Returns the percentiles of the recent latencies: those in `histogram` that aren't in `self.baseline`.
    /// The baseline is an earlier copy of the histogram, and is renewed when it is `BASELINE_INTERVAL` old.
    pub(super) fn recent_latency(&self, histogram: &LatencyHistogram) -> Option<Latency> {
        let mut baseline = lock(&self.baseline);
        let latency = histogram.since(&baseline.latencies).summary();
        if baseline.copied_at.elapsed() >= BASELINE_INTERVAL {
            *baseline = Baseline { latencies: histogram.clone(), copied_at: Instant::now() };
        }
        latency
    }

    pub(super) fn set_outbox_len(&self, messages: usize) {
        self.outbox_len.store(messages, Ordering::Relaxed);
    }

    pub(super) fn outbox_len(&self) -> usize {
        self.outbox_len.load(Ordering::Relaxed)
    }

    pub(super) fn count_dropped_output(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a dead letter of an in-memory agent, so that downstream agents skip the message.
    pub(super) fn record_dead_letter(&self, message: Sequence, ring_slots: usize) {
        let mut dead_letters = lock(&self.dead_letters);
        // Downstream agents are at most `ring_slots` messages behind, so forget all older dead letters.
        let oldest_needed = message - ring_slots as Sequence;
        *dead_letters = dead_letters.split_off(&oldest_needed);
        dead_letters.insert(message);
        drop(dead_letters);
        self.progress.count_dead();
    }

    /// Whether an in-memory agent dead-lettered this message.
    ///
    /// Call this only after seeing that the agent's position in the ring is past the message. Before that,
    /// the Relaxed count in `progress.dead()` may be stale.
    #[inline]
    pub(super) fn has_dead_lettered(&self, message: Sequence) -> bool {
        // Check the count first, to avoid the lock if there are no dead letters.
        self.progress.dead() > 0 && lock(&self.dead_letters).contains(&message)
    }

    /// Blocks an in-memory agent that the control message at `paused_at` has paused, until that pause ends or
    /// the agent is told to stop.
    pub(super) fn wait_for_resume(&self, paused_at: Sequence) {
        self.progress.set_state(AgentState::Paused);
        let has_pause_ended = || paused_at < self.pauses_ended_before.load(Ordering::Relaxed);
        self.progress.wait(Duration::MAX, |_| has_pause_ended() || self.is_told_to_stop());
        self.progress.set_state(AgentState::Running);
    }

    /// Resumes an in-memory agent. This cancels every `Pause` message before `sequence`, even one that the
    /// agent hasn't reached yet.
    pub(super) fn end_pauses_before(&self, sequence: Sequence) {
        self.pauses_ended_before.store(sequence, Ordering::Relaxed);
        self.progress.wake();
    }

    /// Waits until the agent has stopped. Returns false if the deadline passes first.
    pub(super) fn wait_until_stopped(&self, deadline: Option<Instant>) -> bool {
        let limit = deadline.map_or(Duration::MAX, |it| it.saturating_duration_since(Instant::now()));
        self.progress.wait(limit, |state| state == AgentState::Stopped)
    }

    /// Takes a status that was built from `self.progress`, and fills in the fields that only `Shared` knows.
    fn complete_status(&self, status: Status) -> Status {
        let time_on_batch = status.busy_for;
        // Report the time spent on the current message instead. Its estimate may be too high, so cap it at
        // the time spent on the whole batch.
        let busy_for = time_on_batch.map(|limit| self.estimate_time_on(status.message).min(limit));
        Status {
            busy_for,
            outbox: self.outbox_len(),
            dropped: self.dropped.load(Ordering::Relaxed),
            thread: self.thread.read(),
            ..status
        }
    }

    /// Estimates how long the agent has been handling `message`, from what earlier calls have seen.
    ///
    /// The agent records no start time, because reading the clock can take longer than handling a message.
    fn estimate_time_on(&self, message: Option<Sequence>) -> Duration {
        let mut last_seen = lock(&self.last_seen);
        if message.is_some() && message == last_seen.message {
            // An earlier call saw the same message, so the agent has been handling it at least since then.
            return last_seen.since.elapsed();
        }
        // This is the first call that sees this message. So the agent began the message after
        // `last_seen.since`, and the result is an upper bound.
        let earliest_start = last_seen.since;
        *last_seen = Sighting { message, since: Instant::now() };
        earliest_start.elapsed()
    }
}
