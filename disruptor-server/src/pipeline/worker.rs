//! Runs a stage as a task of the engine's supervisor. The task applies the upstream filters and maps, and
//! then calls the stage's handler.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use disruptor_engine::memory::{Reservation, Use};
use disruptor_engine::supervise::{Plan, Progress, Report, Supervisor, Task};
use disruptor_engine::{BoxError, Consumer, Event, Outcome, Sequence, Stopper};
use tracing::Span;

use crate::stages::crashes::{Activity, CrashGuard};
use crate::stages::handler::{Failure, Handler, Link, Recipe, Taken};
use crate::stages::lease::Lease;
use crate::stages::recipients::{Lineage, Role};
use crate::stages::view::{Passage, STOP_CHECK_INTERVAL, View};

/// A batch up to this size needs no reservation, so small batches never take the budget's lock.
const UNRESERVED_BATCH_BYTES: usize = 128 << 10;

/// The memory that a batch is assumed to need for each event, besides the event's data.
const EVENT_OVERHEAD_BYTES: usize = 128;

const STARTED: &str = "the supervisor starts a task before it uses it";

pub(super) struct Worker {
    guard: CrashGuard,
    stopper: Stopper,
    has_state: bool,
    lease: Lease,
    stage: Stage,
}

/// Everything that runs inside the crash guard.
struct Stage {
    lineage: Lineage,
    recipe: Recipe,
    handler: Option<Box<dyn Handler>>,
    /// The filters and maps upstream of this stage.
    view: View,
    progress: Arc<Progress>,
    /// `None` until the batch has an event that isn't replayed.
    batch: Option<Batch>,
    /// The size of the handler's copies of the batch's events.
    batch_bytes: usize,
    /// Covers the handler's buffers. A busy stage keeps the buffers from one batch to the next.
    memory: Reservation,
    /// The spans of the batch's events, if tracing is enabled.
    spans: Vec<Span>,
}

/// What the latency of a batch is measured from.
#[derive(Clone, Copy)]
struct Batch {
    /// When the first event was published.
    published: SystemTime,
    events: u64,
}

/// Makes a view charge its memory to a stage's account, and obey the stage's stop requests.
fn attach_to_stage(view: &mut View, memory: &Reservation, stopper: &Stopper) {
    let stopper = stopper.clone();
    view.charge_to(memory.account());
    view.stop_when(Arc::new(move || stopper.is_stopped()));
}

/// Returns how much memory to reserve for the handler's copy of a batch.
#[inline]
fn buffer_bytes(batch_bytes: usize) -> usize {
    // The handler's buffer doubles when it grows.
    batch_bytes.next_power_of_two()
}

impl Worker {
    /// Returns a supervisor that runs this stage on `consumer`. The stage has no handler until the
    /// supervisor calls `Worker::start`.
    pub(super) fn new_supervisor(
        lineage: Lineage,
        recipe: Recipe,
        mut view: View,
        lease: Lease,
        consumer: Consumer,
        guard: CrashGuard,
        progress: &Arc<Progress>,
    ) -> Supervisor<Self> {
        let retry = recipe.retry();
        let memory = consumer.memory().empty(Use::Stages);
        let stopper = consumer.stopper();
        attach_to_stage(&mut view, &memory, &stopper);
        let stage = Stage {
            lineage,
            recipe,
            handler: None,
            view,
            progress: Arc::clone(progress),
            batch: None,
            batch_bytes: 0,
            memory,
            spans: Vec::new(),
        };
        Supervisor::new(
            Self { guard, stopper, has_state: false, lease, stage },
            consumer,
            retry,
            Arc::clone(progress),
        )
    }

