//! Runs one worker of a stateful stage.

use std::any::type_name;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use disruptor_journal::{BoxError, Sequence};
use disruptor_pipeline::HandlerResult;

use super::{Returns, describe, stop};
use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::Header;
use crate::base::status::Warning;
use crate::base::sync::lock;
use crate::config::SessionHandler;
use crate::handler::context::{Context, Fault, Firing};
use crate::handler::isolation::Guard;
use crate::handler::state::State;
use crate::handler::stopwatch::Stopwatch;
use crate::ring::parts::{Frozen, FrozenState, Part};
use crate::ring::ports::Ports;
use crate::snapshot::{WorkerState, check_state, check_unshared, load_state, save_state};
use crate::stored::timers::{DueCall, NEVER, Offer, Timer};

/// The maximum number of scheduled calls that a worker offers at once, and their total size.
pub(crate) const MAX_DUE_CALLS: usize = 1_024;
const MAX_DUE_BYTES: usize = 1 << 20;

/// A worker looks for shared data after each of this many batches, and then ever more rarely.
const WATCHED_BATCHES: u64 = 16;

/// Runs one worker of a stage with state.
pub struct Stateful<S> {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    pub(crate) stopwatch: Stopwatch,
    /// When the worker last took its state.
    pub(crate) unparked_at: Instant,
    /// The first sequence that the stage handles. It is 0 unless the stage was added to an existing service.
    pub(crate) first: Sequence,
    /// `None` between two batches, while queries may read the state.
    pub(crate) state: Option<Box<S>>,
    /// The initial state. Each new snapshot is loaded into a clone of this state, to check that the snapshot
    /// can be loaded.
    pub(crate) initial: Arc<Mutex<S>>,
    /// The fingerprint that the initial state had before this worker started.
    pub(crate) pristine: Option<u64>,
    /// The number of batches with calls so far, or `None` if the initial state is too large to be watched.
    pub(crate) watched_batches: Option<u64>,
    pub(crate) context: Context,
    pub(crate) ports: Arc<Ports>,
    /// The index in [`Ports::workers`].
    pub(crate) port: usize,
    pub(crate) skips: Vec<(Sequence, FailureKind)>,
    pub(crate) session_handlers: Vec<SessionHandler>,
}

impl<S: State> Stateful<S> {
    /// Fires the timers that are due, and calls the handler if the slot holds a call. Snapshots also happen
    /// here, so they see the state between two entries.
    #[inline(always)]
    pub fn handle<R: Returns>(
        &mut self,
        header: &Header,
        end_of_batch: bool,
        call: impl FnOnce(&mut S, &mut Context) -> R,
    ) -> HandlerResult {
        let mut state = self.state.take().unwrap_or_else(|| self.unpark());
        self.context.header = *header;
        let reaches_timer = header.time >= self.context.timers.first().first() && header.has(Header::ENTRY);
        if reaches_timer || header.has(Header::SCHEDULED) {
            self.fire_timers(&mut state)?;
        }
        if header.is_call() && header.sequence >= self.first {
            let call = || self.stopwatch.time(header, || call(&mut state, &mut self.context)).into_result();
            if let Err(reason) = describe(self.guard.run(header.sequence, FailureKind::Input, call)) {
                return Err(stop(&self.ports, self.failure(FailureKind::Input, reason)));
            }
            if self.context.has_changes {
                self.pass_on_changes(FailureKind::Input)?;
            }
        } else {
            self.handle_other(&mut state)?;
        }
        self.state = Some(state);
        if end_of_batch {
            self.park(header.sequence);
        }
        Ok(())
    }

    /// Lets a call go by that belongs to another worker of the shard. If this worker has scheduled that call,
    /// the call's timer is removed.
    #[inline(always)]
    pub fn pass(&mut self, header: &Header, end_of_batch: bool) -> HandlerResult {
        if header.has(Header::SCHEDULED) {
            self.context.header = *header;
            self.arrive();
            self.pass_on_changes(FailureKind::Input)?;
        }
        if end_of_batch {
            self.park(header.sequence);
        }
        Ok(())
    }

