//! The data that the stages of one run share with the service's own threads.

use std::any::Any;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use disruptor_engine::{Position, Receipt};
use disruptor_journal::Sequence;
use disruptor_pipeline::HandlerResult;

use super::effect_port::EffectPort;
use super::parts::Part;
use super::queries::Desk;
use super::side_run::SideRun;
use super::signals::Signals;
use crate::base::declaration::{Declaration, StageKind};
use crate::base::failure::{Failure, RunError};
use crate::base::identity::{Identities, Identity};
use crate::base::relaxed::{Flag, Number};
use crate::base::status::Warning;
use crate::base::sync::{ThreadWaker, lock};
use crate::channels::ChannelPorts;
use crate::handler::stopwatch::HandlerTime;
use crate::sessions::Sessions;
use crate::snapshot::{CloneCost, Usage};
use crate::stored::entry::{ClientCall, Entry, OwnCall};
use crate::stored::timers::{self, Due, DueCall, NEVER, Offer};

/// The part of the ports that belongs to one worker of a stateful stage.
#[derive(Default)]
pub(crate) struct Port {
    /// The stage's index in the declaration.
    pub(crate) stage: usize,
    pub(crate) worker: usize,
    /// Encoded outputs that the collector hasn't taken yet. The worker adds an entry's outputs before it
    /// releases the entry's slot to downstream stages.
    pub(crate) outputs: Mutex<Vec<u8>>,
    pub(crate) query_desk: Desk,
    /// The worker's answer to the last marker that asked for scheduled calls.
    pub(crate) offer: Mutex<Option<Offer>>,
    /// Identifies the worker's first scheduled call: it is the timer's id mixed with the worker's seed,
    /// because workers may use the same ids. It is written before the worker releases a slot.
    pub(crate) first_call_timer: Number,
    /// Set by a worker that gets a call before its stage has started. `Machine::route` reads it, to learn
    /// which workers get an input without running their handlers.
    pub(crate) has_ignored_call: Flag,
    /// The time that the worker has spent in its batches.
    pub(crate) busy_nanos: Number,
    /// When the worker's first plain timer is due.
    plain_due: AtomicU64,
    /// When the worker's first scheduled call is due.
    call_due: AtomicU64,
    timer_count: AtomicUsize,
}

impl Port {
    pub(crate) fn due(&self) -> Due {
        // SeqCst: pairs with `set_timers`.
        let plain = self.plain_due.load(Ordering::SeqCst);
        let call = self.call_due.load(Ordering::SeqCst);
        Due { plain, call }
    }

    fn has_calls_due(&self, until: u64) -> bool {
        self.due().call <= until
    }

    /// Whether the worker's offer for `until` is up to date.
    fn has_offered(&self, until: u64, next: Sequence) -> bool {
        // The worker must have handled all entries below `next`, because any of them may cancel a call.
        lock(&self.offer).as_ref().is_some_and(|offer| offer.until == until && offer.next >= next)
    }

    pub(crate) fn timer_count(&self) -> usize {
        // Relaxed: the count guards no other data.
        self.timer_count.load(Ordering::Relaxed)
    }
}

/// The other processes of a run. Each process has its own ports, and this trait copies data between the
/// processes' ports.
pub(crate) trait Peers: Any + Send + Sync {
    /// Returns true in a process that only runs stages, and false in the process with the log.
    fn is_stage_process(&self) -> bool;

    /// In a stage process, sends the main process the data that the stages have added to `ports`. The
    /// default, which the main process uses, does nothing.
    ///
    /// A stage calls this before it releases its slots. So when the main process sees a slot, the slot's
    /// outputs are available too.
    fn send_changes(&self, _ports: &Ports) -> HandlerResult {
        Ok(())
    }

    /// In the main process, adds everything that the stage processes have sent so far to `ports`.
    fn receive(&self, _ports: &Ports) {}

    /// In the main process, sends the stage processes an identity, before its slot is published.
    fn send_identity(&self, _identity: &Identity) {}

    /// In the main process, returns true if a stage process runs this stage.
    fn runs(&self, _stage: usize) -> bool {
        false
    }

    /// In the main process, returns true if the ring has stopped because a process died.
    fn is_death(&self, _failure: &disruptor_pipeline::Failure) -> bool {
        false
    }
}

/// An owned [`HashRecord`](crate::stored::entry::HashRecord).
#[derive(Default)]
pub(crate) struct QueuedRecord {
    pub(crate) bytes: Vec<u8>,
    pub(crate) schedule_hash: Option<u32>,
}