    /// Runs `Stage::take` inside the crash guard, and releases the stage's memory after a failure.
    #[inline]
    fn take_guarded(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure> {
        let Self { guard, stopper, stage, .. } = self;
        let taken = guard.handle(event.sequence, stopper, || stage.take(event, is_replay, stopper));
        if taken.is_err() {
            stage.release_memory();
        }
        taken
    }
}

impl Stage {
    /// Applies the upstream filters and maps to an event, and gives the result to the handler. Returns
    /// `Skipped` if an upstream filter drops the event. Returns `Deferred` if the event must be delivered
    /// again, because the stage was told to stop or the batch has no memory for the event.
    #[inline]
    fn take(&mut self, event: Event<'_>, is_replay: bool, stopper: &Stopper) -> Result<Taken, Failure> {
        match self.lineage.role(&event) {
            Role::Recipient => {}
            Role::Bystander => return Ok(Taken::Skipped),
            Role::Refuser => return Ok(Taken::Rejected("it didn't pass before it was resent".to_owned())),
        }
        match self.view.pass(&event) {
            Passage::Passed => {
                let mapped_bytes = self.view.mapped(event).payload().len();
                if !self.make_room(mapped_bytes, stopper) {
                    return Ok(Taken::Deferred);
                }
                self.call_handler(event)
            }
            Passage::Dropped(index) if !is_replay && self.lineage.has_failed_on(&event) => {
                Err(Failure::Event(format!("it was resent, but `{}` drops it", self.view.name(index))))
            }
            Passage::Dropped(_) => Ok(Taken::Skipped),
            Passage::Interrupted => Ok(Taken::Deferred),
            Passage::Failed(index, reason) => Err(self.upstream_failure(&event, index, &reason, is_replay)),
            // A filter or map needs more memory than this server's budget allows. The event might pass on
            // another server, so halt, and don't make it a dead letter.
            Passage::TooLarge(index, reason) => {
                let stage = self.view.name(index);
                let sequence = event.sequence;
                Err(Failure::Halt(format!("`{stage}` can't be applied to event {sequence}: {reason}")))
            }
        }
    }

    /// Gives the handler `event`, as the upstream maps have changed it. The caller must have just called
    /// `self.view.pass`, which computes the mapped payload.
    #[inline]
    fn call_handler(&mut self, event: Event<'_>) -> Result<Taken, Failure> {
        let span = tracing::info_span!(
            "handle",
            stage = self.lineage.name,
            sequence = event.sequence,
            correlation = event.correlation(),
        );
        let handler = self.handler.as_mut().expect(STARTED);
        // The handler's own filters see only the mapped event, but their limits depend on its original size.
        if self.view.has_maps() {
            for filter in handler.own_filters() {
                filter.set_published_bytes(event.payload().len());
            }
        }
        let taken = span.in_scope(|| handler.take(&self.view.mapped(event)));
        self.view.free_large_result();
        if taken.is_err() && handler.has_state() {
            // Discard the handler, because its state may be partially updated. The supervisor then starts a
            // new one, and restores its state.
            self.handler = None;
        } else if !span.is_disabled() {
            // The span lasts until the batch is finished.
            self.spans.push(span);
        }
        taken
    }

    /// Reserves memory for the handler's copy of an event, and counts it in `batch_bytes`.
    ///
    /// Returns false if the memory isn't available at once. The caller must then defer the event to the next
    /// batch.
    #[inline]
    fn make_room(&mut self, event_bytes: usize, stopper: &Stopper) -> bool {
        let needed = self.batch_bytes + event_bytes + EVENT_OVERHEAD_BYTES;
        if self.try_reserve(needed) {
            self.batch_bytes = needed;
            return true;
        }
        // The deferred event will be mapped again, so free its mapped payload.
        self.view.free_large_result();
        if self.batch_bytes == 0 {
            // The event doesn't even fit into an empty batch. Block until its memory is reserved, so that it
            // fits next time, or until the stage is told to stop.
            self.wait_to_reserve(needed, stopper);
        }
        false
    }

