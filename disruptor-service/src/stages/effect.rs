//! Runs a stage with an effect.
//!
//! The effect's *position* is the first entry of the log that it hasn't handled. It is kept in the effect's
//! *port*, the state that this stage shares with the rest of the service. A *follow-up* is a call that the
//! handler makes to its own service. It waits in the port's *outbox*, which is unrelated to a channel's
//! outbox, until the log has committed it. A *run* is one start of the service's ring and stages.
//!
//! There are two kinds of batch. The ring's batch decides when slots are released, and only `Effect::handle`
//! deals with it. Elsewhere, "batch" means the handler's batch: calls that were read from the log together.
//! `Header::ends_batch` marks its last call, and is what the handler gets as `end_of_batch`.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use disruptor_journal::Sequence;
use disruptor_pipeline::{Fatal, HandlerResult};

use super::{Returns, stop};
use crate::base::declaration::Declaration;
use crate::base::failure::{Failure, FailureKind};
use crate::base::slot::Header;
use crate::base::sync::lock;
use crate::handler::follow_up::{FollowUp, FollowUpCall};
use crate::handler::isolation::Guard;
use crate::handler::stopwatch::Stopwatch;
use crate::ring::parts::Part;
use crate::ring::ports::Ports;
use crate::ring::signals::Signals;
use crate::stored::cause::Cause;

/// How often an effect on a standby checks the leader's position.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(2);

thread_local! {
    static ACTING: Cell<Acting> = const { Cell::new(Acting { service: 0, released: 0 }) };
}

/// The effect whose handler is running on this thread.
#[derive(Clone, Copy)]
struct Acting {
    /// Identifies the effect's service, by the address of its `Signals`. It is 0 if no effect's handler is
    /// running.
    service: usize,
    /// See [`Effect::released`].
    released: Sequence,
}

/// If this thread is inside the handler of an effect of this service, returns the first sequence whose slot
/// the effect hasn't released. The ring can't reuse that slot until the handler returns, so a blocking call
/// from the handler to its own service could wait forever.
pub(crate) fn acting_effect(signals: &Arc<Signals>) -> Option<Sequence> {
    let acting = ACTING.get();
    if acting.service == Arc::as_ptr(signals).addr() { Some(acting.released) } else { None }
}

/// Runs a stage with an effect.
pub struct Effect<D: Declaration> {
    pub(crate) name: &'static str,
    pub(crate) guard: Guard,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) ports: Arc<Ports>,
    /// The index in [`Ports::effects`].
    pub(crate) port: usize,
    /// The effect has handled every entry below this sequence, here or on an earlier leader.
    pub(crate) next: Sequence,
    /// The effect has released the slots of the entries below this sequence.
    pub(crate) released: Sequence,
    /// True if the handler takes `end_of_batch`. In that case, its work counts as complete only at the end of
    /// a batch.
    pub(crate) works_in_batches: bool,
    /// True while the handler has seen calls of a batch, but not the batch's last call.
    pub(crate) is_in_batch: bool,
    /// True once this stage has seen that its replica leads.
    pub(crate) leads: bool,
    pub(crate) skips: Vec<(Sequence, FailureKind)>,
    pub(crate) follow_up: FollowUp<D::Input>,
    /// True once the handler has made a follow-up call. From then on, the port's outbox moves the position.
    pub(crate) has_followed_up: bool,
}

impl<D: Declaration> Effect<D> {
    /// Calls the handler if the slot holds a call that the effect hasn't handled yet. `call` is a closure
    /// that runs the handler for this slot.
    #[inline(always)]
    pub fn handle<R: Returns>(
        &mut self,
        header: &Header,
        end_of_batch: bool,
        call: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        let handled =
            if header.is_call() { self.handle_call(header, call) } else { self.handle_other(header) };
        // A stage releases its slots only at the end of the ring's batch. Record that for `acting_effect`.
        if end_of_batch && handled.is_ok() {
            self.released = header.sequence + 1;
        }
        handled
    }

