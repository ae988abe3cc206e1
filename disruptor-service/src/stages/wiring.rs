//! Connects the stages of a declaration to one run of a service.

use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_journal::Sequence;
use disruptor_pipeline::__private::HostWork;
use disruptor_pipeline::producers::{Producer, ProducerTypes};
use disruptor_pipeline::{Batch, HandlerResult, JoinError, Monitor, Running, SpawnError};

use super::collector::Setup;
use super::places::Places;
use super::{Effect, Plain, Stateful};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::partition::Partition;
use crate::base::slot::Slot;
use crate::base::sync::lock;
use crate::config::{Config, Reshard};
use crate::handler::context::{Context, InputEncoder};
use crate::handler::follow_up::FollowUp;
use crate::handler::isolation::Guard;
use crate::handler::state::State;
use crate::handler::stopwatch::Stopwatch;
use crate::ring::placement::Placement;
use crate::ring::plan::Basis;
use crate::ring::ports::Ports;
use crate::snapshot::{Saved, WorkerState, fingerprint, load_state, save_unchecked};
use crate::stored::codec;
use crate::stored::contract::STATE_PREFIX;
use crate::stored::manifest::Stage;

/// Between batches, a worker checks its initial state for changes only if that state has at most this size,
/// because the worker must pause to serialize the state for each check.
const MAX_WATCHED_BYTES: usize = 64 << 10;

type Launch<D> = dyn Fn(&mut Wiring<D>) -> Result<Launched<D>, Failure> + Send;
type MakeInline<D> = dyn Fn(&mut Wiring<D>) -> Result<Inline<D>, Failure> + Send;

/// Creates the stages of a declaration from fresh clones of the user's handlers.
pub struct Recipe<D: Declaration> {
    pub(crate) launch: Box<Launch<D>>,
    pub(crate) inline: Box<MakeInline<D>>,
    pub(crate) places: Places,
}

impl<D: Declaration> Recipe<D> {
    /// `launch` starts the stages on their threads. `inline` creates the same stages for one thread.
    pub fn new(
        launch: impl Fn(&mut Wiring<D>) -> Result<Launched<D>, Failure> + Send + 'static,
        inline: impl Fn(&mut Wiring<D>) -> Result<Inline<D>, Failure> + Send + 'static,
        places: Places,
    ) -> Self {
        Self { launch: Box::new(launch), inline: Box::new(inline), places }
    }
}

/// How a worker finds out whether the clones of its state share data, as through an `Arc<Mutex<_>>`. The
/// worker keeps a clone of its initial state that no call touches. If that clone changes, data is shared.
struct SharingCheck {
    /// The fingerprint of the initial state, or `None` if that state can't be saved.
    fingerprint: Option<u64>,
    /// Whether the worker looks for a change of that fingerprint while it handles calls.
    is_watched: bool,
}

/// Creates the wrappers of a run's stages.
pub struct Wiring<D: Declaration> {
    pub(crate) ports: Arc<Ports>,
    pub(crate) basis: Basis,
    /// The states in the snapshot. A stage without one starts from its initial state.
    pub(crate) states: Vec<Saved>,
    config: Config,
    pub(crate) placement: Placement,
    pub(crate) collector: Option<Setup<D::Reply>>,
    /// The stages that other processes run.
    pub(crate) stages_elsewhere: Vec<usize>,
    /// This process's part, if the run has several processes.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    pub(crate) role: Option<crate::ring::link::Role>,
}

impl<D: Declaration> Wiring<D> {
    pub(crate) fn new(ports: Arc<Ports>, basis: Basis, states: Vec<Saved>, config: &Config) -> Self {
        // In a build with `panic = "abort"`, this makes a panic print the sequence at which it happened.
        crate::handler::abort::install_hook();
        Self {
            ports,
            basis,
            states,
            placement: config.placement.clone(),
            config: config.clone(),
            collector: None,
            stages_elsewhere: Vec::new(),
            #[cfg(all(feature = "processes", target_os = "linux"))]
            role: None,
        }
    }

