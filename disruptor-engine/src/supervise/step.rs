//! The loop of a supervisor, one step at a time, and its recovery from failures.
//!
//! A task takes events either in batches or in a *window*. The window holds the events that the task works on
//! at the same time, and the task sends a *report* when it has finished one. To *store* means to write the
//! position to disk. A *checkpoint* stores the position, and saves a snapshot if the task has state. A
//! *halted* task needs an operator, but is still retried. `consumer.next` is the next event to read, and
//! `handled.position` is the first event that isn't handled yet.

use std::time::Instant;

use disruptor_runtime::Sequence;

use super::state::{Batch, Suspect};
use super::{AgentState, Failure, Plan, Supervisor, Task, catch};
use crate::registry::Outcome;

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
                Step::Idle(deadline) => self.wait(deadline),
                Step::Backoff(until) => {
                    _ = self.stopper.sleep(until.saturating_duration_since(Instant::now()))
                }
                Step::Done => return,
            }
        }
    }

    /// Blocks after a `Step::Idle`, until there is work or the deadline has passed.
    fn wait(&mut self, deadline: Option<Instant>) {
        self.go_live();
        self.consumer.core.signal.wait_until(deadline, || self.has_work());
    }

    /// Asks the stream to keep new batches in memory for this consumer, which is about to wait for them. Does
    /// nothing if the task can't take events now, because it is paused or its window is full.
    pub(super) fn go_live(&mut self) {
        if self.awaited.is_none() && !self.window.is_full {
            self.consumer.go_live();
        }
    }

    /// Whether the wait after a [`Step::Idle`] is over.
    pub(super) fn has_work(&self) -> bool {
        let has_reports_to_apply = !self.window.is_empty() && self.task.has_reports();
        if has_reports_to_apply {
            return true;
        }
        if self.window.is_full {
            // New events must wait until a report makes room.
            return self.is_ended_or_stopped();
        }
        if let Some(awaited) = self.awaited {
            // The task is paused until this event is committed.
            let is_committed = self.consumer.core.signal.committed() > awaited;
            return is_committed || self.is_ended_or_stopped();
        }
        // This is `Some` for a new event, and also for a stop or the end of the stream.
        self.consumer.is_available(self.consumer.next).is_some()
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
        let stops = self.stopper.is_stopped();
        self.batch = Batch::at(self.consumer.next);
        let failure = match self.try_step(stops) {
            Ok(step) => return step,
            Err(failure) => failure,
        };
        // Recover even if no retry will follow, because `recover` also reports the failure.
        let retry = self.recover(&failure);
        if stops || self.has_ended() { Step::Done } else { retry }
    }

    /// Does a step's work, or ends the task if the supervisor `stops`. A panic counts as a failed attempt,
    /// after which the task restarts.
    #[inline]
    fn try_step(&mut self, stops: bool) -> Result<Step, Failure> {
        // `catch` returns `Err` only for a panic. An ordinary failure is inside its `Ok`.
        match catch(|| Ok(if stops { self.end() } else { self.work() })) {
            Ok(result) => result,
            Err(panic) => {
                self.schedule_restart();
                Err(Failure::Attempt(panic))
            }
        }
    }

    /// Starts the task if necessary, stores what is due, and carries out the task's next plan.
    fn work(&mut self) -> Result<Step, Failure> {
        self.start_or_resume()?;
        let now = Instant::now();
        self.checkpoint_if_due(now)?;
        match self.task.begin()? {
            // Once the stream has ended, these two plans end the task at once. With `Plan::Batch`, the task
            // first reads the remaining events.
            Plan::Window(_) | Plan::Pause(_) if self.has_ended() => self.end(),
            Plan::Batch(max_events) => self.step_in_batch(max_events, now),
            Plan::Window(max_events) => {
                let has_more_work = self.slide_window(max_events, now)?;
                Ok(if has_more_work { Step::Busy } else { self.idle_step(now) })
            }
            Plan::Pause(awaited) => {
                self.pause_until_committed(awaited)?;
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
        let was_paused = self.awaited.take().is_some();
        if was_paused {
            self.progress.set_state(AgentState::Running);
        }
        let had_events = self.handle_batch(max_events, now)?;
        if had_events {
            return Ok(Step::Busy);
        }
        if self.consumer.has_ended() {
            return self.end();
        }
        Ok(self.idle_step(now))
    }

    /// Stores the position, and pauses the task until the event `awaited` is committed.
    fn pause_until_committed(&mut self, awaited: Sequence) -> Result<(), Failure> {
        self.store()?;
        self.awaited = Some(awaited);
        self.progress.set_state(AgentState::Paused);
        Ok(())
    }

    /// Returns a `Step::Idle` whose deadline is the earlier of two times: when the task wants to run again,
    /// and when the position must be stored.
    #[inline]
    fn idle_step(&self, now: Instant) -> Step {
        let task_deadline = self.task.wake_within().and_then(|time| now.checked_add(time));
        let earliest_deadline = task_deadline.into_iter().chain(self.store_deadline()).min();
        Step::Idle(earliest_deadline)
    }

    /// Starts the task if it isn't started, and reports it as running again once it has overcome a failure.
    #[inline]
    fn start_or_resume(&mut self) -> Result<(), Failure> {
        self.report_retry_as_running();
        if !self.is_started() {
            self.start()?;
            // The start may have moved the consumer back, to replay events. If this step fails, the retry
            // must begin there.
            self.batch = Batch::at(self.consumer.next);
        }
        self.end_halt_if_overcome();
        Ok(())
    }

    /// On the first step after a failure, reports the task as running again. This changes only the status. A
    /// halted task keeps its status until it is past the event at which it has failed.
    #[inline]
    fn report_retry_as_running(&mut self) {
        let follows_failure = std::mem::take(&mut self.is_retrying);
        if follows_failure && self.halted_at.is_none() {
            self.progress.restart();
        }
    }

    /// Reports a halted task as running again once it is past the event at which it has failed.
    #[inline]
    fn end_halt_if_overcome(&mut self) {
        if self.halted_at.is_some_and(|sequence| self.consumer.next > sequence) {
            self.halted_at = None;
            self.progress.restart();
        }
    }

    #[inline]
    fn is_started(&self) -> bool {
        self.has_state.is_some()
    }

    /// Marks the task as not started, so that the next step starts it again.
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
        // `blame` also counts the attempt, and may make the event a dead letter.
        let Reaction { reason, halts, backs_off } = self.blame(batch.suspect, failure);
        self.halted_at = if halts { Some(failed_at) } else { None };
        self.progress.fail(reason, halts);
        self.rewind_for_retry(batch.begin, failure);
        let delay = if backs_off { self.retry.delay(failure) } else { failure.min_delay() };
        if delay.is_zero() { Step::Busy } else { Step::Backoff(Instant::now() + delay) }
    }

    /// Returns the event at which the batch has failed. A task that halts must get past that event.
    fn failed_event(&self, batch: &Batch) -> Sequence {
        let has_read_events = self.consumer.next > batch.begin;
        if has_read_events {
            // It has failed at the last event that it has read.
            return self.consumer.next - 1;
        }
        if !self.is_started() {
            // The task has failed to start, so no event is at fault. Every position is past -1, so a
            // successful start is enough to end the halt.
            return -1;
        }
        // The batch has failed before it has read its first event.
        self.consumer.next
    }

    /// Whether the task must restart before the failed batch is retried.
    fn must_restart_after(&self, batch: &Batch, failure: &Failure) -> bool {
        if self.task.needs_restart() {
            return true;
        }
        // If the failed batch has changed the state, a retry without a restart would apply its events twice.
        let is_stateful = self.has_state == Some(true);
        // An event that has failed with `Attempt` isn't counted in `taken`, but the task may have applied it
        // in part.
        let may_have_changed = batch.taken > 0 || matches!(failure.cause(), Failure::Attempt(_));
        is_stateful && may_have_changed
    }

    /// Makes the next step a retry from `batch_begin`. After a `Failure::Rewind`, the task restarts at the
    /// stored position instead.
    fn rewind_for_retry(&mut self, batch_begin: Sequence, failure: &Failure) {
        self.is_retrying = true;
        self.consumer.next = batch_begin;
        if matches!(failure.cause(), Failure::Rewind(_)) {
            // The work since the last store may be lost, so `advance` moves `handled.position` back here. The
            // restart then sets `consumer.next` again, in `start`.
            self.advance(self.stored);
            self.schedule_restart();
        }
    }

    /// Decides how the supervisor reacts to a failure. If one of several events may be the cause, they are
    /// retried one at a time. If a single event is the suspect, its last failed attempt makes it a dead
    /// letter.
    fn blame(&mut self, suspect: Suspect, failure: &Failure) -> Reaction {
        let halts = matches!(failure.cause(), Failure::Halt(_));
        let usual = Reaction { reason: failure.reason().to_owned(), halts, backs_off: true };
        if !failure.blames_event() {
            return usual;
        }
        match suspect {
            Suspect::None => usual,
            Suspect::Among(events) => {
                // Retry these events one at a time, to find the one that fails. Waiting can't cure a
                // permanent failure, so the search then begins without a backoff.
                self.isolated = events;
                Reaction { backs_off: !failure.is_permanent(), ..usual }
            }
            Suspect::Event(sequence) => {
                // This also counts the attempt.
                let was_last_attempt = self.retry.gives_up(failure, sequence);
                if was_last_attempt { self.give_up(sequence, usual) } else { usual }
            }
        }
    }

    /// Makes the event a dead letter, so that the task goes on without a backoff. There are two exceptions.
    /// In a replay, the task halts instead. If the dead letter can't be written, the `usual` reaction
    /// applies, with that error added to its reason.
    fn give_up(&mut self, sequence: Sequence, usual: Reaction) -> Reaction {
        let is_replay = sequence < self.handled.position;
        if is_replay {
            // The event can't become a dead letter, because it passed the first time and downstream consumers
            // have already received it.
            return Reaction { reason: self.replay_error(sequence, &usual.reason), halts: true, ..usual };
        }
        if let Err(error) = self.refuse(sequence, Outcome::Dead(usual.reason.clone())) {
            let reason = format!("{}; it can't become a dead letter: {}", usual.reason, error.reason());
            return Reaction { reason, ..usual };
        }
        self.note_dead_letter(&usual.reason);
        Reaction { backs_off: false, ..usual }
    }

    /// Resets the backoff for the next event, and calls the task's hook `gave_up`.
    fn note_dead_letter(&mut self, reason: &str) {
        self.retry.reset();
        // A panic in the hook must not block the next events.
        let _ = catch(|| {
            self.task.gave_up(reason);
            Ok(())
        });
    }
}
