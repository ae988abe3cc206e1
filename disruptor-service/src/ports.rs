//! The data that the stages of one run share with the service's own threads.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use disruptor_engine::{Position, Receipt};
use disruptor_journal::Sequence;
use disruptor_pipeline::HandlerResult;

use crate::declaration::{StageInfo, StageKind};
use crate::failure::Failure;
use crate::isolation::{Guard, Isolation};
use crate::outputs::Produced;
use crate::replies::Replies;
use crate::sequencer::Cursor;
use crate::sync::{Waker, lock};
use crate::timers::NEVER;

/// A query, which takes the state and the last sequence that the state includes.
pub(crate) type Query = Box<dyn FnOnce(&dyn Any, Sequence) + Send>;

/// Encodes a frozen copy of a worker's state.
pub(crate) type Frozen = Box<dyn FnOnce() -> Result<Vec<u8>, String> + Send>;

/// A message to the thread that writes snapshots. Only one snapshot is in progress at a time.
pub(crate) enum Part {
    /// A snapshot starts. If `is_logged`, the other replicas take a snapshot at the same sequence.
    Begin { cursor: Cursor, is_logged: bool },
    /// The state of the worker with this index in [`Ports::workers`].
    State { worker: usize, frozen: Frozen, pause: Duration },
    /// An effect has handled every call before the snapshot.
    Effect,
    /// The collector's state, and the receipt of the last output before the snapshot.
    Collector { replies: Replies, produced: Produced, receipt: Option<Receipt> },
    /// The run is over.
    End,
}

/// Connects one worker of a stage with state.
pub(crate) struct Port {
    /// The stage's index in the declaration.
    pub(crate) stage: usize,
    pub(crate) worker: usize,
    /// Encoded outputs that the collector hasn't taken yet. The worker adds an entry's outputs before it
    /// releases the entry's slot to downstream stages.
    pub(crate) outputs: Mutex<Vec<u8>>,
    pub(crate) queries: Mutex<Vec<Query>>,
    /// The due time of the worker's first timer.
    due: AtomicU64,
    timers: AtomicUsize,
}

impl Port {
    /// Returns the due time of the worker's first timer, and the number of its timers.
    pub(crate) fn timers(&self) -> (u64, usize) {
        // Relaxed: the numbers guard no other data.
        (self.due.load(Ordering::Relaxed), self.timers.load(Ordering::Relaxed))
    }
}

/// Connects a stage with an effect.
pub(crate) struct EffectPort {
    pub(crate) stage: usize,
    /// The effect has handled every entry below this position.
    pub(crate) position: Option<Position>,
    /// Replaces the stored position in a simulation, or in a process that doesn't own the log.
    unstored: AtomicI64,
    /// True on a standby while the leader runs a build without this effect.
    pub(crate) is_unknown_to_leader: Flag,
    /// The effect's last error. The error stops the service only if the stage's `on_error` policy says so.
    pub(crate) error: Mutex<Option<Failure>>,
}

impl EffectPort {
    pub(crate) fn new(stage: usize, position: Option<Position>) -> Self {
        let (unstored, is_unknown_to_leader, error) = Default::default();
        Self { stage, position, unstored, is_unknown_to_leader, error }
    }

    /// Returns the sequence below which the effect has handled every entry.
    pub(crate) fn next(&self) -> Sequence {
        // Relaxed: the position guards no other data.
        self.position.as_ref().map_or_else(|| self.unstored.load(Ordering::Relaxed), Position::get)
    }

    /// Moves the position forward, in memory only.
    #[inline]
    pub(crate) fn advance(&self, next: Sequence) {
        match &self.position {
            Some(position) => position.advance(next),
            // Relaxed: the position guards no other data.
            None => _ = self.unstored.fetch_max(next, Ordering::Relaxed),
        }
    }
}

/// The other processes of a run. Each process has its own ports, and this trait copies data between the
/// processes' ports.
pub(crate) trait Peers: Any + Send + Sync {
    /// Returns true in a process that only runs stages, and false in the process with the log.
    fn is_stage_process(&self) -> bool;