    /// Reserves the memory for a batch of this size. Returns false if the budget has no room for it. A small
    /// batch needs no reservation, and neither does a handler that doesn't copy events.
    #[inline]
    fn try_reserve(&mut self, batch_bytes: usize) -> bool {
        let handler = self.handler.as_mut().expect(STARTED);
        let is_small = batch_bytes <= UNRESERVED_BATCH_BYTES;
        let is_already_reserved = batch_bytes <= self.memory.bytes();
        if is_small || is_already_reserved || !handler.copies_events() {
            return true;
        }
        self.memory.try_resize(buffer_bytes(batch_bytes))
    }

    /// Releases the stage's memory, and blocks until it has reserved enough for a batch of this size, or is
    /// told to stop.
    fn wait_to_reserve(&mut self, batch_bytes: usize, stopper: &Stopper) {
        self.release_memory();
        while !self.memory.resize_within(buffer_bytes(batch_bytes), STOP_CHECK_INTERVAL)
            && !stopper.is_stopped()
        {}
    }

    /// Frees the handler's buffers and their memory reservation. Small buffers have no reservation, and are
    /// kept. The batch must have ended.
    fn release_memory(&mut self) {
        if self.memory.bytes() > 0 {
            if let Some(handler) = &mut self.handler {
                handler.release();
            }
            self.memory.resize(0);
        }
    }

    /// Releases the batch's memory after a failure, or if other stages are waiting for memory. Otherwise the
    /// stage keeps it for its next batch.
    fn release_after_batch(&mut self, has_failed: bool) {
        // `make_room` may have reserved the memory for an event that it deferred to the next batch. This
        // batch is then empty, and the memory must stay reserved.
        if self.memory.bytes() == 0 || self.batch_bytes == 0 {
            return;
        }
        if has_failed || self.memory.account().is_contended(Use::Stages) {
            self.release_memory();
        }
    }

    /// Lets the handler complete the batch, and records the batch's latency. Returns the events that the
    /// handler has rejected or dead-lettered while it completed the batch.
    fn finish(&mut self) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        let handler = self.handler.as_mut().expect(STARTED);
        let finished = handler.finish().map(|()| handler.take_refused());
        // A tracing span ends at the time at which it was last exited. Most of the work for an event has
        // happened just now, in `handler.finish`. So enter and exit each span once more, to include that
        // work.
        for span in self.spans.drain(..) {
            span.in_scope(|| ());
        }
        self.release_after_batch(finished.is_err());
        if finished.is_ok()
            && let Some(Batch { published, events }) = self.batch
        {
            // If the clock was set back, record a latency of zero.
            self.progress.measure(published.elapsed().unwrap_or_default(), events);
        }
        finished
    }

    /// Returns the failure to report when the upstream filter or map at `stage_index` fails on an event. In a
    /// replay, the failure halts this stage. Otherwise, the event becomes a dead letter.
    ///
    /// The event passed when the upstream stage itself handled it. So that stage's definition must have
    /// changed since, as the messages suggest.
    fn upstream_failure(
        &self,
        event: &Event<'_>,
        stage_index: usize,
        reason: &str,
        is_replay: bool,
    ) -> Failure {
        let upstream = self.view.name(stage_index);
        if is_replay {
            return Failure::Halt(format!(
                "event {} can't be replayed, because the current definition of `{upstream}` fails on it: \
                 {reason}; change that definition, or rename `{}` to start over with an empty state",
                event.sequence, self.lineage.name
            ));
        }
        Failure::Event(format!(
            "the current definition of the upstream stage `{upstream}` fails on it: {reason}"
        ))
    }
}

impl Task for Worker {
    /// Creates a new handler in place of any old one. Returns whether the new handler has state.
    fn start(&mut self, _: Sequence) -> Result<bool, Failure> {
        self.lease.check_permit()?;
        let Self { guard, stopper, has_state, stage, .. } = self;
        guard.run_or_refuse(Activity::Start, stopper, || {
            // Drop the old handler first, because it may hold resources that the new handler needs.
            stage.handler = None;
            let progress = Arc::clone(&stage.progress);
            let account = stage.memory.account().clone();
            let link = Link { stopper: stopper.clone(), progress, account };
            let handler = stage.handler.insert((stage.recipe.make)(link)?);
            for filter in handler.own_filters() {
                attach_to_stage(filter, &stage.memory, stopper);
            }
            *has_state = handler.has_state();
            Ok(*has_state)
        })
    }