    /// Returns true if some stages run in other processes.
    #[cfg(all(feature = "processes", target_os = "linux"))]
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.role.is_some()
    }

    /// Returns the partition that the stages belong to.
    #[must_use]
    pub fn partition(&self) -> Option<Partition> {
        self.config.partition
    }

    /// Creates the wrapper of a plain stage. `stage` is an index into [`Declaration::STAGES`].
    pub fn plain(&mut self, stage: usize) -> Plain {
        let name = D::STAGES[stage].name;
        Plain {
            name,
            guard: self.ports.signals.guard(name),
            stopwatch: Stopwatch::new(&self.ports.handler_times[stage]),
            ports: Arc::clone(&self.ports),
        }
    }

    /// Creates a worker of a stage with state, and loads the worker's part of the snapshot.
    pub fn state<S: State>(&mut self, stage: usize, worker: usize, state: S) -> Result<Stateful<S>, Failure> {
        let name = D::STAGES[stage].name;
        let manifest_entry = self.basis.manifest.stage(name).clone();
        let first_of_run = self.basis.first;
        let unloadable = |reason: String| {
            let reason = format!("the snapshot can't be loaded: {reason}");
            Failure::new(FailureKind::Snapshot, reason).at(first_of_run).in_stage(name)
        };
        let guard = self.ports.signals.guard(name);
        let sharing = self.prepare_sharing_check(&guard, &state);
        self.check_still_initial(stage, worker, &sharing)?;
        // If the stage's shard key or number of workers has changed, the saved states belong to the old
        // workers. Worker 0 is created first, and converts them for all new workers.
        if worker == 0 && self.basis.resharded.iter().any(|resharded| resharded == name) {
            self.reshard(name, &manifest_entry.id, &state).map_err(unloadable)?;
        }
        let mut stateful = self.new_worker(stage, worker, &manifest_entry, guard, sharing, state);
        self.load_worker(&mut stateful, &manifest_entry.id, worker).map_err(unloadable)?;
        // Queries can read the state even before the first batch begins.
        let last_entry_in_state = first_of_run - 1;
        stateful.park(last_entry_in_state);
        Ok(stateful)
    }

    /// Fails if an earlier run has changed the initial state, to which a replay would then add its calls
    /// again.
    fn check_still_initial(
        &self,
        stage: usize,
        worker: usize,
        sharing: &SharingCheck,
    ) -> Result<(), Failure> {
        let Some(now) = sharing.fingerprint else { return Ok(()) };
        if *lock(&self.ports.signals.initial_states).entry((stage, worker)).or_insert(now) == now {
            return Ok(());
        }
        let reason = "its state shares data with its clones, so a recovery would apply calls twice: keep the \
                      data out of `Arc<Mutex<_>>`, or copy it in `clone`";
        Err(Failure::new(FailureKind::Settings, reason).in_stage(D::STAGES[stage].name))
    }

    /// Creates a worker with its initial `state`. `sharing` comes from `prepare_sharing_check`.
    fn new_worker<S: State>(
        &self,
        stage: usize,
        worker: usize,
        manifest_entry: &Stage,
        guard: Guard,
        sharing: SharingCheck,
        state: S,
    ) -> Stateful<S> {
        // If cloning is slow, snapshots may get their states by replaying the log instead.
        let started = Instant::now();
        let initial = Arc::new(Mutex::new(state.clone()));
        lock(&self.ports.clone_cost).note_initial_clone(started.elapsed());
        let mut stateful = Stateful {
            name: D::STAGES[stage].name,
            guard,
            stopwatch: Stopwatch::new(&self.ports.handler_times[stage]),
            unparked_at: Instant::now(),
            stage_starts_at: manifest_entry.first,
            initial,
            initial_fingerprint: sharing.fingerprint,
            watched_batches: sharing.is_watched.then_some(0),
            state: Some(Box::new(state)),
            context: Context::new(
                manifest_entry,
                worker,
                D::STAGES[stage].workers,
                self.basis.limits,
                InputEncoder::of::<D>(),
                Arc::clone(&self.ports.identities),
            ),
            ports: Arc::clone(&self.ports),
            port: self.ports.worker_index(stage, worker),
            skipped_failures: self.basis.decisions.of_stage(&manifest_entry.id),
            session_handlers: self.config.session_handlers_of(stage),
        };
        stateful.context.random_shift_nanos = self.config.random_shift_nanos;
        if let Some(partition) = self.config.partition {
            stateful.context.set_partition(partition);
        }
        stateful
    }

    /// Loads a worker's part of the snapshot, if there is one, and checks the worker's scheduled calls.
    fn load_worker<S: State>(
        &mut self,
        stateful: &mut Stateful<S>,
        stage_id: &str,
        worker: usize,
    ) -> Result<(), String> {
        // A stage's saved states are in the order of its workers.
        let mut states_of_stage = self.states.iter_mut().filter(|saved| saved.stage == stage_id);
        if let Some(saved) = states_of_stage.nth(worker) {
            // Take the bytes, so that they are freed once they are loaded.
            let bytes = std::mem::take(&mut saved.bytes);
            let name = format!("{STATE_PREFIX}{}", stateful.name);
            let key = format!("{STATE_PREFIX}{stage_id}");
            let check = self.basis.manifest.shapes.field_check(&self.config.contract, &name, &key);
            if let Some(check) = check.filter(|_| self.basis.checks_fields) {
                check.run(WorkerState::decode(&bytes)?.state, |saved| {
                    let mut state = lock(&stateful.initial).clone();
                    load_state(&mut state, saved).and_then(|()| save_unchecked(&state)).ok()
                })?;
            }
            stateful.restore(&bytes)?;
        }
        // A call that this build can't decode would otherwise stop the service later, when it is due.
        let mut checker = codec::InputChecker::<D>::new();
        for (timer, input) in stateful.context.timers.calls() {
            checker.check(input).map_err(|reason| format!("in its scheduled call {}, {reason}", timer.id))?;
        }
        Ok(())
    }

    /// Takes the fingerprint of an initial `state`, with which the worker can later detect shared data.
    ///
    /// A snapshot can be made by replaying the log on a clone. If the clone shares data with the live state,
    /// that replay would change the live state.
    fn prepare_sharing_check<S: State>(&self, guard: &Guard, state: &S) -> SharingCheck {
        let Ok(Ok(saved)) = guard.run_snapshot_code(|| save_unchecked(state)) else {
            // Without a fingerprint, shared data can't be ruled out, so snapshots must not use a replay.
            lock(&self.ports.clone_cost).forbid_replays();
            return SharingCheck { fingerprint: None, is_watched: false };
        };
        let writes_snapshots = self.collector.is_some();
        let is_watched = writes_snapshots && saved.len() <= MAX_WATCHED_BYTES;
        SharingCheck { fingerprint: Some(fingerprint(&saved)), is_watched }
    }

    /// Replaces a stage's saved states with those of its new workers, using the function that the user has
    /// passed to `Builder::reshard`. `id` is the stage's id in the manifest.
    fn reshard<S: State>(&mut self, name: &str, id: &str, initial: &S) -> Result<(), String> {
        // If the user has called `reshard` several times for this stage, the last call counts.
        let found = self.config.reshards.iter().rfind(|(stage, _)| *stage == name);
        let (_, Reshard(convert)) =
            found.ok_or("the process that runs this stage must call `reshard` too")?;
        let removed = self.states.extract_if(.., |saved| saved.stage == id);
        let old_states: Vec<_> = removed.map(|saved| saved.bytes).collect();
        let new_states = convert(initial, &old_states)?;
        self.states.extend(new_states.into_iter().map(|bytes| Saved { stage: id.to_owned(), bytes }));
        Ok(())
    }

    /// Creates the wrapper of a stage with an effect. `takes_end_of_batch` is true if the handler has a
    /// parameter for the end of a batch. The handler's work then counts as complete only when a batch ends.
    pub fn effect(&mut self, stage: usize, takes_end_of_batch: bool) -> Effect<D> {
        let name = D::STAGES[stage].name;
        let Basis { first, manifest, decisions, limits, .. } = &self.basis;
        let port = self.ports.effects.iter().position(|port| port.stage == stage);
        Effect {
            name,
            guard: self.ports.signals.guard(name),
            stopwatch: Stopwatch::new(&self.ports.handler_times[stage]),
            ports: Arc::clone(&self.ports),
            port: port.expect("the declaration lists this effect"),
            // A side run is still executing the effects. This run must not execute them too, so `MAX` marks
            // every call as handled.
            handled_below: if self.ports.has_side_run.get() { Sequence::MAX } else { *first },
            first_unreleased: *first,
            works_in_batches: takes_end_of_batch,
            has_unfinished_batch: false,
            leads: false,
            lease: self.ports.signals.lease(),
            lease_end: None,
            skipped_failures: decisions.of_stage(&manifest.stage(name).id),
            follow_up: FollowUp::new(codec::encode_input::<D>, limits.max_input_bytes),
            has_followed_up: false,
        }
    }
}

