//! What an agent's thread and the engine tell each other.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use disruptor_runtime::{Monitor, Sequence};

use super::latency::{Latencies, Latency};
use super::usage::{ThreadFiles, ThreadUsage};
use crate::lock::lock;
use crate::stream::StreamCore;

/// Whether an agent takes messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum AgentState {
    /// It handles messages, or waits for them.
    Running,
    /// A [control message](super::Control::Pause) has paused it.
    Paused,
    /// It has failed, and will be created anew after a pause.
    Restarting,
    /// Its thread has ended.
    Stopped,
}

/// The state of an agent, as [`Engine::agents`](super::Engine::agents) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct AgentStatus {
    /// The agent's name, which is also that of its thread. Workers have a number after it, as in `score_2`.
    pub name: String,
    /// Whether it takes messages.
    pub state: AgentState,
    /// The number of messages that it hasn't passed yet. With a durable engine, only committed ones count.
    pub lag: u64,
    /// The number of messages that it has handled since the engine started, with those that came again.
    pub handled: u64,
    /// How many messages it handled per second, over the last second or longer.
    pub per_second: u64,
    /// The sequence of the message that it is handling.
    pub message: Option<Sequence>,
    /// How long it has been handling this message. A long time means that the agent is stuck.
    pub busy_for: Option<Duration>,
    /// How long ago it began its last finished batch of messages.
    pub idle_for: Option<Duration>,
    /// How often it has failed.
    pub errors: u64,
    /// How often it was created anew.
    pub restarts: u64,
    /// The number of messages that it gave up on.
    pub dead: u64,
    /// The reason of its last failure.
    pub last_error: Option<String>,
    /// The number of messages in its [outbox](super::AgentOptions::outbox).
    pub outbox: usize,
    /// The number of messages that it published and that were lost, because its outbox was full.
    pub dropped: u64,
    /// How fast messages reach it.
    pub latency: Option<Latency>,
    /// What its thread uses. Only Linux tells.
    pub thread: Option<ThreadUsage>,
}

/// Finds out how far agents are behind.
#[derive(Clone)]
pub(super) enum Lags {
    Memory(Monitor),
    Durable(Arc<StreamCore>),
}

impl Lags {
    /// Returns the state of each agent.
    pub(super) fn statuses(&self, agents: &[Arc<Shared>]) -> Vec<AgentStatus> {
        let lags: Vec<(String, u64)> = match self {
            Self::Memory(monitor) => {
                monitor.stages().into_iter().map(|it| (it.stage.to_owned(), it.backlog as u64)).collect()
            }
            Self::Durable(core) => {
                let consumers = core.consumers.list(core.signal.committed());
                consumers.into_iter().map(|info| (info.name, info.lag)).collect()
            }
        };
        let lag =
            |agent: &Shared| lags.iter().find(|(name, _)| *name == agent.name).map_or(0, |(_, lag)| *lag);
        agents.iter().map(|agent| agent.status(lag(agent))).collect()
    }
}

#[derive(Debug)]
struct Life {
    state: AgentState,
    restarts: u64,
    last_error: Option<String>,
}

/// Shared by an agent's thread and the engine.
#[derive(Debug)]
pub(super) struct Shared {
    /// The name of the worker. An agent without workers is its own.
    pub(super) name: String,
    /// The name of the agent that it belongs to.
    pub(super) agent: String,
    /// Set once the agent should stop.
    pub(super) stops: AtomicBool,
    started: Instant,
    /// When the agent began its last batch, in nanoseconds after `started`; 0 before the first.
    batch_began: AtomicU64,
    /// When the agent began its last finished batch.
    batch_ended: AtomicU64,
    /// In memory, a pause before this sequence is over.
    resumed: AtomicI64,
    /// The message that the agent is handling, or -1.
    message: AtomicI64,
    handled: AtomicU64,
    errors: AtomicU64,
    dropped: AtomicU64,
    outbox: AtomicUsize,
    /// The number of messages that the agent gave up on.
    dead: AtomicU64,
    /// In memory, the last of these messages.
    last_dead: Mutex<BTreeSet<Sequence>>,
    life: Mutex<Life>,
    /// Announces changes of `life` and `stops`.
    changed: Condvar,
    latencies: Mutex<Latencies>,
    thread: ThreadFiles,
    /// The message at the last look, and when it was first seen.
    last_look: Mutex<(Sequence, Instant)>,
    rate: Mutex<Rate>,
}

