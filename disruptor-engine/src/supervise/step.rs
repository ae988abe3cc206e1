//! The loop of a supervisor, one step at a time, and its recovery from failures.

use std::time::Instant;

use disruptor_runtime::Sequence;

use super::state::{Batch, Suspect};
use super::{AgentState, Failure, Plan, Supervisor, Task, catch_panic};
use crate::registry::Outcome;

/// A sequence that every position is past.
const BEFORE_ALL_EVENTS: Sequence = -1;

/// When the supervisor's next step should run. A [stop](crate::Stopper::stop) interrupts any of these
/// waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step {
    /// At once.
    Busy,
    /// When another event arrives, or at this time.
    Idle(Option<Instant>),
    /// At this time, when the backoff after a failure ends.
    Backoff(Instant),
    /// Never, because the supervisor has stopped or its stream has ended.
    Done,
}

/// What the supervisor reports and does after a failure.
struct Reaction {
    reason: String,
    halts: bool,
    /// Whether the next step waits for the retry policy's delay, rather than only the failure's minimum.
    backs_off: bool,
}

impl<T: Task> Supervisor<T> {
    /// Runs steps on this thread until the supervisor is [done](Step::Done). After
    /// [`Stopper::resume`](crate::Stopper::resume), it can run again.
    pub fn run(&mut self) {
        loop {
            match self.step() {
                Step::Busy => {}
                Step::Idle(deadline) => {
                    self.go_live_if_taking_events();
                    self.consumer.core.signal.wait_until(deadline, || self.has_work());
                }
                Step::Backoff(until) => {
                    _ = self.stopper.sleep(until.saturating_duration_since(Instant::now()))
                }
                Step::Done => return,
            }
        }
    }

    /// Asks the stream to keep new batches in memory for this consumer, which is about to wait for them. Does
    /// nothing if the task can't take events now, because it is paused or its window is full.
    pub(super) fn go_live_if_taking_events(&mut self) {
        if self.awaited.is_none() && !self.window.is_full {
            self.consumer.go_live();
        }
    }

    /// Whether the wait after a [`Step::Idle`] is over.
    pub(super) fn has_work(&self) -> bool {
        if !self.window.is_empty() && self.task.has_reports() {
            return true;
        }
        if self.window.is_full {
            // New events must wait until a report makes room.
            return self.is_ended_or_stopped();
        }
        if let Some(awaited) = self.awaited {
            // The task is paused until this event is committed.
            return self.consumer.core.signal.committed() > awaited || self.is_ended_or_stopped();
        }
        // This is `Some` for a new event, and also for a stop or the end of the stream.
        self.consumer.wait_result(self.consumer.next).is_some()
    }

    fn is_ended_or_stopped(&self) -> bool {
        self.has_ended() || self.stopper.is_stopped()
    }