/// The producer of a service's ring. The feeder makes one dynamic call for each batch.
pub(crate) trait Feed<E>: Send {
    /// Returns false if the ring is closed.
    fn publish(&mut self, count: usize, fill: &mut dyn FnMut(Batch<'_, Slot<E>>)) -> bool;

    fn free_slots(&self) -> usize;

    /// Waits until `count` slots are free, and passes those at `offsets` to `change`. Publishes nothing.
    /// Returns false if the ring is closed.
    fn change_free_slots(&mut self, count: usize, offsets: &[usize], change: fn(&mut Slot<E>)) -> bool;
}

impl<E, T: ProducerTypes<Event = Slot<E>>> Feed<E> for Producer<T>
where
    Self: Send,
{
    fn publish(&mut self, count: usize, fill: &mut dyn FnMut(Batch<'_, Slot<E>>)) -> bool {
        self.publish_batch(count, fill).is_ok()
    }

    fn free_slots(&self) -> usize {
        Producer::free_slots(self)
    }

    fn change_free_slots(&mut self, count: usize, offsets: &[usize], change: fn(&mut Slot<E>)) -> bool {
        let Ok(mut claim) = self.claim(count) else { return false };
        for offset in offsets {
            change(&mut claim[*offset]);
        }
        // The ring has one producer, whose next claim gets the same slots.
        claim.abort();
        true
    }
}

/// A running ring.
pub struct Launched<D: Declaration> {
    pub(crate) feed: Box<dyn Feed<D::Event>>,
    pub(crate) monitor: Monitor,
    /// Waits for the stages to finish, and drops them. After the timeout, it halts the stages instead.
    pub(crate) join: Box<dyn FnOnce(Duration)>,
    /// Gives the feeder to the ring's thread that waits for it, if the feeder runs any stage.
    pub(crate) feeder_sender: Option<Sender<HostWork>>,
    /// The progress word of the stage `replicate`.
    pub(crate) replicate: Option<usize>,
}

impl<D: Declaration> Launched<D> {
    /// Takes over the ring that `Pipeline::spawn` has started, or turns its error into a failure.
    pub fn new<T, H>(spawned: Result<(Producer<T>, Running<H>), SpawnError>) -> Result<Self, Failure>
    where
        T: ProducerTypes<Event = Slot<D::Event>> + 'static,
        Producer<T>: Send,
        H: 'static,
    {
        let (producer, running) = spawned.map_err(Failure::storage)?;
        let monitor = running.monitor();
        let join = Box::new(move |timeout| {
            // Let the stages handle the remaining events. Ignore their failures, which `monitor` reports.
            // `may_be_idle` only turns off a warning about idle producers.
            if let Err(JoinError::Overdue(overdue)) = running.may_be_idle().drain_within(timeout) {
                // The stages took too long, so halt them. If a handler never returns, abandon its thread.
                drop(overdue.running.halt_within(timeout));
            }
        });
        Ok(Self { feed: Box::new(producer), monitor, join, feeder_sender: None, replicate: None })
    }
}

/// Runs a slot through all stages.
type Handle<E> = dyn FnMut(&mut Slot<E>) -> HandlerResult;

/// The stages of a declaration in topological order, for one thread. There is no collector.
#[non_exhaustive]
pub struct Inline<D: Declaration> {
    /// Creates the event of a slot.
    pub event: Box<dyn FnMut() -> D::Event>,
    /// Runs a slot through all stages.
    pub handle: Box<Handle<D::Event>>,
}

impl<D: Declaration> Inline<D> {
    /// Creates the inline stages from the two functions.
    pub fn new(
        event: impl FnMut() -> D::Event + 'static,
        handle: impl FnMut(&mut Slot<D::Event>) -> HandlerResult + 'static,
    ) -> Self {
        Self { event: Box::new(event), handle: Box::new(handle) }
    }
}