    /// Ends a batch, and lets queries read the state until the next batch begins. `sequence` is the last
    /// entry that the state includes.
    #[inline(never)]
    pub(crate) fn park(&mut self, sequence: Sequence) {
        let state = self.state.take().unwrap_or_else(|| self.unpark());
        let port = &self.ports.workers[self.port];
        let batch_nanos = i64::try_from(self.unparked_at.elapsed().as_nanos()).unwrap_or(i64::MAX);
        port.busy_nanos.set(port.busy_nanos.get().saturating_add(batch_nanos));
        port.desk.park(state, sequence);
        if self.context.header.is_call() {
            self.watch_initial_state();
        }
    }

    /// Checks that the initial state is unchanged, and otherwise forbids snapshots by replay. A change means
    /// that clones of the state share data, so a replay would change the live state. Later calls may undo the
    /// change, so the check at a snapshot isn't enough. This one runs after each of the first batches, and
    /// then ever more rarely.
    fn watch_initial_state(&mut self) {
        let Some(batches) = &mut self.watched_batches else { return };
        *batches += 1;
        if *batches > WATCHED_BATCHES && !batches.is_power_of_two() {
            return;
        }
        // A snapshot holds the lock while it loads a state, and makes this check itself.
        let Ok(initial) = self.initial.try_lock() else { return };
        let checked = self.guard.save(|| check_unshared(&*initial, self.pristine)).flatten();
        if checked.is_err() {
            lock(&self.ports.clone_cost).forbid_replays();
        }
    }

    /// Begins a batch: takes the state back from the queries.
    #[inline(never)]
    fn unpark(&mut self) -> Box<S> {
        let state = self.ports.workers[self.port].desk.unpark().and_then(|state| state.downcast().ok());
        self.unparked_at = Instant::now();
        state.expect("a worker gets no slot after its run has ended or it has failed")
    }

    /// If the current entry is a call that this worker has scheduled, removes that call's timer, and returns
    /// its due time, but at most the entry's time. The timer is removed even if it isn't due yet: in a
    /// replay, a changed build may have set it for later, and the call must not arrive twice.
    fn arrive(&mut self) -> Option<u64> {
        let Context { header, timers, seed, .. } = &mut self.context;
        if !header.has(Header::SCHEDULED) {
            return None;
        }
        // The log names a timer by its id mixed with the worker's seed, because workers may use the same ids.
        let due = timers.arrive(header.timer ^ *seed)?;
        Some(due.min(header.time))
    }

    /// Moves the worker's time to the current entry, and calls `on_timer` for each plain timer that is due
    /// before that entry is handled.
    #[inline(never)]
    fn fire_timers(&mut self, state: &mut S) -> HandlerResult {
        let arrived_due = self.arrive();
        let entry_time = self.context.header.time;
        // The leader may log later entries before it knows of a scheduled call. Until that call arrives, this
        // worker's time stays just below the call's due time, so the worker still sees the call before any
        // later time or timer.
        let horizon = |context: &Context| entry_time.min(context.timers.first().call - 1);
        let mut worker_time = horizon(&self.context).max(self.context.timers.clock);
        if let Some(due) = arrived_due {
            worker_time = worker_time.max(due);
        }
        self.context.header.time = worker_time;
        self.context.timers.clock = worker_time;

        // If the entry is this worker's scheduled call, only the timers up to its due time fire before it.
        // Otherwise the horizon is computed for each timer, because `on_timer` may schedule or cancel calls.
        let fires_until = |context: &Context| arrived_due.unwrap_or_else(|| horizon(context));
        while let Some(timer) = self.context.timers.pop(fires_until(&self.context)) {
            self.fire(state, timer)?;
        }
        self.context.firing = None;
        self.context.depths.clear();
        self.pass_on_changes(FailureKind::Input)
    }

    /// Calls `on_timer` for a plain timer, unless that is skipped, and passes on the changes.
    #[inline]
    fn fire(&mut self, state: &mut S, Timer { due, id }: Timer) -> HandlerResult {
        let sequence = self.context.header.sequence;
        let kind = FailureKind::Timer(id);
        let depth = self.context.depths.remove(&id).unwrap_or(0);
        self.context.firing = Some(Firing { id, due, depth });
        if !self.skips.contains(&(sequence, kind)) {
            let fired = self.guard.run(sequence, kind, || state.on_timer(id, &mut self.context));
            fired.map_err(|reason| stop(&self.ports, self.failure(kind, reason)))?;
        }
        self.pass_on_changes(kind)
    }