/// What the stages of one run share with the service's own threads. Each process of the run has its own.
#[derive(Default)]
pub(crate) struct Ports {
    pub(crate) signals: Arc<Signals>,
    pub(crate) workers: Vec<Port>,
    pub(crate) effects: Arc<[EffectPort]>,
    /// For each stage of the declaration.
    pub(crate) handler_times: Vec<Arc<HandlerTime>>,
    pub(crate) side_run: SideRun,
    /// True if a [side run](crate::ring::side_run) runs the effects instead of this run.
    pub(crate) has_side_run: Flag,
    /// Set if the run has several processes.
    pub(crate) peers: OnceLock<Arc<dyn Peers>>,
    /// Leads to the thread that assembles snapshots. `new` always sets it.
    parts: Option<Sender<Part>>,
    /// The hash records whose slots haven't reached the collector yet.
    pub(crate) hash_records: Mutex<VecDeque<QueuedRecord>>,
    /// The same for the calls that name their client.
    pub(crate) client_calls: Mutex<VecDeque<ClientCall>>,
    pub(crate) identities: Arc<Identities>,
    pub(crate) sessions: Arc<Mutex<Sessions>>,
    pub(crate) channels: ChannelPorts,
    pub(crate) last_output_receipt: Mutex<Option<Receipt>>,
    /// True once this replica is the leader and has replayed its log.
    pub(crate) is_live: Flag,
    pub(crate) is_stopping: Flag,
    /// True once the run no longer waits for its stages, so that another run may have begun.
    pub(crate) has_ended: Flag,
    pub(crate) is_snapshotting: Flag,
    /// True if a replay computes the states of the snapshot in progress. It is set before that slot is
    /// published.
    pub(crate) is_snapshot_by_replay: Flag,
    pub(crate) is_replaying: Flag,
    /// The number of entries that this run's replays have handled.
    pub(crate) replayed_entries: Number,
    /// True in such a replay. A snapshot takes its states, so that no third copy is needed.
    pub(crate) moves_states_into_snapshot: Flag,
    pub(crate) clone_cost: Mutex<CloneCost>,
    /// Asks the collector to write its hashes to the log.
    pub(crate) must_log_all_hashes: Flag,
    /// Set while another program may take over. A reply then waits for the commit of its hash.
    pub(crate) commits_hashes_first: Flag,
    /// The first entry that the leader's hashes in the log haven't covered yet.
    pub(crate) first_unhashed: Number,
    /// The latest time of a processed entry.
    pub(crate) time: Number,
    /// Set once the run's threads are told to stop.
    pub(crate) is_ending: Flag,
    /// The number of calls and ticks that the collector has seen in this run.
    pub(crate) calls_and_ticks: Number,
    pub(crate) output_count: Number,
    /// The first entry whose outputs differ from the stored outputs, among the entries that have no hash in
    /// the log.
    pub(crate) first_mismatch: Number,
    /// See [`Manifest::strict_from`](crate::stored::manifest::Manifest::strict_from). It is set before that
    /// entry reaches the log.
    pub(crate) strict_from: Number,
    /// The number of tentative calls that didn't count.
    pub(crate) void_calls: Number,
    /// Wakes the thread that runs queries.
    pub(crate) query_thread: ThreadWaker,
    pub(crate) warnings: Mutex<Vec<Warning>>,
    /// The version that applies to the latest entry.
    pub(crate) version: Number,
    /// The collector wakes the supervisor once it has processed the log up to this sequence.
    pub(crate) wake_at_sequence: Number,
    /// The collector wakes the supervisor once `calls_and_ticks` reaches this number.
    pub(crate) wake_at_calls_and_ticks: Number,
    /// The time until which the supervisor sleeps. A timer that is due earlier wakes it.
    sleeps_until: AtomicU64,
    error: Mutex<Option<RunError>>,
}

impl Ports {
    pub(crate) fn effect_positions(&self) -> impl Iterator<Item = &Position> {
        self.effects.iter().filter_map(|effect| effect.stored_position.as_ref())
    }