    /// In a stage process, sends the data that the stages have added to `ports`. A stage calls this before it
    /// releases its slots, so a slot's outputs are available to the main process by the time it sees the
    /// slot.
    fn send(&self, _ports: &Ports) -> HandlerResult {
        Ok(())
    }

    /// In the main process, adds everything that the stage processes have sent so far to `ports`.
    fn receive(&self, _ports: &Ports) {}

    /// In the main process, returns true if a stage process runs this stage.
    fn runs(&self, _stage: usize) -> bool {
        false
    }

    /// In the main process, returns true if the ring has stopped because a process died.
    fn is_death(&self, _failure: &disruptor_pipeline::Failure) -> bool {
        false
    }
}

/// The values that exist once for each service, rather than once for each run.
#[derive(Debug, Default)]
pub(crate) struct Signals {
    /// Wakes the supervisor.
    pub(crate) supervisor: Waker,
    pub(crate) leads: Flag,
    pub(crate) isolation: Mutex<Option<Arc<dyn Isolation>>>,
}

impl Signals {
    /// Returns the guard of a stage. The decoder of the inputs has an empty name.
    pub(crate) fn guard(&self, stage: &str) -> Guard {
        Guard::new(lock(&self.isolation).clone(), stage)
    }

    /// Calls a method of the service's isolation, if the service has one.
    pub(crate) fn with_isolation<T>(&self, call: impl FnOnce(&dyn Isolation) -> T) -> Option<T> {
        let isolation = lock(&self.isolation).clone();
        isolation.map(|isolation| call(&*isolation))
    }
}

/// A flag that guards no other data. A thread that needs to see a change promptly is woken separately.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    #[inline]
    pub(crate) fn get(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.load(Ordering::Relaxed)
    }

    /// Sets the flag, and returns its previous value.
    pub(crate) fn set(&self, value: bool) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.swap(value, Ordering::Relaxed)
    }
}

/// A number that guards no other data.
#[derive(Debug, Default)]
pub(crate) struct Number(AtomicI64);

impl Number {
    #[inline]
    pub(crate) fn get(&self) -> i64 {
        // Relaxed: the number guards no other data.
        self.0.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn set(&self, value: i64) {
        // Relaxed: the number guards no other data.
        self.0.store(value, Ordering::Relaxed);
    }
}

pub(crate) struct Ports {
    pub(crate) signals: Arc<Signals>,
    pub(crate) workers: Vec<Port>,
    pub(crate) effects: Vec<EffectPort>,
    /// Set if the run has several processes.
    pub(crate) peers: OnceLock<Arc<dyn Peers>>,
    pub(crate) parts: Sender<Part>,
    /// The hash records whose slots haven't reached the collector yet.
    pub(crate) hash_records: Mutex<VecDeque<Vec<u8>>>,
    /// The receipt of the last published output.
    pub(crate) last_output: Mutex<Option<Receipt>>,
    /// True once this replica is the leader and has replayed its log.
    pub(crate) is_live: Flag,
    pub(crate) is_stopping: Flag,
    pub(crate) is_snapshotting: Flag,
    /// Asks the collector to write its hashes to the log.
    pub(crate) wants_hashes: Flag,
    /// The number of calls and ticks that the collector has seen in this run.
    pub(crate) work: Number,
    pub(crate) outputs: Number,
    /// The first entry whose outputs differ from the stored outputs, among the entries that have no hash in
    /// the log.
    pub(crate) mismatch: Number,
    /// The version that applies to the latest entry.
    pub(crate) version: Number,
    /// The collector wakes the supervisor once it has processed the log up to this sequence.
    pub(crate) wake_at_sequence: Number,
    /// The collector wakes the supervisor once `work` reaches this number.
    pub(crate) wake_at_work: Number,
    /// The time until which the supervisor sleeps. A timer that is due earlier wakes it.
    sleeps_until: AtomicU64,
    failure: Mutex<Option<Failure>>,
}

impl Ports {
    pub(crate) fn new(
        stages: &[StageInfo],
        effects: Vec<EffectPort>,
        signals: Arc<Signals>,
        parts: Sender<Part>,
    ) -> Self {
        let stateful = stages.iter().enumerate().filter(|(_, info)| info.kind == StageKind::State);
        let workers = stateful.flat_map(|(stage, info)| {
            (0..info.workers).map(move |worker| Port {
                stage,
                worker,
                outputs: Mutex::default(),
                queries: Mutex::default(),
                due: AtomicU64::new(NEVER),
                timers: AtomicUsize::new(0),
            })
        });
        Self {
            signals,
            workers: workers.collect(),
            effects,
            peers: OnceLock::new(),
            parts,
            hash_records: Mutex::default(),
            last_output: Mutex::default(),
            is_live: Flag::default(),
            is_stopping: Flag::default(),
            is_snapshotting: Flag::default(),
            wants_hashes: Flag::default(),
            work: Number::default(),
            outputs: Number::default(),
            mismatch: Number(Sequence::MAX.into()),
            version: Number::default(),
            wake_at_sequence: Number(Sequence::MAX.into()),
            wake_at_work: Number(i64::MAX.into()),
            sleeps_until: AtomicU64::new(0),
            failure: Mutex::default(),
        }
    }

