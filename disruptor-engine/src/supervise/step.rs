//! The loop of a supervisor, one step at a time, and its recovery from failures.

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

    fn wait(&mut self, deadline: Option<Instant>) {
        self.go_live();
        self.consumer.core.signal.wait_until(deadline, || self.has_work());
    }

    /// Asks the stream to keep new batches in memory, unless the task can't take events now, because it is
    /// paused or its window is full.
    pub(super) fn go_live(&mut self) {
        if self.awaited.is_none() && !self.window.is_full {
            self.consumer.go_live();
        }
    }

    /// Whether the wait after a [`Step::Idle`] is over. A task with a full window waits for a report, a
    /// paused task for the commit of the `awaited` event, and any other task for its next event or a report.
    /// A stop or the end of the stream ends the wait too.
    pub(super) fn has_work(&self) -> bool {
        if !self.window.is_empty() && self.task.has_reports() {
            return true;
        }
        if self.window.is_full {
            return self.has_ended() || self.stopper.is_stopped();
        }
        if let Some(awaited) = self.awaited {
            let is_committed = self.consumer.core.signal.committed() > awaited;
            return is_committed || self.has_ended() || self.stopper.is_stopped();
        }
        self.consumer.is_available(self.consumer.next).is_some()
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
        let failure = match catch(|| Ok(if stops { self.end() } else { self.work() })) {
            Ok(Ok(step)) => return step,
            Ok(Err(failure)) => failure,
            Err(panic) => {
                self.has_state = None;
                Failure::Attempt(panic)
            }
        };
        let step = self.recover(&failure);
        if stops || self.has_ended() { Step::Done } else { step }
    }

    /// Starts the task if necessary, stores what is due, and carries out the task's next plan.
    fn work(&mut self) -> Result<Step, Failure> {
        self.start_or_resume()?;
        let now = Instant::now();
        self.checkpoint_if_due(now)?;
        match self.task.begin()? {
            Plan::Batch(max_events) => {
                if self.awaited.take().is_some() {
                    self.progress.set_state(AgentState::Running);
                }
                if self.handle_batch(max_events, now)? {
                    return Ok(Step::Busy);
                }
                if self.consumer.has_ended() {
                    return self.end();
                }
            }
            Plan::Window(_) if self.has_ended() => return self.end(),
            Plan::Window(max_events) => {
                if self.slide_window(max_events, now)? {
                    return Ok(Step::Busy);
                }
            }
            Plan::Pause(_) if self.has_ended() => return self.end(),
            Plan::Pause(awaited) => {
                self.store()?;
                self.awaited = Some(awaited);
                self.progress.set_state(AgentState::Paused);
            }
            Plan::Restart => {
                self.checkpoint()?;
                self.has_state = None;
                return Ok(Step::Busy);
            }
            Plan::End => return self.end(),
        }
        let task_deadline = self.task.wake_within().and_then(|time| now.checked_add(time));
        let earliest_deadline = task_deadline.into_iter().chain(self.store_deadline()).min();
        Ok(Step::Idle(earliest_deadline))
    }

    /// Starts the task if it isn't started, and reports it as running again once it has overcome a failure.
    #[inline]
    fn start_or_resume(&mut self) -> Result<(), Failure> {
        // A retry shows as running again at once, but a halted task only once it is past the failed event.
        if std::mem::take(&mut self.is_retrying) && self.halted_at.is_none() {
            self.progress.restart();
        }
        if self.has_state.is_none() {
            self.start()?;
            self.batch = Batch::at(self.consumer.next);
        }
        if self.halted_at.is_some_and(|sequence| self.consumer.next > sequence) {
            self.halted_at = None;
            self.progress.restart();
        }
        Ok(())
    }

    fn end(&mut self) -> Result<Step, Failure> {
        self.drain_window()?;
        self.checkpoint()?;
        Ok(Step::Done)
    }

    /// Handles a failure of the current batch, rewinds to the start of that batch, and returns when to retry.
    ///
    /// Setting `has_state` to `None` makes the next step restart the task.
    fn recover(&mut self, failure: &Failure) -> Step {
        let batch = std::mem::take(&mut self.batch);
        // If the task halts, it counts as halted until it is past the event `failed_at`. That is -1 if the
        // task hasn't started, so that a successful start ends the halt.
        let failed_at = match self.consumer.next {
            next if next > batch.begin => next - 1,
            next if self.has_state.is_some() => next,
            _ => -1,
        };
        // If the failed batch has changed the state, a retry without a restart would apply its events twice.
        let may_have_changed = batch.taken > 0 || matches!(failure.cause(), Failure::Attempt(_));
        if self.task.needs_restart() || (self.has_state == Some(true) && may_have_changed) {
            self.has_state = None;
        }
        let Reaction { reason, halts, backs_off } = self.blame(batch.suspect, failure);
        self.halted_at = if halts { Some(failed_at) } else { None };
        self.progress.fail(reason, halts);
        self.is_retrying = true;
        self.consumer.next = batch.begin;
        if matches!(failure.cause(), Failure::Rewind(_)) {
            self.advance(self.stored);
            self.has_state = None;
        }
        let delay = if backs_off { self.retry.delay(failure) } else { failure.min_delay() };
        if delay.is_zero() { Step::Busy } else { Step::Backoff(Instant::now() + delay) }
    }

    /// If the failure blames one of several events, has them retried one at a time. If it blames a single
    /// event that has no attempts left, gives up on that event.
    fn blame(&mut self, suspect: Suspect, failure: &Failure) -> Reaction {
        let halts = matches!(failure.cause(), Failure::Halt(_));
        let usual = Reaction { reason: failure.reason().to_owned(), halts, backs_off: true };
        match suspect {
            Suspect::Among(events) if failure.blames_event() => {
                self.isolated = events;
                Reaction { backs_off: !failure.is_permanent(), ..usual }
            }
            Suspect::Event(sequence) if self.retry.gives_up(failure, sequence) => {
                self.give_up(sequence, usual)
            }
            _ => usual,
        }
    }

    /// Makes the event a dead letter if possible, and adjusts the `usual` reaction to its failure.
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

    fn note_dead_letter(&mut self, reason: &str) {
        self.retry.reset();
        // A panic in the hook must not block the next events.
        let _ = catch(|| {
            self.task.gave_up(reason);
            Ok(())
        });
    }
}