    pub(crate) fn new<D: Declaration>(
        effects: Arc<[EffectPort]>,
        sessions: Sessions,
        signals: Arc<Signals>,
        parts: Sender<Part>,
    ) -> Self {
        let stateful = D::STAGES.iter().enumerate().filter(|(_, info)| info.kind == StageKind::State);
        let workers = stateful.flat_map(|(stage, info)| {
            (0..info.workers).map(move |worker| Port {
                stage,
                worker,
                plain_due: AtomicU64::new(NEVER),
                call_due: AtomicU64::new(NEVER),
                ..Port::default()
            })
        });
        Self {
            signals,
            workers: workers.collect(),
            effects,
            handler_times: D::STAGES.iter().map(|_| Arc::default()).collect(),
            parts: Some(parts),
            identities: Arc::new(Identities::new(D::TOPOLOGY.ring)),
            sessions: Arc::new(Mutex::new(sessions)),
            first_mismatch: Number::new(Sequence::MAX),
            strict_from: Number::new(Sequence::MAX),
            wake_at_sequence: Number::new(Sequence::MAX),
            wake_at_calls_and_ticks: Number::new(i64::MAX),
            ..Self::default()
        }
    }

    pub(crate) fn receive_from_stage_processes(&self) {
        if let Some(peers) = self.peers.get() {
            peers.receive(self);
        }
    }

    /// Stores an identity, and sends it to any stage processes. Returns the index by which slots refer to it
    /// in all processes.
    pub(crate) fn add_identity(&self, identity: Identity) -> u64 {
        if let Some(peers) = self.peers.get() {
            peers.send_identity(&identity);
        }
        self.identities.push(identity)
    }

    pub(crate) fn is_stage_process(&self) -> bool {
        self.peers.get().is_some_and(|peers| peers.is_stage_process())
    }

    /// Returns the index in [`workers`](Self::workers) of a stage's worker.
    pub(crate) fn worker_index(&self, stage: usize, worker: usize) -> usize {
        let port = self.workers.iter().position(|port| port.stage == stage && port.worker == worker);
        port.expect("the declaration lists this worker")
    }

    /// Records why the run must end, and wakes the supervisor, which ends it. If several stages fail, the
    /// failure with the lowest sequence is reported. An error without a sequence ranks last.
    #[cold]
    pub(crate) fn fail(&self, error: impl Into<RunError>) {
        let rank =
            |error: &RunError| error.failure().and_then(|failure| failure.sequence).unwrap_or(Sequence::MAX);
        let error = error.into();
        let mut reported = lock(&self.error);
        if reported.as_ref().is_none_or(|previous| rank(&error) < rank(previous)) {
            *reported = Some(error);
        }
        self.signals.supervisor.wake();
    }

    /// Returns why the run must end, if it must.
    pub(crate) fn error(&self) -> Option<RunError> {
        lock(&self.error).clone()
    }

    /// Like [`error`](Self::error), but returns `None` for `RunError::Replan`, which only asks for another
    /// run.
    ///
    /// Use this only where `Replan` can't occur: in code that runs the stages without the service's own
    /// threads (the feeder and the supervisor).
    pub(crate) fn failure(&self) -> Option<Failure> {
        lock(&self.error).as_ref()?.failure().cloned()
    }

    /// The thread that runs queries while their workers are idle. It returns when the run ends.
    pub(crate) fn serve_queries(&self) {
        while !self.is_stopping.get() {
            for port in &self.workers {
                // This skips a worker that is in a batch. That worker runs its queries after the batch.
                port.query_desk.run_if_parked();
            }
            self.query_thread.wait(Duration::MAX);
        }
    }

    /// Counts a fault that doesn't stop the service. Only the first reason of each stage is kept and printed.
    #[cold]
    pub(crate) fn warn(&self, warning: Warning) {
        let mut warnings = lock(&self.warnings);
        if let Some(known) = warnings.iter_mut().find(|known| known.stage == warning.stage) {
            known.count += warning.count;
            return;
        }
        // Only the main process prints warnings. A stage process sends its list to the main process.
        if !self.is_stage_process() {
            // Don't panic if stderr is closed.
            drop(writeln!(io::stderr(), "warning: {}", warning.reason));
        }
        warnings.push(warning);
    }

    /// Returns the total time that the workers have spent in their batches, and the process's resident
    /// memory. The snapshot code estimates from these two whether the states have grown.
    pub(crate) fn usage(&self) -> Usage {
        let busy_nanos = self.workers.iter().map(|port| port.busy_nanos.get().unsigned_abs()).sum();
        Usage::now(Duration::from_nanos(busy_nanos))
    }

    pub(crate) fn is_side_run(&self) -> bool {
        self.side_run.is_aside()
    }

    /// Sends a part of a snapshot to the thread that writes snapshots. If the run has ended, the part is
    /// discarded.
    pub(crate) fn send_snapshot_part(&self, part: Part) {
        if let Some(parts) = &self.parts {
            drop(parts.send(part));
        }
    }

