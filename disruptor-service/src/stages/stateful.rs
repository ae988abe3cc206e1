//! Runs one worker of a stateful stage.
//!
//! A *run* is one start of the service's ring and stages, and `Ports` holds what its threads share. Between
//! two batches, the worker *parks* its state: it lends the state to the queries.
//!
//! A worker has two kinds of timers. A *plain* timer calls `on_timer`. A *scheduled call* carries an input,
//! and *arrives* as an entry of the log. The leader's *supervisor* thread asks the workers for their due
//! calls, and logs the calls that they *offer*.
//!
//! A snapshot gets the state either from a clone, or from a *replay* of the log on a clone of the initial
//! state. Both need clones that share no data with the live state, as they would through an `Arc<Mutex<_>>`.
//! Such sharing shows as a change of the initial state.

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
    /// Runs the user's code: it turns a panic into an error, and lets a crash be traced to this stage. `run`
    /// is for handlers, and `save` for code that clones, saves or checks the state.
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
    /// The entries and timers that this stage skips, because it has failed on them.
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
        // At the first slot of a batch, the state is still parked.
        let mut state = self.state.take().unwrap_or_else(|| self.unpark());
        self.context.header = *header;
        // A scheduled call needs `fire_timers` even if no timer is due, because that function also removes
        // the call's own timer.
        if self.reaches_timer(header) || header.has(Header::SCHEDULED) {
            self.fire_timers(&mut state)?;
        }
        if header.is_call() && header.sequence >= self.first {
            self.handle_call(header, &mut state, call)?;
        } else {
            self.handle_other(&mut state)?;
        }
        self.state = Some(state);
        if end_of_batch {
            self.park(header.sequence);
        }
        Ok(())
    }

    /// Whether one of this worker's timers is due at the slot's time. A slot that isn't an entry of the log
    /// fires no timer, because a replay wouldn't see that slot.
    #[inline(always)]
    fn reaches_timer(&self, header: &Header) -> bool {
        let due_times = self.context.timers.first();
        header.time >= due_times.first() && header.has(Header::ENTRY)
    }

    /// Runs the stage's handler for a call, and passes on the outputs and timers that it has produced. An
    /// error or a panic stops the run.
    #[inline(always)]
    fn handle_call<R: Returns>(
        &mut self,
        header: &Header,
        state: &mut S,
        handler: impl FnOnce(&mut S, &mut Context) -> R,
    ) -> HandlerResult {
        let timed = || self.stopwatch.time(header, || handler(state, &mut self.context)).into_result();
        if let Err(reason) = describe(self.guard.run(header.sequence, FailureKind::Input, timed)) {
            return Err(stop(&self.ports, self.failure(FailureKind::Input, reason)));
        }
        if self.context.has_changes {
            self.pass_on_changes(FailureKind::Input)?;
        }
        Ok(())
    }

    /// Passes over a call that belongs to another worker of the shard.
    #[inline(always)]
    pub fn pass(&mut self, header: &Header, end_of_batch: bool) -> HandlerResult {
        if header.has(Header::SCHEDULED) {
            self.context.header = *header;
            // The worker that handles a scheduled call needn't be the one that has scheduled it. If this
            // worker has, remove the call's timer, and show the other threads which timer is due next.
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
        // If all calls of the batch belonged to other workers, the state is still parked. Take it back, in
        // order to park it with the new `sequence`.
        let state = self.state.take().unwrap_or_else(|| self.unpark());
        let port = &self.ports.workers[self.port];
        let batch_nanos = i64::try_from(self.unparked_at.elapsed().as_nanos()).unwrap_or(i64::MAX);
        port.busy_nanos.set(port.busy_nanos.get().saturating_add(batch_nanos));
        // This also runs the queries that were queued during the batch.
        port.desk.park(state, sequence);
        // If clones of the state share data, a call that changes the live state may change the initial state
        // too. So look for that change after calls.
        let was_last_slot_a_call = self.context.header.is_call();
        if was_last_slot_a_call {
            self.watch_initial_state();
        }
    }

    /// Counts a batch with calls, and checks now and then that clones of the state share no data: after each
    /// of the first batches, and then ever more rarely. The check at a snapshot isn't enough, because later
    /// calls may undo the change that reveals the sharing.
    fn watch_initial_state(&mut self) {
        let Some(batches) = &mut self.watched_batches else { return };
        *batches += 1;
        if *batches <= WATCHED_BATCHES || batches.is_power_of_two() {
            self.forbid_replays_if_shared();
        }
    }

    /// Forbids snapshots by replay if the initial state has changed. A change means that clones of the state
    /// share data, so a replay would change the live state.
    fn forbid_replays_if_shared(&self) {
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
        // The desk holds the parked state as a `Box<dyn Any>`. `unpark` waits for any running query.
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
        // Workers may use the same ids, so the log names a timer by `id ^ seed`. Another XOR gives the id
        // back. For another worker's call, it gives an id that this worker doesn't have.
        let due = timers.arrive(header.timer ^ *seed)?;
        Some(due.min(header.time))
    }

    /// Advances the worker's time, and calls `on_timer` for each timer that must fire before the current
    /// entry is handled.
    #[inline(never)]
    fn fire_timers(&mut self, state: &mut S) -> HandlerResult {
        // This is `Some` if the entry is a call that this worker has scheduled.
        let own_call_due = self.arrive();
        let entry_time = self.context.header.time;
        self.advance_time(entry_time, own_call_due);
        while let Some(timer) = self.pop_due_timer(entry_time, own_call_due) {
            self.fire(state, timer)?;
        }
        // No timer is firing any more. `depths` limits the chains of timers that set each other for the same
        // instant, and such a chain ends with this entry.
        self.context.firing = None;
        self.context.depths.clear();
        self.pass_on_changes(FailureKind::Input)
    }

    /// Sets the time that this worker's handlers see for the current entry. That time never goes back.
    /// If the entry is a call that this worker has scheduled, the time is at least `own_call_due`, the call's
    /// due time.
    #[inline]
    fn advance_time(&mut self, entry_time: u64, own_call_due: Option<u64>) {
        // The time stops just before this worker's next scheduled call is due, so that it sees that call
        // before any later time. `clock` is the latest time that was recorded for this worker.
        let mut time = self.reachable_time(entry_time).max(self.context.timers.clock);
        if let Some(due) = own_call_due {
            time = time.max(due);
        }
        self.context.header.time = time;
        self.context.timers.clock = time;
    }

    /// Removes and returns the next timer for which `on_timer` must be called before the current entry.
    #[inline]
    fn pop_due_timer(&mut self, entry_time: u64, own_call_due: Option<u64>) -> Option<Timer> {
        let until = match own_call_due {
            // The entry is this worker's scheduled call, so only the timers up to its due time precede it.
            Some(due) => due,
            // This is computed anew for each timer, because `on_timer` may schedule or cancel calls.
            None => self.reachable_time(entry_time),
        };
        self.context.timers.pop(until)
    }

    /// Returns `entry_time`, but at most the time just before this worker's first scheduled call is due.
    ///
    /// The leader may log later entries before it knows of a scheduled call. With this limit, the worker
    /// still sees the call before any later time or timer.
    #[inline]
    fn reachable_time(&self, entry_time: u64) -> u64 {
        let first_call_due = self.context.timers.first().call;
        entry_time.min(first_call_due - 1)
    }

    /// Calls `on_timer` for a plain timer, unless that timer is in `skips`. Then passes on the outputs and
    /// timers that the handler has produced.
    #[inline]
    fn fire(&mut self, state: &mut S, Timer { due, id }: Timer) -> HandlerResult {
        let sequence = self.context.header.sequence;
        let kind = FailureKind::Timer(id);
        // The depth counts the timers that have led to this one, each by setting the next for the same
        // instant. `Context` uses it to break an endless chain.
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
            // Workers may use the same ids, so other threads know a timer by its id mixed with the seed.
            let mixed_id = id ^ seed;
            self.ports.workers[self.port].first_timer.set(mixed_id.cast_signed());
        }
        self.ports.set_timers(self.port, timers.first(), timers.len());
    }

    /// Lists the scheduled calls that are due by `until` for the supervisor, which writes them to the log.
    fn offer_calls(&self, until: u64) {
        let Context { timers, seed, header, .. } = &self.context;
        let mut offer = Offer { until, next: header.sequence + 1, calls: Vec::new(), later: NEVER };
        let mut bytes = 0;
        for (Timer { due, id }, input) in timers.calls() {
            if due > until || offer.calls.len() == MAX_DUE_CALLS || bytes >= MAX_DUE_BYTES {
                // Timers fire in order, so the supervisor must not log another worker's call that is due
                // after this first unlisted one.
                offer.later = due;
                break;
            }
            bytes += input.len();
            // Workers may use the same ids, so the log names a timer by its id mixed with the seed.
            offer.calls.push(DueCall { due, timer: id ^ seed, input: input.to_vec() });
        }
        *lock(&self.ports.workers[self.port].offer) = Some(offer);
        self.ports.signals.supervisor.wake();
    }

    /// Reports that a handler has used its context wrongly. Returns an error if that stops the run.
    #[cold]
    fn report(&self, kind: FailureKind, fault: Fault) -> Result<(), BoxError> {
        match fault {
            Fault::Unstorable(reason) => Err(self.stop_at_unstorable(kind, reason)),
            // The handler has called `method`, whose result depends on the worker, while replaying an entry
            // from before the stage's last reshard.
            Fault::Resharded(method) => {
                let reason = format!(
                    "other workers first handled this entry, and `{method}` would give other results now; \
                     start from a snapshot, and call `reshard` to move its state to new workers"
                );
                Err(stop(&self.ports, self.failure(FailureKind::Settings, reason)))
            }
            Fault::UnhandledTimer => self.report_unhandled_timer(kind),
        }
    }

    /// Stops the run because an output or a scheduled call can't be stored.
    #[cold]
    fn stop_at_unstorable(&self, kind: FailureKind, reason: String) -> BoxError {
        let header = &self.context.header;
        let is_clients_call = kind == FailureKind::Input && header.has(Header::FROM_CLIENT);
        // With `is_refusal`, the leader may skip the client's call without an operator. A call that lacks
        // `STRICT` must not be skipped like that: an earlier release has already answered it, without
        // checking that its outputs can be decoded.
        let is_refusal = is_clients_call && header.has(Header::STRICT);
        stop(&self.ports, Failure { is_refusal, ..self.failure(kind, reason) })
    }

    /// Reports that a timer has fired in a stage without `on_timer`. That stops the run, unless the log was
    /// begun by an earlier release, which allowed such timers.
    #[cold]
    fn report_unhandled_timer(&self, kind: FailureKind) -> Result<(), BoxError> {
        let header = &self.context.header;
        let name = self.name;
        let reason = format!(
            "nothing handles the timers of `{name}`: give `{}` the method `fn on_timer(&mut self, \
             id: u64, context: &mut Context)`, in its `impl State` if it has one, or use \
             `context.schedule`",
            type_name::<S>()
        );
        // An entry is *strict* unless it was written by an earlier release, which allowed such timers.
        let is_whole_log_strict = header.has(Header::ALL_STRICT);
        if is_whole_log_strict {
            return Err(stop(&self.ports, self.failure(kind, reason)));
        }
        // The service has been running with such timers, so it continues. Warn only for the entries that were
        // written since the upgrade.
        let is_entry_strict = header.has(Header::STRICT);
        if is_entry_strict {
            self.ports.warn(Warning { stage: Some(name.to_owned()), reason, count: 1 });
        }
        Ok(())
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
            // A call gets here only if it is from before the stage's first sequence. `Machine::route` reads
            // this flag, to learn which workers get an input without running their handlers.
            port.has_ignored_call.set(true);
        }
        if header.has(Header::ASKS_FOR_CALLS) {
            // The supervisor asks for the scheduled calls that are due. In such a slot, the field `timer`
            // holds the time by which they must be due.
            let until = header.timer;
            let first_call_due = self.context.timers.first().call;
            if first_call_due <= until {
                self.offer_calls(until);
            }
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

    /// Returns this worker's part of a snapshot that gets its states from a replay of the log. The part holds
    /// no state. It is a function that the snapshots' thread runs, and that fails if clones of the state
    /// share data.
    fn check_for_replay(&self) -> Frozen {
        let saver = self.saver();
        Box::new(move || {
            // The replay starts from a clone of the initial state, and must not change the live state.
            saver.check_unshared()?;
            Ok(Vec::new())
        })
    }

    /// Copies the state. Returns the function with which the snapshots' thread encodes that copy, and checks
    /// that it loads. The bytes are empty if the stage hasn't started yet.
    fn freeze(&self, state: &mut S) -> Frozen {
        // `ids` counts the ids that this worker has generated.
        let ids = self.context.ids;
        let timers = self.context.timers.clone();
        let copy = self.guard.save(|| self.copy_or_take(state));
        let saver = self.saver();
        // A stage that was added to an existing service handles only the entries from `self.first` on.
        let next_sequence = self.context.header.sequence + 1;
        let has_started = next_sequence >= self.first;
        Box::new(move || {
            if !has_started {
                return Ok(Vec::new());
            }
            let saved = saver.save(copy)?;
            saver.check_loads(&saved)?;
            Ok(WorkerState { ids, timers, state: &saved }.encode())
        })
    }

    /// Returns the state for a snapshot, normally as a clone. If this worker belongs to a replay that runs
    /// only to compute that snapshot, the state is moved out instead, which saves a copy. The worker is then
    /// left with the initial state.
    fn copy_or_take(&self, state: &mut S) -> S {
        if self.ports.gives_up_states.get() {
            std::mem::replace(state, lock(&self.initial).clone())
        } else {
            state.clone()
        }
    }

    fn saver(&self) -> Saver<S> {
        Saver {
            stage: self.name,
            guard: self.guard.clone(),
            initial: Arc::clone(&self.initial),
            pristine: self.pristine,
        }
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

/// Saves and checks a worker's state on the snapshots' thread. Its errors name the stage.
struct Saver<S> {
    stage: &'static str,
    guard: Guard,
    initial: Arc<Mutex<S>>,
    /// The fingerprint that the initial state had before the worker started.
    pristine: Option<u64>,
}

impl<S: State> Saver<S> {
    /// Encodes a copy of the state. A failure to make that copy is reported as a failure to save it.
    fn save(&self, copy: Result<S, String>) -> Result<Vec<u8>, String> {
        let saved = copy.and_then(|state| self.guard.save(|| save_state(&state)).flatten());
        saved.map_err(|reason| format!("stage `{}` can't save its state: {reason}", self.stage))
    }

    /// Checks that `saved` loads as the same state.
    fn check_loads(&self, saved: &[u8]) -> Result<(), String> {
        let checked = self.guard.save(|| check_state(saved, &*lock(&self.initial), self.pristine)).flatten();
        checked.map_err(|reason| format!("stage `{}` {reason}", self.stage))
    }

    /// Checks that the initial state shares no data with the live state.
    fn check_unshared(&self) -> Result<(), String> {
        let checked = self.guard.save(|| check_unshared(&*lock(&self.initial), self.pristine)).flatten();
        checked.map_err(|reason| format!("stage `{}` {reason}", self.stage))
    }
}