/// The speed of an agent, and what it is measured from.
#[derive(Debug)]
struct Rate {
    since: Instant,
    handled: u64,
    per_second: u64,
}

impl Rate {
    fn update(&mut self, handled: u64) -> u64 {
        let elapsed = self.since.elapsed();
        if elapsed >= Duration::from_secs(1) {
            let per_second = (handled - self.handled) as f64 / elapsed.as_secs_f64();
            *self = Self { since: Instant::now(), handled, per_second: per_second.round() as u64 };
        }
        self.per_second
    }
}

impl Shared {
    pub(super) fn new(name: &str, agent: &str, started: Instant) -> Self {
        Self {
            name: name.to_owned(),
            agent: agent.to_owned(),
            stops: AtomicBool::new(false),
            started,
            batch_began: AtomicU64::new(0),
            batch_ended: AtomicU64::new(0),
            resumed: AtomicI64::new(0),
            message: AtomicI64::new(-1),
            handled: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            outbox: AtomicUsize::new(0),
            dead: AtomicU64::new(0),
            last_dead: Mutex::default(),
            life: Mutex::new(Life { state: AgentState::Running, restarts: 0, last_error: None }),
            changed: Condvar::new(),
            latencies: Mutex::new(Latencies::new()),
            thread: ThreadFiles::default(),
            last_look: Mutex::new((-1, Instant::now())),
            rate: Mutex::new(Rate { since: started, handled: 0, per_second: 0 }),
        }
    }

    // All orderings here are Relaxed: each value is read alone. Only the agent's thread writes the counters.

    pub(super) fn begin_thread(&self) {
        self.thread.begin();
    }

    #[inline]
    pub(super) fn stops(&self) -> bool {
        self.stops.load(Ordering::Relaxed)
    }

    /// Tells the agent to stop. Wakes it if it is paused, but not if it waits for a message.
    pub(super) fn stop(&self) {
        self.stops.store(true, Ordering::Relaxed);
        drop(lock(&self.life));
        self.changed.notify_all();
    }

    fn now(&self) -> u64 {
        (self.started.elapsed().as_nanos() as u64).max(1)
    }

    /// Begins a batch, and returns the time in nanoseconds after the start.
    #[inline]
    pub(super) fn begin_batch(&self) -> u64 {
        let now = self.now();
        self.batch_began.store(now, Ordering::Relaxed);
        now
    }