    /// Publishes the number of a worker's timers, and when the first ones are due. Wakes the supervisor if it
    /// would sleep past them. `worker` is an index in `workers`.
    pub(crate) fn set_timers(&self, worker: usize, due: Due, count: usize) {
        let port = &self.workers[worker];
        // Relaxed: the count is only for the status.
        port.timer_count.store(count, Ordering::Relaxed);
        if port.due() == due {
            return;
        }
        // SeqCst: pairs with `announce_sleep_until` and `Port::due`. Either the supervisor sees these due
        // times, or this worker sees that the supervisor would sleep past them.
        port.plain_due.store(due.plain, Ordering::SeqCst);
        port.call_due.store(due.call, Ordering::SeqCst);
        if due.of_any_kind() < self.sleeps_until.load(Ordering::SeqCst) {
            self.signals.supervisor.wake();
        }
    }

    /// Records until when the supervisor will sleep, and returns at once. From then on, setting a timer that
    /// is due before this time wakes the supervisor.
    pub(crate) fn announce_sleep_until(&self, time: u64) {
        // SeqCst: pairs with `set_timers`.
        self.sleeps_until.store(time, Ordering::SeqCst);
    }

    pub(crate) fn due(&self) -> Due {
        self.workers.iter().map(|port| port.due()).fold(Due::NEVER, Due::earliest)
    }

    pub(crate) fn cancel_wake_at_sequence(&self) {
        self.wake_at_sequence.set(Sequence::MAX);
    }

    /// Returns the log entries for at most `max_calls` of the scheduled calls that are due by `until`.
    /// Returns `None` if no call can be logged yet.
    pub(crate) fn take_due_calls(
        &self,
        until: u64,
        next: Sequence,
        max_calls: usize,
    ) -> Option<Vec<OwnCall>> {
        // Take no offer until every worker with due calls has made one for `until`, after handling all
        // entries below `next`.
        if self.workers.iter().any(|port| port.has_calls_due(until) && !port.has_offered(until, next)) {
            return None;
        }
        let (offered_calls, first_unoffered_due) = self.take_offers(until);
        // Timers fire in order, so this leaves out the calls that are due after `first_unoffered_due`.
        let later = Due { plain: self.due().plain, call: first_unoffered_due };
        let entries = timers::to_entries(offered_calls, later, until, max_calls);
        (!entries.is_empty()).then_some(entries)
    }

    /// Takes each worker's offer. Returns the offered calls, and when the first of all other calls is due.
    fn take_offers(&self, until: u64) -> (Vec<DueCall>, u64) {
        let mut calls = Vec::new();
        let mut first_unoffered_due = NEVER;
        for port in &self.workers {
            let offer = lock(&port.offer).take();
            let first_remaining_call_due = match offer {
                Some(offer) if port.has_calls_due(until) => {
                    calls.extend(offer.calls);
                    offer.later
                }
                // The worker has made no offer, or has no due call any more. So its first call remains.
                _ => port.due().call,
            };
            first_unoffered_due = first_unoffered_due.min(first_remaining_call_due);
        }
        (calls, first_unoffered_due)
    }

    /// Returns the entry that the stages should get: `entry` itself, or a tick if `entry` is a scheduled call
    /// that must no longer run.
    ///
    /// Call this only after the stages have handled every earlier entry, so that all replicas decide alike.
    #[inline]
    pub(crate) fn replace_void_call<'a>(&self, entry: Entry<'a>) -> Entry<'a> {
        // The leader may log several scheduled calls at once. All but the first are tentative, because an
        // earlier call's handler may cancel them, or set a timer that must fire before them.
        let Some(timer) = entry.tentative_timer() else { return entry };
        if self.is_first_timer(timer) {
            return entry;
        }
        // When this count grows, the leader logs fewer scheduled calls at once.
        self.void_calls.set(self.void_calls.get() + 1);
        Entry::Tick
    }

    /// Whether the scheduled call with the id `timer` is the next to fire, among all timers of all workers.
    #[inline]
    fn is_first_timer(&self, timer: u64) -> bool {
        let earliest_due = self.due().of_any_kind();
        if earliest_due == NEVER {
            return false;
        }
        // The call must be its worker's first call, and be due at `earliest_due`. Several workers may have a
        // call that is due then, so check them all.
        self.workers
            .iter()
            .any(|port| port.due().call == earliest_due && port.first_call_timer.get() == timer.cast_signed())
    }

    pub(crate) fn timer_count(&self) -> usize {
        self.workers.iter().map(|port| port.timer_count()).sum()
    }
}
