//! The state that an agent's thread shares with the engine, besides its progress.
//!
//! An *in-memory* agent is a stage of a ring, and a *durable* agent consumes a stream. A message is
//! identified by its sequence.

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

/// Computes the lag of agents.
#[derive(Clone)]
pub(super) enum Lags {
    Memory(Monitor),
    Durable(Arc<StreamCore>),
}

impl Lags {
    /// Returns the status of each agent.
    pub(super) fn statuses(&self, agents: &[Arc<Shared>]) -> Vec<Status> {
        let status = |agent: &Arc<Shared>| match self {
            Self::Memory(monitor) => {
                // The ring's monitor has a stage with the agent's name. Its backlog is the agent's lag.
                let backlog = monitor.stage(&agent.name).map_or(0, |stage| stage.backlog as Sequence);
                // The `max` keeps `position` from being negative.
                let end = monitor.published().max(backlog);
                let position = end - backlog;
                agent.complete(agent.progress.status_at(position, end))
            }
            Self::Durable(core) => agent.complete(agent.progress.status_in(core)),
        };
        agents.iter().map(status).collect()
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
    stops: AtomicBool,
    /// Stops the supervisor of a durable agent.
    stopper: Option<Stopper>,
    /// For in-memory engines: every pause message before this sequence has been followed by a resume.
    resumed: AtomicI64,
    dropped: AtomicU64,
    outbox: AtomicUsize,
    /// For in-memory engines: the agent's most recent dead letters.
    recent_dead: Mutex<BTreeSet<Sequence>>,
    last_look: Mutex<Look>,
    baseline: Mutex<Baseline>,
}

/// What the last status check has seen.
#[derive(Debug)]
struct Look {
    /// The message that the agent was handling, or -1.
    message: Sequence,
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
            stops: AtomicBool::new(false),
            stopper,
            resumed: AtomicI64::new(0),
            dropped: AtomicU64::new(0),
            outbox: AtomicUsize::new(0),
            recent_dead: Mutex::default(),
            last_look: Mutex::new(Look { message: -1, since: Instant::now() }),
            baseline: Mutex::new(Baseline { latencies: LatencyHistogram::default(), copied_at: started }),
        }
    }

    #[inline]
    pub(super) fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Tells the agent to stop. An in-memory agent that waits for a message waits in the ring, so the caller
    /// must also halt the ring.
    pub(super) fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
        if let Some(stopper) = &self.stopper {
            stopper.stop();
        }
        // Wake the agent if it waits in `Progress::wait`, as a paused one does.
        self.progress.wake();
    }

    /// Returns the percentiles of the latencies that `all`, the agent's cumulative histogram, has gained
    /// since the baseline was copied. If that copy is older than `BASELINE_INTERVAL`, `all` then replaces it.
    pub(super) fn recent_latency(&self, all: &LatencyHistogram) -> Option<Latency> {
        let mut baseline = lock(&self.baseline);
        let latency = all.since(&baseline.latencies).summary();
        if baseline.copied_at.elapsed() >= BASELINE_INTERVAL {
            *baseline = Baseline { latencies: all.clone(), copied_at: Instant::now() };
        }
        latency
    }

    /// Records, for the status, how many of the agent's outputs are waiting to be published.
    pub(super) fn set_outbox(&self, messages: usize) {
        self.outbox.store(messages, Ordering::Relaxed);
    }

    pub(super) fn outbox(&self) -> usize {
        self.outbox.load(Ordering::Relaxed)
    }

    /// Counts an output that was dropped because the agent's outbox was full.
    pub(super) fn drop_message(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    /// Records a dead letter of an in-memory agent. Downstream agents ask `gave_up_on`, and skip the message.
    pub(super) fn give_up(&self, message: Sequence, ring_slots: usize) {
        let mut recent_dead = lock(&self.recent_dead);
        // Downstream agents are at most `ring_slots` messages behind, so forget all older dead letters.
        let oldest_needed = message - ring_slots as Sequence;
        *recent_dead = recent_dead.split_off(&oldest_needed);
        recent_dead.insert(message);
        drop(recent_dead);
        self.progress.count_dead();
    }

    /// Whether an in-memory agent dead-lettered this message. The caller must have seen in the agent's
    /// progress word that the agent is past the message. Otherwise the Relaxed count `dead` may be stale.
    #[inline]
    pub(super) fn gave_up_on(&self, message: Sequence) -> bool {
        // Checking the count first spares an agent without dead letters the lock.
        self.progress.dead() > 0 && lock(&self.recent_dead).contains(&message)
    }

    /// Blocks a paused in-memory agent until [`resume`](Self::resume) ends the pause, or until the agent is
    /// told to stop. `pause` is the sequence of the control message that has paused the agent.
    pub(super) fn wait_for_resume(&self, pause: Sequence) {
        self.progress.set_state(AgentState::Paused);
        self.progress.wait(Duration::MAX, |_| self.resumed.load(Ordering::Relaxed) > pause || self.stops());
        self.progress.set_state(AgentState::Running);
    }

    /// Ends all of an in-memory agent's pauses before this sequence, including pauses that the agent hasn't
    /// reached yet.
    pub(super) fn resume(&self, before: Sequence) {
        self.resumed.store(before, Ordering::Relaxed);
        self.progress.wake();
    }

    /// Waits until the agent has stopped. Returns false if the deadline passes first.
    pub(super) fn wait_for_end(&self, deadline: Option<Instant>) -> bool {
        let limit = deadline.map_or(Duration::MAX, |it| it.saturating_duration_since(Instant::now()));
        self.progress.wait(limit, |state| state == AgentState::Stopped)
    }

    /// Completes a status from `progress` with the fields that only `Shared` knows.
    fn complete(&self, status: Status) -> Status {
        // `status.busy_for` is the time spent on the whole batch so far. Narrow it down to the current
        // message. `time_of_message` may overestimate, so cap it at the batch's time.
        let busy_for = status.busy_for.map(|batch_time| self.time_of_message(status.message).min(batch_time));
        Status {
            busy_for,
            outbox: self.outbox(),
            dropped: self.dropped.load(Ordering::Relaxed),
            thread: self.thread.read(),
            ..status
        }
    }

    /// Estimates how long the agent has been handling `message`, from what the status checks have seen, and
    /// records this check. The agent doesn't record a start time, because reading the clock can take longer
    /// than handling a message.
    fn time_of_message(&self, message: Option<Sequence>) -> Duration {
        let mut last_look = lock(&self.last_look);
        if message == Some(last_look.message) {
            // An earlier check saw the same message, so the agent has been at it at least since then.
            return last_look.since.elapsed();
        }
        // -1 stands for no message. A check without a message never takes the branch above.
        let this_look = Look { message: message.unwrap_or(-1), since: Instant::now() };
        let earlier_look = std::mem::replace(&mut *last_look, this_look);
        // This check is the first to see the message. The agent began it after `earlier_look`, so the time
        // since then is an upper bound.
        earlier_look.since.elapsed()
    }
}
