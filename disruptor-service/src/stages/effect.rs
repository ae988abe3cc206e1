//! Runs a stage with an effect.
//!
//! There are two kinds of batch. The ring's batch decides when slots are released, and only `Effect::handle`
//! deals with it. Elsewhere, "batch" means the handler's batch: calls that were read from the log together.
//! `Header::ends_batch` marks its last call, and is what the handler gets as `end_of_batch`.

use std::cell::Cell;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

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
use crate::ring::lease::Lease;
use crate::ring::parts::Part;
use crate::ring::ports::Ports;
use crate::ring::signals::Signals;
use crate::stored::cause::Cause;

/// How often an effect on a standby checks the leader's position.
const STANDBY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long an effect waits after its lease was refused, before it asks again.
const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    static ACTING: Cell<Acting> = const { Cell::new(Acting { service: 0, first_unreleased: 0 }) };
}

/// The effect whose handler is running on this thread.
#[derive(Clone, Copy)]
struct Acting {
    /// Identifies the effect's service, by the address of its `Signals`. It is 0 if no effect's handler is
    /// running.
    service: usize,
    /// See [`Effect::first_unreleased`].
    first_unreleased: Sequence,
}

/// Returns the first ring slot that the effect on this thread hasn't released. Returns `None` unless this
/// thread is inside the handler of an effect of the service that owns `signals`.
///
/// The ring can't reuse that slot until the handler returns. So a blocking call from the handler to its own
/// service could wait forever.
pub(crate) fn first_slot_held_by_own_effect(signals: &Arc<Signals>) -> Option<Sequence> {
    let acting = ACTING.get();
    (acting.service == Arc::as_ptr(signals).addr()).then_some(acting.first_unreleased)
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
    pub(crate) handled_below: Sequence,
    /// The effect has released the slots of the entries below this sequence.
    pub(crate) first_unreleased: Sequence,
    /// True if the handler takes `end_of_batch`. In that case, its work counts as complete only at the end of
    /// a batch.
    pub(crate) works_in_batches: bool,
    /// True while the handler has seen calls of a batch, but not the batch's last call.
    pub(crate) has_unfinished_batch: bool,
    /// True once this stage has seen that its replica leads.
    pub(crate) leads: bool,
    /// Set in a cluster, where a replica may be replaced without noticing.
    pub(crate) lease: Option<Arc<Lease>>,
    /// Until this time, the effect handles calls without renewing its lease.
    pub(crate) lease_end: Option<Instant>,
    /// The operator's decisions to skip a failure in this stage.
    pub(crate) skipped_failures: Vec<(Sequence, FailureKind)>,
    pub(crate) follow_up: FollowUp<D::Input>,
    /// True once the handler has made a follow-up call. From then on, the port's queue moves the position.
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
        // The ring gets this stage's slots back for reuse only at the end of a batch.
        if end_of_batch && handled.is_ok() {
            self.first_unreleased = header.sequence + 1;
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
        // Another replica may lead by now. Without a cluster, this reads no clock.
        if self.lease.is_some() && self.lease_end.is_none_or(|end| Instant::now() >= end) {
            self.wait_for_lease()?;
        }
        // While this stage is stuck in its handler, the service can end this run of its stages and start
        // another. The new run then handles the remaining calls, so this stage must not.
        if self.ports.has_ended.get() {
            return Err(Fatal::new("the run has ended while the effect was stuck").into());
        }
        if self.skipped_failures.contains(&(header.sequence, FailureKind::Effect)) {
            // An operator has chosen to skip this call. The handler never sees it, so `has_unfinished_batch`
            // stays as it is.
            return self.advance_and_store(header.sequence + 1);
        }
        self.run_and_advance(header, handler)
    }

    /// Whether the effect has handled the entry at this sequence, here or on a leader.
    #[inline(always)]
    fn has_handled(&self, sequence: Sequence) -> bool {
        sequence < self.handled_below
    }

    /// Blocks until the cluster confirms that this replica leads. Fails if the run stops first, which leaves
    /// the remaining calls to the next leader.
    ///
    /// A slow confirmation may have expired by the time it arrives. It still allows one call, so that the
    /// effect makes progress.
    #[cold]
    fn wait_for_lease(&mut self) -> HandlerResult {
        let lease = self.lease.as_ref().expect("only a lease can expire");
        loop {
            self.lease_end = lease.renew();
            if self.lease_end.is_some() {
                return Ok(());
            }
            if self.ports.is_stopping.get() {
                return Err(Fatal::new("the replica is stopping, and may no longer lead").into());
            }
            thread::sleep(LEASE_RETRY_INTERVAL);
        }
    }

    /// Runs the handler for a call, sends its follow-up calls, and advances the position. The position is
    /// stored at the end of a batch.
    #[inline(always)]
    fn run_and_advance<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        // A handler that works in batches may buffer its work until the batch's last call.
        self.has_unfinished_batch = self.works_in_batches && !header.ends_batch();
        self.run_handler(header, handler)?;
        if !self.follow_up.inputs.is_empty() {
            self.send_follow_ups(header.sequence);
        }
        if header.ends_batch() {
            return self.advance_and_store(header.sequence + 1);
        }
        self.advance(header.sequence + 1);
        Ok(())
    }

    #[inline(always)]
    fn run_handler<R: Returns>(
        &mut self,
        header: &Header,
        handler: impl FnOnce(&mut FollowUp<D::Input>) -> R,
    ) -> HandlerResult {
        let service = Arc::as_ptr(&self.ports.signals).addr();
        // A blocking call from the handler to its own service could wait forever. Mark this thread in
        // `ACTING`, so that the service can detect such a call.
        let outer = ACTING.replace(Acting { service, first_unreleased: self.first_unreleased });
        let timed_handler = || self.stopwatch.time(header, || handler(&mut self.follow_up)).into_result();
        let outcome = self.guard.run(header.sequence, FailureKind::Effect, timed_handler);
        ACTING.set(outer);
        // This is set if the handler has made a follow-up call that can't be stored. Take it before any
        // return, so that it can't be blamed on a later call.
        let follow_up_error = self.follow_up.error.take();
        // If the handler has panicked, or wasn't allowed to run, `stop` stops the service, whatever the
        // stage's `on_error` policy is.
        let returned = outcome.map_err(|reason| stop(&self.ports, self.failure(header, &reason)))?;
        if let Err(error) = returned {
            self.record_error(header, &error);
            return Err(error);
        }
        match follow_up_error {
            // A follow-up call that can't be stored also stops the service under any policy.
            Some(reason) => Err(stop(&self.ports, self.failure(header, &reason))),
            None => Ok(()),
        }
    }

    /// Records an error that the handler has returned, and discards the follow-up calls of that attempt.
    #[cold]
    fn record_error(&mut self, header: &Header, error: &dyn std::fmt::Display) {
        // If the handler works in batches, an error leaves the batch unfinished, even at the batch's last
        // call. The effect's position then stays until the handler completes a batch.
        self.has_unfinished_batch = self.works_in_batches;
        self.follow_up.inputs.clear();
        // This replaces any earlier error. The stage's `on_error` policy decides whether the service stops.
        *lock(&self.ports.effects[self.port].error) = Some(self.failure(header, error));
    }

    /// Queues the follow-up calls that the handler has made for the call at `sequence`. The supervisor writes
    /// them to the log.
    #[inline(never)]
    fn send_follow_ups(&mut self, sequence: Sequence) {
        // A `Cause` identifies each follow-up. If the effect runs again for the same call, the service can
        // thus tell which follow-ups are in the log already.
        let inputs = (0..).zip(self.follow_up.inputs.drain(..));
        let calls = inputs.map(|(index, input)| FollowUpCall { cause: Cause { sequence, index }, input });
        // Advance at most to `sequence`. The caller moves the position past the current call afterwards.
        self.ports.effects[self.port].queue_and_advance(calls, sequence);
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
            // On a standby, `position()` tells how far the leader's effect has got. Replication updates it.
            self.handled_below = self.handled_below.max(self.ports.effects[self.port].position());
            if self.leads || self.has_handled(sequence) {
                return Ok(());
            }
            if self.ports.is_stopping.get() {
                return Err(Fatal::new("the standby is stopping").into());
            }
            thread::sleep(STANDBY_POLL_INTERVAL);
        }
    }

    /// Moves a standby past the call at `sequence` if no leader will run this effect for it. The standby
    /// would otherwise wait forever.
    fn skip_if_no_leader_runs_effect(&mut self, sequence: Sequence) {
        let port = &self.ports.effects[self.port];
        // The replay tool and simulations have no leader, and no `stored_position`. A process that runs only
        // stages lacks a `stored_position` too, but has a leader.
        let has_leader = port.stored_position.is_some() || self.ports.is_stage_process();
        if !has_leader {
            self.handled_below = sequence + 1;
        }
        // If the leader's build lacks this effect, nobody runs the effect until a replica that has it leads.
        // So the standby advances the effect's position itself.
        if port.is_unknown_to_leader.get() {
            port.advance(sequence + 1);
        }
    }

    /// Handles a slot without a call. If the slot is a snapshot, this adds the effect's part to it.
    #[inline(never)]
    fn handle_other(&mut self, header: &Header) -> HandlerResult {
        if !self.has_handled(header.sequence) && (self.ports.is_live.get() || self.ports.is_side_run()) {
            // Count the slot as handled, so that an idle effect doesn't look stuck.
            self.advance(header.sequence + 1);
        }
        if header.has(Header::SNAPSHOT) {
            // A recovery from the snapshot wouldn't repeat the calls of an unfinished batch. So
            // `has_unfinished_batch` keeps the snapshot from being saved.
            let part = Part::Effect { effect: self.port, has_unfinished_batch: self.has_unfinished_batch };
            self.ports.send_snapshot_part(part);
        }
        Ok(())
    }

    /// Moves the effect's position to `next`, in memory only. During an unfinished batch the position stays,
    /// so that a crash repeats the whole batch.
    #[inline]
    fn advance(&mut self, next: Sequence) {
        if self.has_unfinished_batch {
            return;
        }
        self.handled_below = next;
        let port = &self.ports.effects[self.port];
        if self.has_followed_up {
            // The position must not pass a call whose follow-up calls aren't committed, or a crash could lose
            // them. Only `queue_and_advance` respects that, so use it, with nothing to queue.
            port.queue_and_advance([], next);
        } else {
            port.advance(next);
        }
    }

    /// Advances the position to `next`, and stores it, so that it survives a crash of this process. Does
    /// nothing during an unfinished batch.
    #[inline]
    fn advance_and_store(&mut self, next: Sequence) -> HandlerResult {
        if self.has_unfinished_batch {
            return Ok(());
        }
        self.advance(next);
        if let Some(position) = &self.ports.effects[self.port].stored_position {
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