    #[inline]
    pub(super) fn end_batch(&self) {
        // The next batch begins at once in a dense stream, and then reads the clock.
        self.batch_ended.store(self.batch_began.load(Ordering::Relaxed), Ordering::Relaxed);
        self.message.store(-1, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn begin_message(&self, sequence: Sequence) {
        self.message.store(sequence, Ordering::Relaxed);
    }

    pub(super) fn add_handled(&self, messages: u64) {
        self.handled.store(self.handled() + messages, Ordering::Relaxed);
    }

    /// Ends the batch after a failure. Returns the message at which it happened.
    pub(super) fn end_message(&self) -> Option<Sequence> {
        let message = self.message.load(Ordering::Relaxed);
        self.end_batch();
        Some(message).filter(|message| *message >= 0)
    }

    pub(super) fn handled(&self) -> u64 {
        self.handled.load(Ordering::Relaxed)
    }

    pub(super) fn measure(&self, latency: Duration) {
        lock(&self.latencies).add(latency);
    }

    pub(super) fn recent_latency(&self) -> Option<Latency> {
        lock(&self.latencies).recent()
    }

    pub(super) fn set_outbox(&self, messages: usize) {
        self.outbox.store(messages, Ordering::Relaxed);
    }

    pub(super) fn outbox(&self) -> usize {
        self.outbox.load(Ordering::Relaxed)
    }

    pub(super) fn drop_message(&self) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_dead(&self) {
        self.dead.fetch_add(1, Ordering::Relaxed);
    }

    /// In memory, keeps later agents from getting this message. They are at most `ring` messages behind.
    pub(super) fn give_up(&self, message: Sequence, ring: usize) {
        let mut last_dead = lock(&self.last_dead);
        *last_dead = last_dead.split_off(&(message - ring as Sequence));
        last_dead.insert(message);
        drop(last_dead);
        self.count_dead();
    }

    /// Whether the agent gave up on this message, in memory. Call this only once the agent has passed it: the
    /// ring's progress then makes `dead` visible.
    #[inline]
    pub(super) fn gave_up_on(&self, message: Sequence) -> bool {
        self.dead.load(Ordering::Relaxed) > 0 && lock(&self.last_dead).contains(&message)
    }

    pub(super) fn fail(&self, reason: String) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        let mut life = lock(&self.life);
        life.state = AgentState::Restarting;
        life.last_error = Some(reason);
    }

    pub(super) fn restart(&self) {
        let mut life = lock(&self.life);
        life.state = AgentState::Running;
        life.restarts += 1;
    }

    pub(super) fn end(&self) {
        self.set_state(AgentState::Stopped);
    }

    pub(super) fn has_ended(&self) -> bool {
        lock(&self.life).state == AgentState::Stopped
    }

    pub(super) fn is_paused(&self) -> bool {
        lock(&self.life).state == AgentState::Paused
    }

    pub(super) fn set_state(&self, state: AgentState) {
        lock(&self.life).state = state;
        self.changed.notify_all();
    }

    /// Sleeps for this time, or until the agent should stop.
    pub(super) fn pause(&self, time: Duration) {
        let life = lock(&self.life);
        let waits = self.changed.wait_timeout_while(life, time, |_| !self.stops());
        drop(waits.unwrap_or_else(PoisonError::into_inner));
    }

    /// In memory, waits from a pause until [`resume`](Self::resume) ends it, or until the agent should stop.
    pub(super) fn wait_for_resume(&self, pause: Sequence) {
        let mut life = lock(&self.life);
        life.state = AgentState::Paused;
        let waits = |_: &mut Life| self.resumed.load(Ordering::Relaxed) <= pause && !self.stops();
        let mut life = self.changed.wait_while(life, waits).unwrap_or_else(PoisonError::into_inner);
        life.state = AgentState::Running;
    }

    /// In memory, ends all pauses before this sequence, also those that the agent hasn't reached yet.
    pub(super) fn resume(&self, before: Sequence) {
        self.resumed.store(before, Ordering::Relaxed);
        drop(lock(&self.life));
        self.changed.notify_all();
    }

    /// Waits until the agent has ended. Returns false if the deadline comes first.
    pub(super) fn wait_for_end(&self, deadline: Instant) -> bool {
        let life = lock(&self.life);
        let left = deadline.saturating_duration_since(Instant::now());
        let runs = |life: &mut Life| life.state != AgentState::Stopped;
        let (life, _) =
            self.changed.wait_timeout_while(life, left, runs).unwrap_or_else(PoisonError::into_inner);
        life.state == AgentState::Stopped
    }

    fn status(&self, lag: u64) -> AgentStatus {
        let message = Some(self.message.load(Ordering::Relaxed)).filter(|message| *message >= 0);
        let since = |nanos: u64| {
            (nanos > 0).then(|| self.started.elapsed().saturating_sub(Duration::from_nanos(nanos)))
        };
        let in_batch = message.and(since(self.batch_began.load(Ordering::Relaxed)));
        let life = lock(&self.life);
        AgentStatus {
            name: self.name.clone(),
            state: life.state,
            lag,
            handled: self.handled(),
            per_second: lock(&self.rate).update(self.handled()),
            message,
            busy_for: in_batch.map(|in_batch| self.time_of_message(message).min(in_batch)),
            idle_for: since(self.batch_ended.load(Ordering::Relaxed)),
            errors: self.errors.load(Ordering::Relaxed),
            restarts: life.restarts,
            dead: self.dead.load(Ordering::Relaxed),
            last_error: life.last_error.clone(),
            outbox: self.outbox(),
            dropped: self.dropped.load(Ordering::Relaxed),
            latency: lock(&self.latencies).all(),
            thread: self.thread.read(),
        }
    }

    /// Returns how long the present message has been seen, or the time since the last look if it is new.
    /// Reading the clock for each message would cost more than handling it.
    fn time_of_message(&self, message: Option<Sequence>) -> Duration {
        let mut last_look = lock(&self.last_look);
        let (before, at) = *last_look;
        if message == Some(before) {
            return at.elapsed();
        }
        *last_look = (message.unwrap_or(-1), Instant::now());
        at.elapsed()
    }
}
