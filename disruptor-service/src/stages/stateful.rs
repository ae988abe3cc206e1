//! Runs one worker of a stateful stage.
//!
//! A snapshot gets the state either from a clone, or from a replay of the log on a clone of the initial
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
    /// Runs the user's code.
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
    /// Handles one slot of the ring: fires the timers that are due, and then runs `call`, the stage's
    /// handler, if the slot holds a call. Snapshots also happen here, so they see the state between two log
    /// entries.
    #[inline(always)]
    pub fn handle<R: Returns>(
        &mut self,
        header: &Header,
        end_of_batch: bool,
        call: impl FnOnce(&mut S, &mut Context) -> R,
    ) -> HandlerResult {
        let mut state = self.state.take().unwrap_or_else(|| self.unpark());
        self.context.header = *header;
        // A `SCHEDULED` call was made by a timer. That timer must be removed, even if no timer is due.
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

    #[inline(always)]
    fn is_timer_due(&self, header: &Header) -> bool {
        // Some slots hold no entry of the log. A replay wouldn't see them, so they must not fire timers.
        header.time >= self.context.timers.first_due().of_any_kind() && header.has(Header::ENTRY)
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

    /// Skips a call that belongs to another worker of the shard.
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
        // If all calls of the batch belonged to other workers, the queries still have the state. Take it
        // back, and lend it again with the new `sequence`.
        let state = self.state.take().unwrap_or_else(|| self.unpark());
        let port = &self.ports.workers[self.port];
        let batch_nanos = i64::try_from(self.unparked_at.elapsed().as_nanos()).unwrap_or(i64::MAX);
        port.busy_nanos.set(port.busy_nanos.get().saturating_add(batch_nanos));
        port.query_desk.park(state, sequence);
        if self.context.header.is_call() {
            self.watch_for_shared_data();
        }
    }

    /// Counts a batch with calls, and now and then checks that the live state shares no data with its clones.
    ///
    /// Shared data shows when a call to the live state also changes `self.initial`. A later call may undo
    /// that change, so checking only at snapshots isn't enough.
    fn watch_for_shared_data(&mut self) {
        let Some(batches) = &mut self.watched_batches else { return };
        *batches += 1;
        if *batches <= WATCHED_BATCHES || batches.is_power_of_two() {
            self.forbid_replays_if_shared();
        }
    }

    /// Forbids computing snapshots by a replay of the log, if clones of the state may share data.
    fn forbid_replays_if_shared(&self) {
        // If the snapshots' thread holds the lock, that thread makes the same check itself.
        let Ok(initial) = self.initial.try_lock() else { return };
        let check = || check_unshared(&*initial, self.initial_fingerprint);
        if self.guard.run_snapshot_code(check).flatten().is_err() {
            lock(&self.ports.clone_cost).forbid_replays();
        }
    }

    #[inline(never)]
    fn unpark(&mut self) -> Box<S> {
        let state = self.ports.workers[self.port].query_desk.unpark().and_then(|state| state.downcast().ok());
        self.unparked_at = Instant::now();
        state.expect("a worker gets no slot after its run has ended or it has failed")
    }

    /// If the current entry is a call that this worker has scheduled, removes the call's timer, and returns
    /// when the call was due. Otherwise returns `None`.
    fn remove_timer_of_own_call(&mut self) -> Option<u64> {
        let Context { header, timers, seed, .. } = &mut self.context;
        if !header.has(Header::SCHEDULED) {
            return None;
        }
        // Workers may use the same ids, so `header.timer` is the id XOR the worker's `seed`. Undo that XOR.
        // For another worker's call, the result is an id that this worker doesn't have.
        let id = header.timer ^ *seed;
        let due = timers.remove_arrived_call(id)?;
        // If a changed build replays the log, it may have scheduled the call for later than the entry's time.
        // The timer is gone all the same, so that the call doesn't happen twice. Count the call as due at the
        // entry's time.
        Some(due.min(header.time))
    }

    /// Advances this worker's time to the current entry, and calls `on_timer` for each timer that must fire
    /// before that entry.
    #[inline(never)]
    fn advance_time_and_timers(&mut self, state: &mut S) -> HandlerResult {
        let own_call_due = self.remove_timer_of_own_call();
        let entry_time = self.context.header.time;
        let mut time = self.reachable_time(entry_time).max(self.context.timers.time_floor);
        if let Some(due) = own_call_due {
            time = time.max(due);
        }
        self.context.header.time = time;
        self.context.timers.time_floor = time;
        while let Some(timer) = self.pop_due_timer(entry_time, own_call_due) {
            self.fire_timer(state, timer)?;
        }
        // `firing` and `chain_depths` detect timers that keep setting each other. Reset both for the next
        // entry.
        self.context.firing = None;
        self.context.chain_depths.clear();
        self.publish_changes(FailureKind::Input)
    }

    /// Removes and returns the next timer for which `on_timer` must be called before the current entry. If
    /// the entry is a call that this worker has scheduled, `own_call_due` is the call's due time.
    #[inline]
    fn pop_due_timer(&mut self, entry_time: u64, own_call_due: Option<u64>) -> Option<Timer> {
        // Only the timers that are due by `own_call_due` come before that call. The other limit depends on
        // the scheduled calls, which `on_timer` may change, so compute it each time.
        self.context.timers.pop_due_plain(own_call_due.unwrap_or_else(|| self.reachable_time(entry_time)))
    }

    /// Returns how far this worker's time may advance: to `entry_time`, but only to just before its first
    /// scheduled call is due.
    ///
    /// Suppose that a call is due at time 10. The leader may log an entry with time 12 before it logs that
    /// call. The worker's time then stops at 9, so that the worker sees the call before any later time or
    /// timer.
    #[inline]
    fn reachable_time(&self, entry_time: u64) -> u64 {
        let just_before_call = self.context.timers.first_due().call - 1;
        entry_time.min(just_before_call)
    }

    /// Calls `on_timer` for this timer, unless the timer is skipped because it has failed before. Then
    /// publishes the outputs and timers that `on_timer` has produced.
    #[inline]
    fn fire_timer(&mut self, state: &mut S, Timer { due, id }: Timer) -> HandlerResult {
        let sequence = self.context.header.sequence;
        let kind = FailureKind::Timer(id);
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

    fn publish_timers(&self) {
        let Context { timers, seed, .. } = &self.context;
        if let Some((Timer { id, .. }, _)) = timers.calls().next() {
            // Workers may use the same ids. The XOR with this worker's `seed` tells their timers apart.
            self.ports.workers[self.port].first_call_timer.set((id ^ seed).cast_signed());
        }
        self.ports.set_timers(self.port, timers.first_due(), timers.len());
    }

    /// Passes this worker's scheduled calls that are due by `until` to the supervisor thread, which writes
    /// them to the log. One `Offer` holds only a limited number of calls and bytes.
    fn offer_calls(&self, until: u64) {
        let Context { timers, seed, header, .. } = &self.context;
        let mut offer = Offer { until, next: header.sequence + 1, calls: Vec::new(), later: NEVER };
        let mut bytes = 0;
        for (Timer { due, id }, input) in timers.calls() {
            let is_offer_full = offer.calls.len() == MAX_DUE_CALLS || bytes >= MAX_DUE_BYTES;
            if due > until || is_offer_full {
                // Report when the first omitted call is due. Calls must be logged in the order of their due
                // times, so the supervisor holds back other workers' calls that are due after it.
                offer.later = due;
                break;
            }
            bytes += input.len();
            // Workers may use the same ids. The XOR with this worker's `seed` tells their timers apart.
            offer.calls.push(DueCall { due, timer: id ^ seed, input: input.to_vec() });
        }
        *lock(&self.ports.workers[self.port].offer) = Some(offer);
        self.ports.signals.supervisor.wake();
    }

    /// Reports that a handler has used its `Context` wrongly. Returns an error if the service must stop.
    #[cold]
    fn report_fault(&self, kind: FailureKind, fault: Fault) -> Result<(), BoxError> {
        match fault {
            Fault::Unstorable(reason) => Err(self.stop_at_unstorable(kind, reason)),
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
        // With `is_refusal`, the leader skips the call without asking an operator. That needs `STRICT`. A
        // call without that flag was logged by a release up to bfcde3e, which didn't check outputs, and so
        // has already answered the call.
        let is_refusal = is_clients_call && header.has(Header::STRICT);
        stop(&self.ports, Failure { is_refusal, ..self.failure(kind, reason) })
    }

    /// Reports that a timer has fired in a stage without `on_timer`. Returns an error if the service must
    /// stop.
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
        // Releases up to bfcde3e allowed unhandled timers. So stop only if no entry of the log is from such a
        // release.
        if header.has(Header::ALL_STRICT) {
            return Err(stop(&self.ports, self.failure(kind, reason)));
        }
        // The service was upgraded from such a release. Go on, and warn only about entries since the upgrade.
        let is_written_since_upgrade = header.has(Header::STRICT);
        if is_written_since_upgrade {
            self.ports.warn(Warning { stage: Some(name.to_owned()), reason, count: 1 });
        }
        Ok(())
    }

    /// Handles a slot for which the stage's handler doesn't run. The flags in the slot's header say what to
    /// do instead.
    #[inline(never)]
    fn handle_other(&mut self, state: &mut S) -> HandlerResult {
        if self.context.header.has(Header::SESSION_EVENT) {
            self.handle_session_event(state)?;
        }
        let header = &self.context.header;
        let port = &self.ports.workers[self.port];
        if header.is_call() {
            // The call is from before `stage_starts_at`, when this stage was added to the service.
            port.has_ignored_call.set(true);
        }
        if header.has(Header::ASKS_FOR_CALLS) {
            let until = header.timer;
            if self.context.timers.first_due().call <= until {
                self.offer_calls(until);
            }
        }
        if header.has(Header::SNAPSHOT) {
            self.contribute_to_snapshot(state);
        }
        Ok(())
    }

    /// Tells the stage's session handlers that the current entry opens or closes a session. Does nothing for
    /// an entry from before this stage was added to the service.
    fn handle_session_event(&mut self, state: &mut S) -> HandlerResult {
        let sequence = self.context.header.sequence;
        if sequence < self.stage_starts_at || self.session_handlers.is_empty() {
            return Ok(());
        }
        let handle = || {
            let event = self.context.identity(|identity| identity.event).expect("the entry has an event");
            for SessionHandler(handler) in &self.session_handlers {
                handler(state, event, &mut self.context);
            }
        };
        let handled = self.guard.run(sequence, FailureKind::Input, handle);
        handled.map_err(|reason| stop(&self.ports, self.failure(FailureKind::Input, reason)))?;
        self.publish_changes(FailureKind::Input)
    }

    /// Sends the snapshots' thread this worker's part, and how long the worker has paused for it.
    fn contribute_to_snapshot(&self, state: &mut S) {
        let started = Instant::now();
        let encode = if self.ports.is_snapshot_by_replay.get() {
            self.part_without_state()
        } else {
            self.freeze(state)
        };
        let pause = started.elapsed();
        self.ports.send_snapshot_part(Part::State(FrozenState { worker: self.port, encode, pause }));
    }

    /// Takes the place of `freeze` if the snapshot gets its states from a replay of the log. Returns a
    /// function for the snapshots' thread to run, which only makes a check, and yields no bytes.
    fn part_without_state(&self) -> Frozen {
        let saver = self.saver();
        Box::new(move || {
            // The replay runs on a clone of the initial state. If that clone shared data with the live state,
            // the replay would change the live state too.
            saver.check(check_unshared)?;
            Ok(Vec::new())
        })
    }

    /// Copies the state, and returns a function that encodes the copy. The snapshots' thread runs that
    /// function.
    fn freeze(&self, state: &mut S) -> Frozen {
        let id_counter = self.context.ids;
        let timers = self.context.timers.clone();
        let copy = self.guard.run_snapshot_code(|| self.copy_or_take(state));
        let saver = self.saver();
        // A stage that was added to the service has nothing to save before its first sequence.
        let next_sequence = self.context.header.sequence + 1;
        let has_started = next_sequence >= self.stage_starts_at;
        Box::new(move || {
            if !has_started {
                return Ok(Vec::new());
            }
            let saved = saver.save(copy)?;
            saver.check(|initial, fingerprint| check_state(&saved, initial, fingerprint))?;
            Ok(WorkerState { id_counter, timers, state: &saved }.encode())
        })
    }

    /// Returns the state for a snapshot, normally as a clone.
    fn copy_or_take(&self, state: &mut S) -> S {
        // If this worker replays the log only to compute the snapshot, it needs its state no more. Moving the
        // state out saves a copy.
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
    /// Runs a check that gets the initial state and its fingerprint.
    fn check(&self, check: impl FnOnce(&S, Option<u64>) -> Result<(), String>) -> Result<(), String> {
        let checked = self.run_guarded(|| check(&lock(&self.initial), self.initial_fingerprint));
        checked.map_err(|reason| format!("stage `{}` {reason}", self.stage))
    }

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
}