    /// Passes the new outputs to the collector, and the first due times to the supervisor. If the handler
    /// that has just run has misused its context, that is reported first, as a failure of this `kind`.
    #[inline(never)]
    fn pass_on_changes(&mut self, kind: FailureKind) -> HandlerResult {
        if let Some(fault) = self.context.fault.take() {
            self.report(kind, fault)?;
        }
        let Context { outputs, has_changes, .. } = &mut self.context;
        if !outputs.is_empty() {
            lock(&self.ports.workers[self.port].outputs).append(outputs);
        }
        *has_changes = false;
        self.publish_timers();
        Ok(())
    }

    /// Shows the other threads when this worker's first timers are due, how many timers it has, and which
    /// scheduled call comes first.
    fn publish_timers(&self) {
        let Context { timers, seed, .. } = &self.context;
        if let Some((Timer { id, .. }, _)) = timers.calls().next() {
            self.ports.workers[self.port].first_timer.set((id ^ seed).cast_signed());
        }
        self.ports.set_timers(self.port, timers.first(), timers.len());
    }

    /// Offers the supervisor the scheduled calls that are due by this time.
    fn offer_calls(&self, until: u64) {
        let Context { timers, seed, header, .. } = &self.context;
        let mut offer = Offer { until, next: header.sequence + 1, calls: Vec::new(), later: NEVER };
        let mut bytes = 0;
        for (Timer { due, id }, input) in timers.calls() {
            if due > until || offer.calls.len() == MAX_DUE_CALLS || bytes >= MAX_DUE_BYTES {
                offer.later = due;
                break;
            }
            bytes += input.len();
            offer.calls.push(DueCall { due, timer: id ^ seed, input: input.to_vec() });
        }
        *lock(&self.ports.workers[self.port].offer) = Some(offer);
        self.ports.signals.supervisor.wake();
    }

    /// Stops the run because a handler has used its context wrongly. The exception is a timer without a
    /// handler, in a service whose log is older than that check: this returns `Ok`, at most with a warning.
    #[cold]
    fn report(&self, kind: FailureKind, fault: Fault) -> Result<(), BoxError> {
        let header = &self.context.header;
        let name = self.name;
        let failure = match fault {
            Fault::Unstorable(reason) => {
                let is_refusal = kind == FailureKind::Input
                    && header.has(Header::FROM_CLIENT)
                    && header.has(Header::STRICT);
                Failure { is_refusal, ..self.failure(kind, reason) }
            }
            Fault::Resharded(method) => {
                let reason = format!(
                    "other workers first handled this entry, and `{method}` would give other results now; \
                     start from a snapshot, and call `reshard` to move its state to new workers"
                );
                self.failure(FailureKind::Settings, reason)
            }
            Fault::UnhandledTimer => {
                let reason = format!(
                    "nothing handles the timers of `{name}`: give `{}` the method `fn on_timer(&mut self, \
                     id: u64, context: &mut Context)`, in its `impl State` if it has one, or use \
                     `context.schedule`",
                    type_name::<S>()
                );
                // A service that is older than this check has been running with such timers, so it continues.
                if !header.has(Header::ALL_STRICT) {
                    if header.has(Header::STRICT) {
                        self.ports.warn(Warning { stage: Some(name.to_owned()), reason, count: 1 });
                    }
                    return Ok(());
                }
                self.failure(kind, reason)
            }
        };
        Err(stop(&self.ports, failure))
    }