    /// Adds everything that stages in other processes have sent so far.
    pub(crate) fn receive(&self) {
        if let Some(peers) = self.peers.get() {
            peers.receive(self);
        }
    }

    pub(crate) fn is_stage_process(&self) -> bool {
        self.peers.get().is_some_and(|peers| peers.is_stage_process())
    }

    /// Returns the index in [`workers`](Self::workers) of a stage's worker.
    pub(crate) fn worker(&self, stage: usize, worker: usize) -> usize {
        let port = self.workers.iter().position(|port| (port.stage, port.worker) == (stage, worker));
        port.expect("the declaration lists this worker")
    }

    /// Stops the run. If several stages fail, the failure with the lowest sequence is reported.
    #[cold]
    pub(crate) fn fail(&self, failure: Failure) {
        let order = |failure: &Failure| failure.sequence.unwrap_or(Sequence::MAX);
        let mut first = lock(&self.failure);
        if first.as_ref().is_none_or(|first| order(&failure) < order(first)) {
            *first = Some(failure);
        }
        self.signals.supervisor.wake();
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        lock(&self.failure).clone()
    }

    /// Sends a part of a snapshot. If the run has ended, the part is discarded.
    pub(crate) fn contribute(&self, part: Part) {
        let _ = self.parts.send(part);
    }

    /// Publishes the number of a worker's timers, and the time at which the first timer is due.
    pub(crate) fn set_timers(&self, worker: usize, due: u64, count: usize) {
        let port = &self.workers[worker];
        // Relaxed: the count is only for the status, and only this worker writes `due`.
        port.timers.store(count, Ordering::Relaxed);
        if port.due.load(Ordering::Relaxed) == due {
            return;
        }
        // SeqCst: pairs with `next_due`. Either the supervisor sees this due time, or this worker sees that the
        // supervisor would sleep past it.
        port.due.store(due, Ordering::SeqCst);
        if due < self.sleeps_until.load(Ordering::SeqCst) {
            self.signals.supervisor.wake();
        }
    }

    /// Returns the due time of the first timer. If a timer is set after this call and is due before
    /// `sleeps_until`, setting it wakes the supervisor.
    pub(crate) fn next_due(&self, sleeps_until: u64) -> u64 {
        // SeqCst: pairs with `set_timers`.
        self.sleeps_until.store(sleeps_until, Ordering::SeqCst);
        self.workers.iter().map(|port| port.due.load(Ordering::SeqCst)).min().unwrap_or(NEVER)
    }

    pub(crate) fn timers(&self) -> usize {
        self.workers.iter().map(|port| port.timers().1).sum()
    }
}
