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

use super::{Returns, flatten_to_reason, stop};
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
    /// Runs the user's code: it turns a panic into an error, and lets a crash be traced to this stage.
    pub(crate) guard: Guard,
    pub(crate) stopwatch: Stopwatch,
    /// When the worker last took its state.
    pub(crate) unparked_at: Instant,
    /// The first sequence that the stage handles. It is 0 unless the stage was added to an existing service.
    pub(crate) stage_starts_at: Sequence,
    /// `None` between two batches, while queries may read the state.
    pub(crate) state: Option<Box<S>>,
    /// The initial state. Each new snapshot is loaded into a clone of this state, to check that the snapshot
    /// can be loaded.
    pub(crate) initial: Arc<Mutex<S>>,
    /// The fingerprint that `initial` had before this worker started.
    pub(crate) initial_fingerprint: Option<u64>,
    /// The number of batches with calls so far, or `None` if the initial state is too large to be watched.
    pub(crate) watched_batches: Option<u64>,
    pub(crate) context: Context,
    pub(crate) ports: Arc<Ports>,
    /// The index in [`Ports::workers`].
    pub(crate) port: usize,
    /// The entries and timers that this stage skips, because it has failed on them.
    pub(crate) skipped_failures: Vec<(Sequence, FailureKind)>,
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
        // Between two batches, the state is *parked*: lent to the queries. A batch's first slot takes it
        // back.
        let mut state = self.state.take().unwrap_or_else(|| self.unpark());
        self.context.header = *header;
        // Even if no timer is due, a scheduled call's own timer must be removed.
        if self.is_timer_due(header) || header.has(Header::SCHEDULED) {
            self.advance_time_and_timers(&mut state)?;
        }
        if header.is_call() && header.sequence >= self.stage_starts_at {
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
    fn is_timer_due(&self, header: &Header) -> bool {
        let first_due = self.context.timers.first_due().of_any_kind();
        header.time >= first_due && header.has(Header::ENTRY)
    }

    /// Runs the stage's handler for a call, and publishes the outputs and timers that it has produced. An
    /// error or a panic stops the run.
    #[inline(always)]
    fn handle_call<R: Returns>(
        &mut self,
        header: &Header,
        state: &mut S,
        handler: impl FnOnce(&mut S, &mut Context) -> R,
    ) -> HandlerResult {
        let timed = || self.stopwatch.time(header, || handler(state, &mut self.context)).into_result();
        let outcome = self.guard.run(header.sequence, FailureKind::Input, timed);
        if let Err(reason) = flatten_to_reason(outcome) {
            return Err(stop(&self.ports, self.failure(FailureKind::Input, reason)));
        }
        if self.context.has_changes {
            self.publish_changes(FailureKind::Input)?;
        }
        Ok(())
    }

    /// Passes over a call that belongs to another worker of the shard.
    #[inline(always)]
    pub fn pass(&mut self, header: &Header, end_of_batch: bool) -> HandlerResult {
        if header.has(Header::SCHEDULED) {
            self.context.header = *header;
            // This worker may have scheduled the call, although another worker handles it. If so, remove the
            // call's timer, and show the other threads which timer is due next.
            self.remove_timer_of_own_call();
            self.publish_changes(FailureKind::Input)?;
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
        port.query_desk.park(state, sequence);
        let was_last_slot_a_call = self.context.header.is_call();
        if was_last_slot_a_call {
            self.watch_for_shared_data();
        }
    }

    /// Checks now and then that clones of the state share no data: after each of the first `WATCHED_BATCHES`
    /// batches with calls, and then ever more rarely.
    ///
    /// If they do share data, a call that changes the live state changes the initial state too. Later calls
    /// may undo that change, so checking only at snapshots isn't enough.
    fn watch_for_shared_data(&mut self) {
        let Some(batches) = &mut self.watched_batches else { return };
        *batches += 1;
        if *batches <= WATCHED_BATCHES || batches.is_power_of_two() {
            self.forbid_replays_if_shared();
        }
    }

    /// A snapshot may compute the state by replaying the log on a clone of the initial state. If clones share
    /// data, that replay would change the live state, so this function forbids such replays.
    fn forbid_replays_if_shared(&self) {
        // If the snapshots' thread holds the lock, that thread makes the same check itself.
        let Ok(initial) = self.initial.try_lock() else { return };
        let check = || check_unshared(&*initial, self.initial_fingerprint);
        let may_share_data = match self.guard.run_snapshot_code(check) {
            Ok(checked) => checked.is_err(),
            Err(_could_not_check) => true,
        };
        if may_share_data {
            lock(&self.ports.clone_cost).forbid_replays();
        }
    }

    /// Begins a batch: takes the state back from the queries.
    #[inline(never)]
    fn unpark(&mut self) -> Box<S> {
        // Between two batches, `query_desk` holds the state as a `Box<dyn Any>`, so that queries can read it.
        // `query_desk.unpark()` waits for any running query.
        let state = self.ports.workers[self.port].query_desk.unpark().and_then(|state| state.downcast().ok());
        self.unparked_at = Instant::now();
        state.expect("a worker gets no slot after its run has ended or it has failed")
    }

    /// Removes the timer of the scheduled call that the current entry holds, and returns when the call was
    /// due. Returns `None` if the entry isn't a call that this worker has scheduled.
    fn remove_timer_of_own_call(&mut self) -> Option<u64> {
        let Context { header, timers, seed, .. } = &mut self.context;
        if !header.has(Header::SCHEDULED) {
            return None;
        }
        // Workers may use the same ids, so the log names a timer by `id ^ seed`. Another XOR gives the id
        // back. For another worker's call, it gives an id that this worker doesn't have.
        let id = header.timer ^ *seed;
        let due = timers.remove_arrived_call(id)?;
        // In a replay, a changed build may have scheduled the call for later than the entry's time. Its timer
        // is removed all the same, or the call would arrive twice. `min` makes the call count as due at the
        // entry's time.
        Some(due.min(header.time))
    }

    /// Prepares for the current entry: removes its timer if it is a call that this worker has scheduled,
    /// advances the worker's time, and calls `on_timer` for each timer that must fire before the entry.
    #[inline(never)]
    fn advance_time_and_timers(&mut self, state: &mut S) -> HandlerResult {
        let own_call_due = self.remove_timer_of_own_call();
        let entry_time = self.context.header.time;
        self.advance_time(entry_time, own_call_due);
        while let Some(timer) = self.pop_due_timer(entry_time, own_call_due) {
            self.fire_timer(state, timer)?;
        }
        // `chain_depths` tracks timers that set each other for the same instant. Such a chain doesn't carry
        // over to the next entry.
        self.context.firing = None;
        self.context.chain_depths.clear();
        self.publish_changes(FailureKind::Input)
    }

    /// Sets the time that this worker's handlers see for the current entry. That time never goes back.
    /// If the entry is a call that this worker has scheduled, the time is at least `own_call_due`, the call's
    /// due time.
    #[inline]
    fn advance_time(&mut self, entry_time: u64, own_call_due: Option<u64>) {
        let previous_time = self.context.timers.time_floor;
        let mut time = self.reachable_time(entry_time).max(previous_time);
        if let Some(due) = own_call_due {
            time = time.max(due);
        }
        self.context.header.time = time;
        self.context.timers.time_floor = time;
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
        self.context.timers.pop_due_plain(until)
    }

    /// Returns `entry_time`, but at most the instant before this worker's first scheduled call is due.
    ///
    /// The leader may log entries with later times before it learns of that call. The limit holds the
    /// worker's time back until the call arrives, so the worker still sees the call before any later time or
    /// timer.
    #[inline]
    fn reachable_time(&self, entry_time: u64) -> u64 {
        let first_call_due = self.context.timers.first_due().call;
        let just_before_call = first_call_due - 1;
        entry_time.min(just_before_call)
    }

    /// Calls `on_timer` for this timer, unless the timer is skipped because it has failed before. Then
    /// publishes the outputs and timers that `on_timer` has produced.
    #[inline]
    fn fire_timer(&mut self, state: &mut S, Timer { due, id }: Timer) -> HandlerResult {
        let sequence = self.context.header.sequence;
        let kind = FailureKind::Timer(id);
        // A timer may set another timer for the same instant, and so on. `depth` is the number of timers
        // before this one in such a chain. `Context` uses it to break an endless chain.
        let depth = self.context.chain_depths.remove(&id).unwrap_or(0);
        self.context.firing = Some(Firing { id, due, depth });
        if !self.skipped_failures.contains(&(sequence, kind)) {
            let fired = self.guard.run(sequence, kind, || state.on_timer(id, &mut self.context));
            fired.map_err(|reason| stop(&self.ports, self.failure(kind, reason)))?;
        }
        self.publish_changes(kind)
    }

    /// Shows the other threads what the last handler has produced: its outputs, and when the next timers are
    /// due. If the handler has misused its `Context`, that is reported first, as a failure of this `kind`.
    #[inline(never)]
    fn publish_changes(&mut self, kind: FailureKind) -> HandlerResult {
        if let Some(fault) = self.context.fault.take() {
            self.report_fault(kind, fault)?;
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
            self.ports.workers[self.port].first_call_timer.set(mixed_id.cast_signed());
        }
        self.ports.set_timers(self.port, timers.first_due(), timers.len());
    }

    /// Hands the supervisor this worker's scheduled calls that are due by `until`, as many as fit into one
    /// offer. The supervisor writes them to the log.
    fn offer_calls(&self, until: u64) {
        let Context { timers, seed, header, .. } = &self.context;
        let mut offer = Offer { until, next: header.sequence + 1, calls: Vec::new(), later: NEVER };
        let mut bytes = 0;
        for (Timer { due, id }, input) in timers.calls() {
            let is_offer_full = offer.calls.len() == MAX_DUE_CALLS || bytes >= MAX_DUE_BYTES;
            if due > until || is_offer_full {
                // This is the first call that the offer leaves out. Timers must fire in order, so the
                // supervisor must not yet log another worker's call that is due after `offer.later`.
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
    fn report_fault(&self, kind: FailureKind, fault: Fault) -> Result<(), BoxError> {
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
        // `is_refusal` lets the leader skip the call without asking an operator. A call without `STRICT` must
        // not be skipped like that: an earlier release has answered it, without checking its outputs.
        let is_refusal = is_clients_call && header.has(Header::STRICT);
        stop(&self.ports, Failure { is_refusal, ..self.failure(kind, reason) })
    }

    /// Reports that a timer has fired in a stage without `on_timer`. Under the *strict* rules, that stops the
    /// run. But if an earlier release began the log, the run continues, because that release allowed it.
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
        let is_whole_log_strict = header.has(Header::ALL_STRICT);
        if is_whole_log_strict {
            return Err(stop(&self.ports, self.failure(kind, reason)));
        }
        // The service may have had unhandled timers before its upgrade. Warn only about the newer entries.
        let is_written_since_upgrade = header.has(Header::STRICT);
        if is_written_since_upgrade {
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
            // The call is from before the stage's first sequence.
            port.has_ignored_call.set(true);
        }
        if header.has(Header::ASKS_FOR_CALLS) {
            // The supervisor asks for the scheduled calls that are due. In such a slot, the field `timer`
            // holds the time by which they must be due.
            let until = header.timer;
            let first_call_due = self.context.timers.first_due().call;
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
        if sequence < self.stage_starts_at || self.session_handlers.is_empty() {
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
        self.publish_changes(FailureKind::Input)
    }

    /// Sends the snapshots' thread this worker's part, and how long the worker has paused for it.
    fn contribute_to_snapshot(&self, state: &mut S) {
        let started = Instant::now();
        let is_by_replay = self.ports.is_snapshot_by_replay.get();
        let encode = if is_by_replay { self.part_without_state() } else { self.freeze(state) };
        let pause = started.elapsed();
        self.ports.send_snapshot_part(Part::State(FrozenState { worker: self.port, encode, pause }));
    }

    /// Returns this worker's part of a snapshot when the states are computed by replaying the log. The part
    /// is a function for the snapshots' thread to run. It checks that clones of the state share no data, and
    /// returns no bytes.
    fn part_without_state(&self) -> Frozen {
        let saver = self.saver();
        Box::new(move || {
            // The replay starts from a clone of the initial state, and must not change the live state.
            saver.check_unshared()?;
            Ok(Vec::new())
        })
    }

    /// Copies the state, and returns a function for the snapshots' thread to run. That function encodes the
    /// copy, checks that it loads again, and returns the bytes. The bytes are empty if the stage hasn't
    /// started yet.
    fn freeze(&self, state: &mut S) -> Frozen {
        let id_counter = self.context.ids;
        let timers = self.context.timers.clone();
        let copy = self.guard.run_snapshot_code(|| self.copy_or_take(state));
        let saver = self.saver();
        let next_sequence = self.context.header.sequence + 1;
        let has_started = next_sequence >= self.stage_starts_at;
        Box::new(move || {
            if !has_started {
                return Ok(Vec::new());
            }
            let saved = saver.save(copy)?;
            saver.check_loads(&saved)?;
            Ok(WorkerState { id_counter, timers, state: &saved }.encode())
        })
    }

    /// Returns the state for a snapshot, normally as a clone. If this worker belongs to a replay that runs
    /// only to compute that snapshot, the state is moved out instead, which saves a copy. The worker is then
    /// left with the initial state.
    fn copy_or_take(&self, state: &mut S) -> S {
        if self.ports.moves_states_into_snapshot.get() {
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
            initial_fingerprint: self.initial_fingerprint,
        }
    }

    /// Restores what [`freeze`](Self::freeze) has saved.
    pub(crate) fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        let WorkerState { id_counter, timers, state } = WorkerState::decode(bytes)?;
        self.context.ids = id_counter;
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
    initial_fingerprint: Option<u64>,
}

impl<S: State> Saver<S> {
    /// Encodes a copy of the state. A failure to make that copy is reported as a failure to save it.
    fn save(&self, copy: Result<S, String>) -> Result<Vec<u8>, String> {
        let unsavable = |reason: String| format!("stage `{}` can't save its state: {reason}", self.stage);
        let state = copy.map_err(unsavable)?;
        self.run_guarded(|| save_state(&state)).map_err(unsavable)
    }

    /// Runs the user's code for saving or loading the state. A panic in that code becomes an error too.
    fn run_guarded<T>(&self, call: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        self.guard.run_snapshot_code(call).flatten()
    }

    /// Checks that `saved` loads as the same state.
    fn check_loads(&self, saved: &[u8]) -> Result<(), String> {
        let check = || check_state(saved, &*lock(&self.initial), self.initial_fingerprint);
        self.run_guarded(check).map_err(|reason| format!("stage `{}` {reason}", self.stage))
    }

    /// Checks that the initial state shares no data with the live state.
    fn check_unshared(&self) -> Result<(), String> {
        let check = || check_unshared(&*lock(&self.initial), self.initial_fingerprint);
        self.run_guarded(check).map_err(|reason| format!("stage `{}` {reason}", self.stage))
    }
}