    /// Whether the stream has ended, so that there is no point in running the supervisor again.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.consumer.core.signal.has_ended()
    }

    /// Handles at most one batch. This blocks while the task runs and during disk I/O, but never waits for an
    /// event or a retry.
    pub fn step(&mut self) -> Step {
        let is_stopped = self.stopper.is_stopped();
        self.batch = Batch::at(self.consumer.next);
        let failure = match self.try_step(is_stopped) {
            Ok(step) => return step,
            Err(failure) => failure,
        };
        // Recover even if no retry will follow, because `recover` also reports the failure.
        let retry_step = self.recover(&failure);
        if is_stopped || self.has_ended() { Step::Done } else { retry_step }
    }

    /// Does a step's work, or ends the task if the supervisor `is_stopped`. A panic counts as a failed
    /// attempt, after which the task restarts.
    #[inline]
    fn try_step(&mut self, is_stopped: bool) -> Result<Step, Failure> {
        catch_panic(|| if is_stopped { self.end() } else { self.work() }).unwrap_or_else(|panic_text| {
            self.schedule_restart();
            Err(Failure::Attempt(panic_text))
        })
    }

    /// Starts the task if necessary, and stores its position and snapshot if they are due. Then asks the task
    /// what it wants to do next, and carries out that `Plan`.
    fn work(&mut self) -> Result<Step, Failure> {
        self.start_or_resume()?;
        let now = Instant::now();
        self.checkpoint_if_due(now)?;
        match self.task.begin()? {
            // If the stream has ended, end the task at once. `Plan::Batch` is the exception: the task first
            // reads the remaining events.
            Plan::Window(_) | Plan::Pause(_) if self.has_ended() => self.end(),
            Plan::Batch(max_events) => self.step_in_batch(max_events, now),
            Plan::Window(max_events) => {
                let has_more_work = self.slide_window(max_events, now)?;
                Ok(if has_more_work { Step::Busy } else { self.idle_step(now) })
            }
            Plan::Pause(awaited) => {
                self.store_position()?;
                self.awaited = Some(awaited);
                self.progress.set_state(AgentState::Paused);
                Ok(self.idle_step(now))
            }
            Plan::Restart => {
                self.checkpoint()?;
                self.schedule_restart();
                Ok(Step::Busy)
            }
            Plan::End => self.end(),
        }
    }

    /// Handles a batch of up to `max_events`. Ends the task once it has read all of a stream that has ended.
    #[inline]
    fn step_in_batch(&mut self, max_events: usize, now: Instant) -> Result<Step, Failure> {
        if self.awaited.take().is_some() {
            self.progress.set_state(AgentState::Running);
        }
        if self.handle_batch(max_events, now)? {
            return Ok(Step::Busy);
        }
        if self.consumer.has_ended() {
            return self.end();
        }
        Ok(self.idle_step(now))
    }

    /// Returns a `Step::Idle` whose deadline is the earlier of two times: when the task wants to run again,
    /// and when the position must be stored.
    #[inline]
    fn idle_step(&self, now: Instant) -> Step {
        let task_deadline = self.task.wake_within().and_then(|time| now.checked_add(time));
        Step::Idle([task_deadline, self.store_deadline()].into_iter().flatten().min())
    }

    /// Starts the task if it isn't started, and reports it as running again once it has overcome a failure.
    #[inline]
    fn start_or_resume(&mut self) -> Result<(), Failure> {
        // On the first step after a failure, report the task as running again. A halted task is the
        // exception: it is reported as halted until it gets past the event at which it has failed.
        if std::mem::take(&mut self.is_retrying) && self.halted_at.is_none() {
            self.progress.record_restart();
        }
        if !self.is_started() {
            self.start()?;
            // `start` may have moved the consumer back, to replay events. Move the beginning of the batch
            // too, because a retry begins there.
            self.batch = Batch::at(self.consumer.next);
        }
        if self.halted_at.take_if(|sequence| self.consumer.next > *sequence).is_some() {
            self.progress.record_restart();
        }
        Ok(())
    }

    #[inline]
    pub(super) fn is_started(&self) -> bool {
        self.has_state.is_some()
    }

    #[inline]
    pub(super) fn is_stateful(&self) -> bool {
        self.has_state == Some(true)
    }

    fn schedule_restart(&mut self) {
        self.has_state = None;
    }

    /// Ends the task: applies its last reports, empties its window, and saves its position and state.
    fn end(&mut self) -> Result<Step, Failure> {
        self.drain_window()?;
        self.checkpoint()?;
        Ok(Step::Done)
    }

    /// Reports a failure of the current batch, and prepares the retry. Returns when to retry.
    fn recover(&mut self, failure: &Failure) -> Step {
        let batch = std::mem::take(&mut self.batch);
        let failed_at = self.failed_event(&batch);
        if self.must_restart_after(&batch, failure) {
            self.schedule_restart();
        }
        let Reaction { reason, halts, backs_off } = self.deal_with_suspect(batch.suspect, failure);
        self.halted_at = halts.then_some(failed_at);
        self.progress.fail(reason, halts);

        self.is_retrying = true;
        self.consumer.next = batch.begin;
        if matches!(failure.cause(), Failure::Rewind(_)) {
            // The work since `self.stored` may be lost, so repeat it. The restart moves `consumer.next` back
            // to that position too.
            self.set_position(self.stored);
            self.schedule_restart();
        }
        let delay = if backs_off { self.retry.delay(failure) } else { failure.min_delay() };
        if delay.is_zero() { Step::Busy } else { Step::Backoff(Instant::now() + delay) }
    }

    /// Returns the event at which the batch has failed. If the failure halts the task, the halt lasts until
    /// the consumer is past this event.
    fn failed_event(&self, batch: &Batch) -> Sequence {
        if self.consumer.next > batch.begin {
            // The batch has failed at the last event that was read.
            return self.consumer.next - 1;
        }
        if !self.is_started() {
            // The task has failed to start, so no event is at fault. The consumer is always past
            // `BEFORE_ALL_EVENTS`, so a successful start is enough to end the halt.
            return BEFORE_ALL_EVENTS;
        }
        // The batch has failed before it has read its first event.
        self.consumer.next
    }

    /// Whether the task must restart before the failed batch is retried.
    fn must_restart_after(&self, batch: &Batch, failure: &Failure) -> bool {
        if self.task.needs_restart() {
            return true;
        }
        let has_applied_events = batch.taken > 0;
        // After `Failure::Attempt`, the task may have applied part of an event that isn't in `batch.taken`.
        let may_have_applied_part = matches!(failure.cause(), Failure::Attempt(_));
        // If the failed batch has changed the task's state, the retry would apply the same events twice. A
        // restart prevents that, because it rebuilds the state.
        self.is_stateful() && (has_applied_events || may_have_applied_part)
    }

    /// Decides how the supervisor reacts to a failure. `suspect` says which events may have caused it. A
    /// single suspect event becomes a dead letter once it has used up its attempts.
    fn deal_with_suspect(&mut self, suspect: Suspect, failure: &Failure) -> Reaction {
        let halts = matches!(failure.cause(), Failure::Halt(_));
        let plain_retry = Reaction { reason: failure.reason().to_owned(), halts, backs_off: true };
        if !failure.blames_event() {
            return plain_retry;
        }
        match suspect {
            Suspect::Among(events) => {
                // Retry these events one at a time, to find the one that fails.
                self.isolated = events;
                // Waiting can't cure a permanent failure, so such a failure needs no backoff.
                Reaction { backs_off: !failure.is_permanent(), ..plain_retry }
            }
            // `gives_up` also counts this failed attempt.
            Suspect::Event(sequence) if self.retry.gives_up(failure, sequence) => {
                self.try_dead_letter(sequence, plain_retry)
            }
            Suspect::Event(_) | Suspect::None => plain_retry,
        }
    }

    /// Makes an event a dead letter after its last attempt, so that the task can go on without a backoff. If
    /// that isn't possible, returns `retry` with a `reason` that says why.
    fn try_dead_letter(&mut self, sequence: Sequence, retry: Reaction) -> Reaction {
        let is_replay = sequence < self.handled.position;
        if is_replay {
            // The task handled this event successfully the first time, and downstream consumers have received
            // it. So it can't become a dead letter, and the task must halt.
            return Reaction { reason: self.replay_error(sequence, &retry.reason), halts: true, ..retry };
        }
        if let Err(error) = self.store_refusal(sequence, Outcome::Dead(retry.reason.clone())) {
            let reason = format!("{}; it can't become a dead letter: {}", retry.reason, error.reason());
            return Reaction { reason, ..retry };
        }
        self.retry.reset();
        // A panic in the hook must not block the next events.
        let _ = catch_panic(|| self.task.gave_up(&retry.reason));
        Reaction { backs_off: false, ..retry }
    }
}
