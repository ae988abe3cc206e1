//! The wrappers in which the user's handlers run. The macro inlines them into the stages' loops.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_journal::{BoxError, Sequence};
use disruptor_pipeline::{Fatal, HandlerResult};

use crate::context::Context;
use crate::failure::{Failure, FailureKind};
use crate::fields::Fields;
use crate::isolation::Guard;
use crate::ports::{Part, Ports};
use crate::slot::Header;
use crate::state::State;
use crate::sync::{catch, lock};
use crate::timers::Timers;

/// How often an effect on a standby checks the leader's position.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What a handler of a service can return.
#[diagnostic::on_unimplemented(
    message = "a handler of a service cannot return `{Self}`",
    label = "this handler returns `{Self}`",
    note = "return `()`, or `Result<(), E>` where `E` is an error, a `String` or a `&str`",
    note = "every call gets a reply, so a service has no filters: write the rejection into a field instead"
)]
pub trait Returns {
    /// Converts the value.
    fn into_result(self) -> HandlerResult;
}

impl Returns for () {
    #[inline(always)]
    fn into_result(self) -> HandlerResult {
        Ok(())
    }
}

impl<E: Into<BoxError>> Returns for Result<(), E> {
    #[inline(always)]
    fn into_result(self) -> HandlerResult {
        self.map_err(Into::into)
    }
}

/// Records a failure, and returns an error that stops the ring regardless of the stage's `on_error` policy.
#[cold]
pub(crate) fn stop(ports: &Ports, failure: Failure) -> BoxError {
    ports.fail(failure.clone());
    Fatal::new(failure).into()
}

/// Describes the error or the panic of a handler.
#[inline(always)]
fn describe(outcome: Result<HandlerResult, String>) -> Result<(), String> {
    outcome?.map_err(|error| error.to_string())
}

/// Runs a stage that is a function of its arguments.
#[derive(Clone)]
pub struct Plain {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    pub(crate) ports: Arc<Ports>,
}

impl Plain {
    /// Calls the handler if the slot holds a call.
    #[inline(always)]
    pub fn handle<R: Returns>(&mut self, header: &Header, call: impl FnOnce() -> R) -> HandlerResult {
        if !header.is_call() {
            return Ok(());
        }
        describe(self.guard.run(header.sequence, FailureKind::Input, || call().into_result())).map_err(
            |reason| {
                stop(
                    &self.ports,
                    Failure::new(FailureKind::Input, reason).at(header.sequence).in_stage(self.name),
                )
            },
        )
    }
}

/// Runs one worker of a stage with state.
pub struct Stateful<S> {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    /// The first sequence that the stage handles. It is 0 unless the stage was added to an existing service.
    pub(crate) first: Sequence,
    pub(crate) state: S,
    /// The initial state. Each new snapshot is loaded into a clone of this state, to check that the snapshot
    /// can be loaded.
    pub(crate) initial: Arc<Mutex<S>>,
    pub(crate) context: Context,
    pub(crate) ports: Arc<Ports>,
    /// The index in [`Ports::workers`].
    pub(crate) port: usize,
    pub(crate) skips: Vec<(Sequence, FailureKind)>,
}

impl<S: State> Stateful<S> {
    /// Fires the timers that are due, and calls the handler if the slot holds a call. Queries and snapshots
    /// also happen here, so they see the state between two entries.
    #[inline(always)]
    pub fn handle<R: Returns>(
        &mut self,
        header: &Header,
        call: impl FnOnce(&mut S, &mut Context) -> R,
    ) -> HandlerResult {
        self.context.header = *header;
        if header.time >= self.context.timers.earliest() && header.has(Header::ENTRY) {
            self.fire_timers()?;
        }
        if !header.is_call() || header.sequence < self.first {
            self.handle_other();
            return Ok(());
        }
        let call = || call(&mut self.state, &mut self.context).into_result();
        if let Err(reason) = describe(self.guard.run(header.sequence, FailureKind::Input, call)) {
            return Err(self.fail(FailureKind::Input, reason));
        }
        if self.context.has_changes {
            self.pass_on_changes(FailureKind::Input)?;
        }
        Ok(())
    }

