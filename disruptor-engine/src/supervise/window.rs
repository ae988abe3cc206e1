//! Runs a task that works on several events at a time and finishes them in any order.
//!
//! The window has the events between the position and the consumer's next sequence. The position moves only
//! past the finished events at its front, so it never passes an unfinished event.
//!
//! Events aren't handled in batches here. `self.batch` is still set, because a failure rewinds the consumer
//! to that batch's first event.

use std::ops::Range;
use std::time::Instant;

use disruptor_runtime::Sequence;

use super::batch::{MAX_READ_EVENTS, Pass};
use super::retry::retried_without_limit;
use super::state::{Batch, Mark, Slot, Window};
use super::{Failure, Report, Supervisor, Taken, Task};
use crate::consumer::Found;
use crate::error::ConsumeError;
use crate::registry::Outcome;

impl<T: Task> Supervisor<T> {
    /// Runs one step of a task that works on several events at a time. Those events are its window, which
    /// holds up to `max_events`. Returns true if the next step should follow at once.
    pub(super) fn slide_window(&mut self, max_events: usize, now: Instant) -> Result<bool, Failure> {
        let window_before = self.events_in_window();
        self.progress.begin_batch(now);
        // Let earlier events finish first, because `add_slots_below` may fail to read an event.
        let mut has_reports = self.poll_task()?;
        let window_end = self.handled.position + max_events as Sequence;
        let is_deferred = self.add_slots_below(window_end.min(self.consumer.next + MAX_READ_EVENTS))?;
        // A failure rewinds the consumer to the retry point. Move that point past the window, so that no
        // event enters the window twice.
        self.set_retry_point(self.consumer.next);
        // Poll again, so that the task starts its work on the new events.
        has_reports |= self.poll_task()?;
        self.window.is_full =
            !self.window.is_empty() && (is_deferred || self.window.slots.len() >= max_events);
        self.progress.end_batch();
        if is_deferred && self.window.is_empty() {
            // Normally a deferred event is offered again after the task's next report. With an empty window,
            // no report will come, so offer the event again at once.
            return Ok(true);
        }
        Ok(has_reports || self.events_in_window() != window_before)
    }

    fn events_in_window(&self) -> Range<Sequence> {
        self.handled.position..self.consumer.next
    }

    /// Lets the task start its work on the events in the window, and queues its reports of finished or failed
    /// events. Then applies all queued reports, which may move the position. Returns whether there were any.
    fn poll_task(&mut self) -> Result<bool, Failure> {
        self.window.reports.extend(self.task.poll());
        let has_reports = !self.window.reports.is_empty();
        self.apply_reports()?;
        Ok(has_reports)
    }

    /// Sets the event to which the consumer rewinds if the current step fails.
    #[inline]
    fn set_retry_point(&mut self, sequence: Sequence) {
        self.batch = Batch::at(sequence);
    }

    /// Adds a `Slot` for each available event below `end`. Stops and returns true if the task defers an
    /// event.
    fn add_slots_below(&mut self, end: Sequence) -> Result<bool, Failure> {
        while self.consumer.next < end {
            let sequence = self.consumer.next;
            // After a failure, retry from this event, because the earlier events already have their slots.
            self.set_retry_point(sequence);
            let found = match self.consumer.read_next(&self.named) {
                Ok(Some(found)) => found,
                Ok(None) => break,
                // Retention has removed the events below `first`. Skipping them moves the position, so it is
                // allowed only once the window is empty.
                Err(ConsumeError::Gone { first, .. }) if self.window.is_empty() => {
                    self.skip_removed_events(first)?;
                    break;
                }
                // This includes `Gone` while the window still has events.
                Err(error) => return Err(retried_without_limit(error)),
            };
            let Some(slot) = self.slot_for(sequence, found)? else {
                // The task can't take this event yet, so read it again next time.
                self.consumer.next = sequence;
                return Ok(true);
            };
            self.window.slots.push_back(slot);
        }
        Ok(false)
    }

    /// Gives the event that was just read to the task, unless `found` already decides its outcome. Returns a
    /// `Slot` that says what has happened to the event, or `None` if the task can't take the event yet.
    #[inline]
    fn slot_for(&mut self, sequence: Sequence, found: Found) -> Result<Option<Slot>, Failure> {
        let slot = match found {
            Found::NotForConsumer => Slot::Skipped,
            Found::AlreadyRejected => Slot::Rejected,
            Found::AlreadyDead => Slot::Dead,
            // Only stateless tasks use `Plan::Window`, and a stateless task never replays events.
            Found::Event => match self.give_to_task(sequence, Pass::First)? {
                // The task has only accepted the event. A later report says how it has ended.
                Taken::Passed => Slot::Unfinished,
                Taken::Skipped => Slot::Skipped,
                Taken::Filtered => Slot::Filtered,
                Taken::Rejected(reason) => {
                    // Store the rejection, so that downstream consumers don't get the event.
                    self.consumer.reject(reason).map_err(retried_without_limit)?;
                    Slot::Rejected
                }
                Taken::Deferred => return Ok(None),
            },
        };
        Ok(Some(slot))
    }

    #[inline]
    fn set_slot(&mut self, sequence: Sequence, slot: Slot) {
        self.window.slots[(sequence - self.handled.position) as usize] = slot;
    }

    /// Applies the task's reports, and moves the position past the finished events at the front.
    fn apply_reports(&mut self) -> Result<(), Failure> {
        // A report stays in the queue until it is applied, because writing a dead letter may fail.
        while let Some(report) = self.window.reports.front().cloned() {
            match report {
                Report::Handled(sequence) => self.set_slot(sequence, Slot::Passed),
                Report::Dead(sequence, reason) => {
                    self.store_refusal(sequence, Outcome::Dead(reason.clone()))?;
                    self.progress.count_error(reason);
                    self.set_slot(sequence, Slot::Dead);
                }
                Report::Failed(reason) => {
                    // The task retries the event by itself, so its slot stays unfinished.
                    self.progress.count_error(reason);
                }
            }
            self.window.reports.pop_front();
        }
        self.advance_past_finished();
        Ok(())
    }

    /// Moves the position past the finished events at the front of the window, and counts their outcomes.
    fn advance_past_finished(&mut self) {
        let Mark { mut position, mut counts } = self.handled;
        let mut withheld = 0;
        while let Some(slot) = self.window.slots.front() {
            match slot {
                Slot::Unfinished => break,
                Slot::Passed => counts.passed += 1,
                // The event wasn't meant for the task. It counts as `filtered`, but not as `withheld`.
                Slot::Skipped => counts.filtered += 1,
                Slot::Filtered => {
                    counts.filtered += 1;
                    withheld += 1;
                }
                Slot::Rejected => {
                    counts.rejected += 1;
                    withheld += 1;
                }
                Slot::Dead => counts.dead += 1,
            }
            self.window.slots.pop_front();
            position += 1;
        }
        if position > self.handled.position {
            self.advance_to(Mark { position, counts }, withheld);
        }
    }

    /// Empties the window before the supervisor stops: applies the task's last reports, and rewinds to the
    /// first unfinished event. Does nothing if the task has yet to be started or restarted.
    pub(super) fn drain_window(&mut self) -> Result<(), Failure> {
        if self.window.is_empty() || !self.is_started() {
            return Ok(());
        }
        self.window.reports.extend(self.task.drain());
        // Empty the window even if `apply_reports` fails. The event of an unapplied report is then delivered
        // again.
        let applied = self.apply_reports();
        self.window = Window::default();
        self.consumer.next = self.handled.position;
        self.set_retry_point(self.consumer.next);
        applied
    }
}