    fn needs_restart(&self) -> bool {
        self.stage.handler.is_none()
    }

    /// Returns a snapshot of the handler's state, if any.
    fn save(&self) -> Option<Vec<u8>> {
        let handler = self.stage.handler.as_ref()?;
        if !self.has_state {
            // The handler started without state. The supervisor then calls `save` for every batch, to see
            // whether the handler has gained state. `run_or_refuse` may write to a file on each call, so use
            // the cheaper `blame_crash_on`.
            return self.guard.blame_crash_on(Activity::Save, || handler.save());
        }
        // If `guard` refuses because of earlier crashes, there is no snapshot.
        self.guard.run_or_refuse(Activity::Save, &self.stopper, || Ok(handler.save())).unwrap_or(None)
    }

    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let handler = self.stage.handler.as_mut().expect(STARTED);
        let loaded = self.guard.run_or_refuse(Activity::Load, &self.stopper, || Ok(handler.load(snapshot)));
        loaded.unwrap_or_else(|refusal| Err(refusal.reason().into()))
    }

    fn begin(&mut self) -> Result<Plan, Failure> {
        let stage = &mut self.stage;
        stage.batch = None;
        stage.batch_bytes = 0;
        stage.spans.clear();
        let handler = stage.handler.as_mut().expect(STARTED);
        handler.begin();
        match handler.window() {
            Some(window) => Ok(Plan::Window(window)),
            None => Ok(Plan::Batch(handler.batch())),
        }
    }

    fn take(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure> {
        if !is_replay && self.stage.batch.is_none() {
            // Only the leader's stages may cause effects, so check that this server still leads.
            self.lease.check()?;
        }
        let taken = self.take_guarded(event, is_replay)?;
        if is_replay || matches!(taken, Taken::Deferred) {
            return Ok(taken);
        }
        let batch = self.stage.batch.get_or_insert_with(|| Batch { published: event.time(), events: 0 });
        batch.events += 1;
        Ok(taken)
    }

    fn is_full(&self) -> bool {
        self.stage.handler.as_ref().is_some_and(|handler| handler.is_full())
    }

    fn finish(&mut self) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        let has_new_events = self.stage.batch.is_some();
        // Only the leader's stages may cause effects. A stage with state has already caused its effects in
        // `take`, but most others cause theirs here. Slow filters may have run since `take` checked that this
        // server leads, so check again.
        if has_new_events && !self.has_state {
            self.lease.check()?;
        }
        self.guard.blame_crash_on(Activity::Finish, || self.stage.finish())
    }

    fn poll(&mut self) -> Vec<Report> {
        self.stage.handler.as_mut().expect(STARTED).poll()
    }

    fn has_reports(&self) -> bool {
        self.stage.handler.as_ref().is_some_and(|handler| handler.has_reports())
    }

    fn wake_within(&self) -> Option<Duration> {
        self.stage.handler.as_ref()?.wake_within()
    }

    fn drain(&mut self) -> Vec<Report> {
        self.stage.handler.as_mut().map_or_else(Vec::new, |handler| handler.drain())
    }

    fn must_store(&self) -> bool {
        self.stage.handler.as_ref().is_some_and(|handler| handler.must_store())
    }

    fn sync(&mut self) -> Result<(), Failure> {
        let Some(handler) = &mut self.stage.handler else { return Ok(()) };
        self.guard.blame_crash_on(Activity::Finish, || handler.sync())
    }

    /// Called once the supervisor has stored the stage's position.
    fn stored(&mut self, _: Sequence) {
        if let Some(handler) = &mut self.stage.handler {
            handler.stored();
        }
        // An idle stage shouldn't keep the handler's large buffers. Free them here, because this method is
        // called soon after the stage's last event.
        self.stage.release_memory();
    }
}