    #[inline(never)]
    fn fire_timers(&mut self) -> HandlerResult {
        let Header { sequence, time, .. } = self.context.header;
        while let Some(id) = self.context.timers.pop(time) {
            let kind = FailureKind::Timer(id);
            if !self.skips.contains(&(sequence, kind)) {
                let call = || self.state.on_timer(id, &mut self.context);
                self.guard.run(sequence, kind, call).map_err(|why| self.fail(kind, why))?;
            }
            self.pass_on_changes(kind)?;
        }
        Ok(())
    }

    /// Passes the new outputs to the collector, and the first due time to the supervisor.
    #[inline(never)]
    fn pass_on_changes(&mut self, kind: FailureKind) -> HandlerResult {
        if let Some(reason) = self.context.error.take() {
            return Err(self.fail(kind, reason));
        }
        let Context { outputs, timers, has_changes, .. } = &mut self.context;
        if !outputs.is_empty() {
            lock(&self.ports.workers[self.port].outputs).append(outputs);
        }
        self.ports.set_timers(self.port, timers.earliest(), timers.len());
        *has_changes = false;
        Ok(())
    }

    #[inline(never)]
    fn handle_other(&mut self) {
        let header = self.context.header;
        if !header.has(Header::ENTRY) {
            let queries = std::mem::take(&mut *lock(&self.ports.workers[self.port].queries));
            queries.into_iter().for_each(|query| query(&self.state, header.sequence));
        }
        if header.has(Header::SNAPSHOT) {
            self.freeze();
        }
    }

    /// Hands a copy of the state to the thread that writes snapshots.
    fn freeze(&self) {
        let started = Instant::now();
        let (name, ids, timers) = (self.name, self.context.ids, self.context.timers.clone());
        let (state, guard) = (self.guard.save(|| self.state.clone()), self.guard.clone());
        let (initial, has_started) =
            (Arc::clone(&self.initial), self.context.header.sequence + 1 >= self.first);
        let frozen = Box::new(move || {
            if !has_started {
                return Ok(Vec::new());
            }
            let (mut bytes, mut saved) = (ids.to_le_bytes().to_vec(), Vec::new());
            timers.encode(&mut bytes);
            let result = state.and_then(|state| describe(guard.save(|| state.save(&mut saved))));
            result.map_err(|reason| format!("stage `{name}` can't save its state: {reason}"))?;
            // Check that the snapshot can be loaded. Otherwise retention could remove the log, and leave only
            // unusable snapshots.
            let loaded = describe(guard.save(|| S::clone(&lock(&initial)).load(&saved)));
            loaded.map_err(|reason| {
                format!("stage `{name}` can't load the state that it has saved: {reason}")
            })?;
            bytes.append(&mut saved);
            Ok(bytes)
        });
        self.ports.contribute(Part::State { worker: self.port, frozen, pause: started.elapsed() });
    }

    /// Restores what [`freeze`](Self::freeze) has saved.
    pub(crate) fn restore(&mut self, bytes: &[u8]) -> Result<(), String> {
        let mut fields = Fields(bytes);
        let (Some(ids), Some(timers)) = (fields.u64(), Timers::decode(&mut fields)) else {
            return Err("its timers are incomplete".to_owned());
        };
        self.ports.set_timers(self.port, timers.earliest(), timers.len());
        (self.context.ids, self.context.timers) = (ids, timers);
        describe(catch(|| self.state.load(fields.0)))
    }

    #[cold]
    fn fail(&self, kind: FailureKind, reason: String) -> BoxError {
        stop(&self.ports, Failure::new(kind, reason).at(self.context.header.sequence).in_stage(self.name))
    }
}