    /// Handles a slot that has no call for the handler: the event of a session, a request for the scheduled
    /// calls, a snapshot, or a call from before the stage's first sequence.
    #[inline(never)]
    fn handle_other(&mut self, state: &mut S) -> HandlerResult {
        if self.context.header.has(Header::SESSION_EVENT) {
            self.handle_session_event(state)?;
        }
        let header = &self.context.header;
        let port = &self.ports.workers[self.port];
        if header.is_call() {
            port.has_ignored_call.set(true);
        }
        if header.has(Header::ASKS_FOR_CALLS) && header.timer >= self.context.timers.first().call {
            self.offer_calls(header.timer);
        }
        if header.has(Header::SNAPSHOT) {
            self.contribute_to_snapshot(state);
        }
        Ok(())
    }

    /// Tells the stage's session handlers that the current entry opens or closes a session, unless the entry
    /// is from before the stage's first sequence.
    fn handle_session_event(&mut self, state: &mut S) -> HandlerResult {
        let sequence = self.context.header.sequence;
        if sequence < self.first || self.session_handlers.is_empty() {
            return Ok(());
        }
        let handle = || {
            let event = self.context.identity(|identity| identity.event).expect("the entry has an event");
            for SessionHandler(handler) in &self.session_handlers {
                (handler.0)(state, event, &mut self.context);
            }
        };
        let handled = self.guard.run(sequence, FailureKind::Input, handle);
        handled.map_err(|reason| stop(&self.ports, self.failure(FailureKind::Input, reason)))?;
        self.pass_on_changes(FailureKind::Input)
    }

    /// Sends the snapshots' thread this worker's part, and how long the worker has paused for it.
    fn contribute_to_snapshot(&self, state: &mut S) {
        let started = Instant::now();
        let is_replayed = self.ports.is_snapshot_replayed.get();
        let frozen = if is_replayed { self.check_for_replay() } else { self.freeze(state) };
        let pause = started.elapsed();
        self.ports.contribute(Part::State(FrozenState { worker: self.port, frozen, pause }));
    }

    /// Returns what this worker contributes to a snapshot instead of its state, if a replay computes the
    /// states. The returned function yields no bytes. It only checks that clones of the initial state, from
    /// which the replay starts, share no data with the live state.
    fn check_for_replay(&self) -> Frozen {
        let name = self.name;
        let guard = self.guard.clone();
        let initial = Arc::clone(&self.initial);
        let pristine = self.pristine;
        Box::new(move || {
            let checked = guard.save(|| check_unshared(&*lock(&initial), pristine)).flatten();
            checked.map_err(|reason| format!("stage `{name}` {reason}"))?;
            Ok(Vec::new())
        })
    }

    /// Copies the state. Returns the function with which the snapshots' thread encodes that copy, and checks
    /// that it loads. The bytes are empty if the stage hasn't started yet.
    fn freeze(&self, state: &mut S) -> Frozen {
        let name = self.name;
        let ids = self.context.ids;
        let timers = self.context.timers.clone();
        let copy = || {
            if self.ports.gives_up_states.get() {
                std::mem::replace(state, lock(&self.initial).clone())
            } else {
                state.clone()
            }
        };
        let copied = self.guard.save(copy);
        let guard = self.guard.clone();
        let initial = Arc::clone(&self.initial);
        let pristine = self.pristine;
        let has_started = self.context.header.sequence + 1 >= self.first;
        Box::new(move || {
            if !has_started {
                return Ok(Vec::new());
            }
            let saved = copied.and_then(|copy| guard.save(|| save_state(&copy)).flatten());
            let saved = saved.map_err(|reason| format!("stage `{name}` can't save its state: {reason}"))?;
            let checked = guard.save(|| check_state(&saved, &*lock(&initial), pristine)).flatten();
            checked.map_err(|reason| format!("stage `{name}` {reason}"))?;
            Ok(WorkerState { ids, timers, state: &saved }.encode())
        })
    }

    /// Restores what [`freeze`](Self::freeze) has saved.
    pub(crate) fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        let WorkerState { ids, timers, state } = WorkerState::decode(bytes)?;
        self.context.ids = ids;
        self.context.timers = timers;
        self.publish_timers();
        load_state(&mut **self.state.as_mut().expect("a new worker has its state"), state)
    }

    #[cold]
    fn failure(&self, kind: FailureKind, reason: String) -> Failure {
        Failure::new(kind, reason).at(self.context.header.sequence).in_stage(self.name)
    }
}