    /// Runs the effect for a call, unless the call is handled already or must be skipped. On a standby, it
    /// first waits until the leader's effect has handled the call, or until this replica leads.
    #[inline(always)]
    fn handle_call<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        if !self.leads && !self.has_handled(header.sequence) {
            self.wait_for_leader(header.sequence)?;
        }
        if self.has_handled(header.sequence) {
            return Ok(());
        }
        // A run can end while this stage is stuck in its handler. The next run then handles the remaining
        // calls, so this stage must not.
        if self.ports.has_ended.get() {
            return Err(Fatal::new("the run has ended while the effect was stuck").into());
        }
        // `skips` has the operator's decisions to skip a failure in this stage.
        let is_skipped = self.skips.contains(&(header.sequence, FailureKind::Effect));
        if is_skipped {
            // The handler never sees this call, so the call neither begins nor ends a batch, and
            // `is_in_batch` stays as it is.
            let stores_position = true;
            return self.advance(header.sequence + 1, stores_position);
        }
        self.run_and_advance(header, handler)
    }

    /// Whether the effect has handled the entry at this sequence, here or on a leader.
    #[inline(always)]
    fn has_handled(&self, sequence: Sequence) -> bool {
        sequence < self.next
    }

    /// Runs the handler for a call, sends its follow-up calls, and advances the position. The position is
    /// stored at the end of a batch.
    #[inline(always)]
    fn run_and_advance<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        // A handler that works in batches may buffer its work until the batch's last call. Until then, this
        // flag keeps `advance` from moving the position, so that a crash repeats the whole batch.
        self.is_in_batch = self.works_in_batches && !header.ends_batch();
        self.run_handler(header, handler)?;
        if !self.follow_up.inputs.is_empty() {
            self.send_follow_ups(header.sequence);
        }
        let stores_position = header.ends_batch();
        self.advance(header.sequence + 1, stores_position)
    }

    /// Runs the handler for a call, and records its failure, if any.
    #[inline(always)]
    fn run_handler<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        let outcome = self.run_guarded(header, handler);
        // This is set if the handler has made a follow-up call that can't be stored. Take it before any
        // return, so that it can't be blamed on a later call.
        let follow_up_error = self.follow_up.error.take();
        let returned = match outcome {
            Ok(returned) => returned,
            // The handler has panicked, or wasn't allowed to run. `stop` stops the service, whatever the
            // stage's `on_error` policy is.
            Err(reason) => return Err(stop(&self.ports, self.failure(header, &reason))),
        };
        if let Err(error) = returned {
            // The stage's `on_error` policy decides what happens.
            self.record_error(header, &error);
            return Err(error);
        }
        match follow_up_error {
            // A follow-up call that can't be stored also stops the service under any policy.
            Some(reason) => Err(stop(&self.ports, self.failure(header, &reason))),
            None => Ok(()),
        }
    }

    /// Calls the handler, and returns the handler's own result. Fails with a reason if the handler panics, or
    /// if the crash isolation in `guard` doesn't let it run.
    ///
    /// Meanwhile, the thread is marked in `ACTING`. A blocking call from the handler to its own service could
    /// wait forever, and `acting_effect` uses the mark to detect such a call.
    #[inline(always)]
    fn run_guarded<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> Result<HandlerResult, String> {
        let service = Arc::as_ptr(&self.ports.signals).addr();
        let outer = ACTING.replace(Acting { service, released: self.released });
        let timed_handler = || self.stopwatch.time(header, || handler(&mut self.follow_up)).into_result();
        let outcome = self.guard.run(header.sequence, FailureKind::Effect, timed_handler);
        ACTING.set(outer);
        outcome
    }

    /// Records an error that the handler has returned, and discards the follow-up calls of that attempt.
    #[cold]
    fn record_error(&mut self, header: &Header, error: &dyn std::fmt::Display) {
        // If the handler works in batches, the error leaves its batch unfinished, even at the last call. The
        // position then stays until the handler completes a batch.
        self.is_in_batch = self.works_in_batches;
        self.follow_up.inputs.clear();
        // The port only keeps the last error. The stage's `on_error` policy decides whether the service
        // stops.
        *lock(&self.ports.effects[self.port].error) = Some(self.failure(header, error));
    }

    /// Moves the handler's follow-up calls to the port's outbox, from which the supervisor writes them to the
    /// log.
    #[inline(never)]
    fn send_follow_ups(&mut self, sequence: Sequence) {
        // Each follow-up is identified by its cause: the sequence of the call that the effect ran for, and
        // its index among that call's follow-ups. If the effect is repeated, the causes show which follow-ups
        // the log already has.
        let inputs = (0..).zip(self.follow_up.inputs.drain(..));
        let calls = inputs.map(|(index, input)| FollowUpCall { cause: Cause { sequence, index }, input });
        // Report only the calls below `sequence` as finished. `advance` reports this call afterwards.
        self.ports.effects[self.port].update_outbox(sequence, |outbox| outbox.calls.extend(calls));
        self.has_followed_up = true;
        self.ports.signals.supervisor.wake();
    }

    /// Blocks a standby's ring until the leader's effect has handled this call, or until this replica leads.
    /// In the second case the call is still in the ring, so this replica can run the effect without a replay.
    #[inline(never)]
    fn wait_for_leader(&mut self, sequence: Sequence) -> HandlerResult {
        loop {
            self.leads = self.ports.signals.leads.get();
            if !self.leads {
                self.skip_if_no_leader_runs_effect(sequence);
            }
            // Replication moves the port's position along with the leader's.
            self.next = self.next.max(self.ports.effects[self.port].next());
            if self.leads || self.has_handled(sequence) {
                return Ok(());
            }
            if self.ports.is_stopping.get() {
                return Err(Fatal::new("the standby is stopping").into());
            }
            thread::sleep(STANDBY_POLL_INTERVAL);
        }
    }

    /// On a standby, moves past a call if no leader will run this effect for it.
    fn skip_if_no_leader_runs_effect(&mut self, sequence: Sequence) {
        let port = &self.ports.effects[self.port];
        // Three kinds of run lack a stored position: the replay tool, a simulation, and a process that runs
        // only stages, without the log. The first two have no leader to wait for.
        let is_replay_or_simulation = port.position.is_none() && !self.ports.is_stage_process();
        if is_replay_or_simulation {
            self.next = sequence + 1;
        }
        // If the leader's build lacks this effect, the leader won't move the position, so the standby does.
        // A new effect begins to run only once a replica that has it leads.
        if port.is_unknown_to_leader.get() {
            port.advance(sequence + 1);
        }
    }

    /// Handles a slot without a call. If the slot is a snapshot, this adds the effect's part to it.
    #[inline(never)]
    fn handle_other(&mut self, header: &Header) -> HandlerResult {
        // `is_live` means that this replica leads, and has finished its replay. A *side run* is kept only to
        // run the effects, while a second run answers the calls.
        let is_live_or_side_run = || self.ports.is_live.get() || self.ports.side_run.is_aside();
        if !self.has_handled(header.sequence) && is_live_or_side_run() {
            // Move the position past the slot, so that an idle effect doesn't look stuck.
            let stores_position = false;
            self.advance(header.sequence + 1, stores_position)?;
        }
        if header.has(Header::SNAPSHOT) {
            // The part says that the effect has seen every call before the snapshot. With `is_in_batch`, the
            // snapshot isn't saved, because a recovery from it wouldn't repeat the calls of the unfinished
            // batch.
            self.ports.contribute(Part::Effect { effect: self.port, is_in_batch: self.is_in_batch });
        }
        Ok(())
    }

    /// Advances the position, unless the handler is in the middle of a batch. With `stores_position`, the
    /// new position survives a crash of this process.
    #[inline]
    fn advance(&mut self, next: Sequence, stores_position: bool) -> HandlerResult {
        if self.is_in_batch {
            return Ok(());
        }
        self.next = next;
        let port = &self.ports.effects[self.port];
        if self.has_followed_up {
            // The position must not pass a call whose follow-ups aren't committed, or a crash could lose
            // them. `update_outbox` moves the position only as far as that rule allows.
            port.update_outbox(next, |_| ());
        } else {
            port.advance(next);
        }
        if stores_position && let Some(position) = &port.position {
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