/// Runs a stage with an effect.
pub struct Effect {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    pub(crate) ports: Arc<Ports>,
    /// The index in [`Ports::effects`].
    pub(crate) port: usize,
    /// The effect has handled every entry below this sequence, here or on an earlier leader.
    pub(crate) next: Sequence,
    /// True if the handler takes `end_of_batch`. In that case, its work counts as complete only at the end of
    /// a batch.
    pub(crate) works_in_batches: bool,
    /// True while the handler has seen calls of a batch, but not the batch's last call.
    pub(crate) is_in_batch: bool,
    /// True once this stage has seen that its replica leads.
    pub(crate) leads: bool,
    pub(crate) skips: Vec<(Sequence, FailureKind)>,
}

impl Effect {
    /// Calls the handler if the slot holds a call that the effect hasn't handled yet.
    #[inline(always)]
    pub fn handle<R: Returns>(&mut self, header: &Header, call: impl FnOnce() -> R) -> HandlerResult {
        if !header.is_call() {
            return self.handle_other(header);
        }
        if !self.leads && header.sequence >= self.next {
            self.wait_for_leader(header.sequence)?;
        }
        if header.sequence < self.next {
            return Ok(());
        }
        self.is_in_batch = self.works_in_batches && !header.ends_batch();
        if !self.skips.contains(&(header.sequence, FailureKind::Effect)) {
            match self.guard.run(header.sequence, FailureKind::Effect, || call().into_result()) {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    self.is_in_batch = self.works_in_batches;
                    *lock(&self.ports.effects[self.port].error) = Some(self.failure(header, &error));
                    return Err(error);
                }
                Err(panic) => return Err(stop(&self.ports, self.failure(header, &panic))),
            }
        }
        self.advance(header.sequence + 1, header.ends_batch())
    }

    /// Blocks a standby's ring until the leader's effect has handled this call. If the leader fails first,
    /// the call is still in the ring, so this replica can run the effect without a replay.
    #[inline(never)]
    fn wait_for_leader(&mut self, sequence: Sequence) -> HandlerResult {
        let port = &self.ports.effects[self.port];
        loop {
            self.leads = self.ports.signals.leads.get();
            if !self.leads && port.position.is_none() && !self.ports.is_stage_process() {
                // A replay or a simulated standby has no leader to wait for.
                self.next = sequence + 1;
            }
            // The leader's build lacks this effect, so skip the call. A newly added effect starts running
            // only once a replica that has the effect becomes the leader.
            if !self.leads && port.is_unknown_to_leader.get() {
                port.advance(sequence + 1);
            }
            self.next = self.next.max(port.next());
            if self.leads || sequence < self.next {
                return Ok(());
            }
            if self.ports.is_stopping.get() {
                return Err(Fatal::new("the standby is stopping").into());
            }
            thread::sleep(STANDBY_POLL_INTERVAL);
        }
    }

    #[inline(never)]
    fn handle_other(&mut self, header: &Header) -> HandlerResult {
        if self.ports.is_live.get() && header.sequence >= self.next {
            self.advance(header.sequence + 1, false)?;
        }
        if header.has(Header::SNAPSHOT) {
            self.ports.contribute(Part::Effect);
        }
        Ok(())
    }

    /// Advances the position. If `writes` is true, the new position survives a crash of this process.
    #[inline]
    fn advance(&mut self, next: Sequence, writes: bool) -> HandlerResult {
        if self.is_in_batch {
            return Ok(());
        }
        self.next = next;
        let port = &self.ports.effects[self.port];
        port.advance(next);
        if writes && let Some(position) = &port.position {
            position
                .write()
                .map_err(|error| stop(&self.ports, Failure::storage(error).in_stage(self.name)))?;
        }
        Ok(())
    }

    #[cold]
    fn failure(&self, header: &Header, reason: &dyn std::fmt::Display) -> Failure {
        Failure::new(FailureKind::Effect, reason).at(header.sequence).in_stage(self.name)
    }
}
