//! Runs one batch of a supervisor: passes events to the task, and counts their outcomes.
//!
//! The supervisor *offers* each event to the task. The task may *pass* it on to downstream consumers, filter
//! it out, *reject* it with a reason that is stored, *skip* it as not meant for this task, or *defer* it to
//! the next batch. An event counts as *taken* unless it is skipped or deferred.
//!
//! `consumer.next` is the next event to read, and `handled.position` is the first event that isn't handled
//! yet. Events below the position are read again only in a *replay*, which rebuilds the task's state.

use std::time::Instant;

use disruptor_runtime::Sequence;

use super::retry::wait;
use super::state::{Mark, Suspect};
use super::{Failure, Supervisor, Taken, Task};
use crate::consumer::Found;
use crate::error::ConsumeError;
use crate::registry::{Counts, Outcome};

/// The maximum number of events that a batch reads, including skipped events. It is limited because
/// downstream consumers wait for the end of the batch.
pub(super) const MAX_READ_EVENTS: Sequence = 4_096;

/// The outcomes of a batch so far. They count only once the whole batch has succeeded.
struct Tally {
    /// The counts up to the last event that was read.
    counts: Counts,
    /// The number of the batch's events that the task itself has filtered out or rejected.
    withheld: u64,
    /// The last event that the task has taken.
    last_taken: Sequence,
}

impl Tally {
    #[inline]
    fn count_rejected(&mut self) {
        self.counts.rejected += 1;
        self.withheld += 1;
    }
}

/// Why a batch reads no further event.
enum StopCause {
    /// The batch has reached a limit, or the next event can't be read now.
    End,
    /// The task has deferred the next event.
    Deferred,
    /// Retention has removed the event at which the batch begins. `first` is the oldest that is left.
    Removed { first: Sequence },
}

impl<T: Task> Supervisor<T> {
    /// Offers the task a batch of up to `max_events`, and finishes it. Returns false if there are no events.
    pub(super) fn handle_batch(&mut self, max_events: usize, now: Instant) -> Result<bool, Failure> {
        let begin = self.batch.begin;
        // `isolated` holds the events that are suspected of a failure. Each gets a batch of its own, to find
        // the one that fails.
        let max_events = if self.isolated.contains(&begin) { 1 } else { max_events };
        let mut tally = Tally { counts: self.handled.counts, withheld: 0, last_taken: begin };
        let cause = self.fill_batch(max_events, now, &mut tally)?;
        let is_empty = self.consumer.next == begin;
        match cause {
            StopCause::Removed { first } => self.expire(first)?,
            StopCause::End if is_empty => return Ok(false),
            // The task has deferred the very first event, so there is nothing to finish.
            StopCause::Deferred if is_empty => self.progress.end_batch(),
            StopCause::End | StopCause::Deferred => {
                self.finish_batch(tally)?;
                self.progress.end_batch();
            }
        }
        Ok(true)
    }

    /// Reads events and offers them to the task, until the batch must end. Returns why it has stopped.
    #[inline]
    fn fill_batch(
        &mut self,
        max_events: usize,
        now: Instant,
        tally: &mut Tally,
    ) -> Result<StopCause, Failure> {
        let begin = self.batch.begin;
        let end = self.end_of_batch();
        while self.consumer.next < end {
            let sequence = self.consumer.next;
            let found = match self.consumer.read_next(&self.named) {
                Ok(Some(found)) => found,
                Ok(None) => break,
                // Finish the events that were already read. The next batch starts at this event, and handles
                // the error.
                Err(_) if sequence > begin => break,
                Err(ConsumeError::Gone { first, .. }) => return Ok(StopCause::Removed { first }),
                // `wait` doesn't block. It makes a failure that is retried without limit.
                Err(error) => return Err(wait(error)),
            };
            // The status shows a running batch only once there is an event to handle.
            if sequence == begin {
                self.progress.begin_batch(now);
            }
            let is_deferred = self.offer_or_count(found, sequence, tally)?;
            if is_deferred {
                // The next batch reads this event again.
                self.consumer.next = sequence;
                return Ok(StopCause::Deferred);
            }
            if self.batch_ends_after(found, max_events) {
                break;
            }
        }
        Ok(StopCause::End)
    }

    /// Offers an event to the task, or only counts it if the task must not see it. Returns true if the task
    /// defers the event.
    #[inline]
    fn offer_or_count(
        &mut self,
        found: Found,
        sequence: Sequence,
        tally: &mut Tally,
    ) -> Result<bool, Failure> {
        match found {
            Found::Event => return self.offer(sequence, tally),
            Found::Rejected => return self.offer_rejected(sequence, tally),
            // The event is a timer, or an upstream consumer has withheld it.
            Found::Withheld => tally.counts.filtered += 1,
            // This consumer has made the event a dead letter earlier.
            Found::Dead => tally.counts.dead += 1,
        }
        Ok(false)
    }

    /// Whether the batch must end after the event that was just `found`.
    #[inline]
    fn batch_ends_after(&self, found: Found, max_events: usize) -> bool {
        if found == Found::Dead && self.batch.taken == 0 {
            // The event is a dead letter, and the task has taken nothing yet. End the batch, so that the
            // position moves past the dead letter. Otherwise, when many consecutive events fail, each batch
            // would reread all earlier dead letters.
            return true;
        }
        self.batch.taken >= max_events || self.task.is_full()
    }

    /// Returns the exclusive end of the sequences that the batch may read. A batch never crosses the end of a
    /// replay, or the start of the events that are retried one at a time.
    #[inline]
    fn end_of_batch(&self) -> Sequence {
        let begin = self.batch.begin;
        let mut end = begin + MAX_READ_EVENTS;
        let end_of_replay = self.handled.position;
        let start_of_single_retries = self.isolated.start;
        // A border matters only if it lies ahead. For example, without a replay, the batch begins at the
        // position.
        for border in [end_of_replay, start_of_single_retries] {
            if border > begin {
                end = end.min(border);
            }
        }
        end
    }

    /// Offers an event to the task, and counts the outcome. Returns true if the task defers the event.
    #[inline]
    fn offer(&mut self, sequence: Sequence, tally: &mut Tally) -> Result<bool, Failure> {
        let is_replay = sequence < self.handled.position;
        let taken = self.take(sequence, is_replay)?;
        if !matches!(taken, Taken::Skipped | Taken::Deferred) {
            self.batch.taken += 1;
            tally.last_taken = sequence;
        }
        match taken {
            Taken::Passed => tally.counts.passed += 1,
            // The stored counts include a skipped event among the filtered ones. `withheld`, which the status
            // shows, counts only the events that were meant for this task.
            Taken::Skipped => tally.counts.filtered += 1,
            Taken::Filtered => {
                tally.counts.filtered += 1;
                tally.withheld += 1;
            }
            // Ignore a rejection during a replay. The event passed the first time, so downstream consumers
            // may already have received it.
            Taken::Rejected(_) if is_replay => {}
            Taken::Rejected(reason) => {
                // Store the rejection, so that downstream consumers don't get the event.
                self.consumer.reject(reason).map_err(wait)?;
                tally.count_rejected();
            }
            Taken::Deferred => return Ok(true),
        }
        Ok(false)
    }

    /// Counts an event that the task has rejected earlier, and that is read again in a retry or a replay. The
    /// event stays rejected. A stateful task still gets it as a replayed event, because handling it the first
    /// time may have changed the state. Returns true if the task defers the event.
    #[inline]
    fn offer_rejected(&mut self, sequence: Sequence, tally: &mut Tally) -> Result<bool, Failure> {
        if self.has_state == Some(true) {
            let is_replay = true;
            match self.take(sequence, is_replay)? {
                Taken::Skipped => {}
                Taken::Deferred => return Ok(true),
                _ => self.batch.taken += 1,
            }
        }
        tally.count_rejected();
        Ok(false)
    }

    /// Lets the task complete the batch, and then moves the position past it, unless the batch is a replay.
    #[inline]
    fn finish_batch(&mut self, mut tally: Tally) -> Result<(), Failure> {
        let position = self.handled.position;
        let next = self.consumer.next;
        // The task's `finish` may still reject or dead-letter events that the task has passed in this batch.
        for (sequence, outcome) in self.call_finish(tally.last_taken)? {
            // An event below the position is only replayed, and keeps its first outcome.
            if sequence >= position {
                self.refuse_passed(sequence, outcome, &mut tally)?;
            }
        }
        // The taken events count towards the next snapshot.
        self.snapshots.count(self.batch.taken);
        let is_replay = self.batch.begin < position;
        if is_replay {
            // These events were counted when they were first handled, so the tally is dropped. Only report
            // how many events are left to replay.
            assert!(next <= position, "a batch of a replay has no new events");
            self.progress.set_replaying(position - next);
        } else {
            self.pass_to(Mark { position: next, counts: tally.counts }, tally.withheld);
        }
        Ok(())
    }

    /// Calls the task's `finish`, and returns the events that it rejects or dead-letters only now.
    #[inline]
    fn call_finish(&mut self, last_taken: Sequence) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        // If the task fails now, the events that it has taken are blamed.
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::None,
            1 => Suspect::Event(last_taken),
            _ => Suspect::Among(self.batch.begin..self.consumer.next),
        };
        let refused = self.task.finish()?;
        self.batch.suspect = Suspect::None;
        Ok(refused)
    }

    /// Records and counts that the task has rejected or dead-lettered an event that it had passed at first.
    #[inline]
    fn refuse_passed(
        &mut self,
        sequence: Sequence,
        outcome: Outcome,
        tally: &mut Tally,
    ) -> Result<(), Failure> {
        match &outcome {
            Outcome::Dead(reason) => {
                self.progress.set_error(reason.clone());
                tally.counts.dead += 1;
            }
            Outcome::Rejected(_) => tally.count_rejected(),
            Outcome::Handled | Outcome::Withheld { .. } => return Ok(()),
        }
        // The event was counted as passed when the task took it.
        tally.counts.passed -= 1;
        self.refuse(sequence, outcome)
    }

    /// Moves the position past events that are finished, and resets the backoff, because the task has made
    /// progress. `withheld` is how many of these events the task itself has filtered out or rejected.
    #[inline]
    pub(super) fn pass_to(&mut self, mark: Mark, withheld: u64) {
        // Add the newly passed and withheld events to the status first, so that a thread that sees the new
        // position also sees these counters.
        self.progress.add(mark.counts.passed - self.handled.counts.passed, withheld);
        self.advance(mark);
        self.retry.reset();
    }

    /// Gives the most recently read event to the task, and returns what the task decides about it.
    #[inline]
    pub(super) fn take(&mut self, sequence: Sequence, is_replay: bool) -> Result<Taken, Failure> {
        let event = self.consumer.current().map_err(|error| Failure::Halt(error.to_string()))?;
        self.progress.begin_message(sequence);
        // Record which event to blame, in case the task fails now.
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::Event(sequence),
            // The task has already taken other events in this batch, and one of those might be the cause. So
            // use `Among`, even for this single event. A failure then costs the event no attempt, and the
            // event is retried in a batch of its own.
            _ => Suspect::Among(sequence..sequence + 1),
        };
        let taken = self.task.take(event, is_replay)?;
        self.batch.suspect = Suspect::None;
        Ok(taken)
    }

    /// Stores that an event is rejected or dead-lettered. This doesn't add the event to `handled.counts`,
    /// which happens only when the position moves past the event.
    pub(super) fn refuse(&mut self, sequence: Sequence, outcome: Outcome) -> Result<(), Failure> {
        // The consumer can refuse only its current event, so move it back to that event for a moment.
        let next = self.consumer.next;
        self.consumer.revisit(sequence).map_err(wait)?;
        match outcome {
            Outcome::Dead(reason) => {
                self.consumer.give_up(reason).map_err(wait)?;
                self.progress.count_dead();
            }
            Outcome::Rejected(reason) => self.consumer.reject(reason).map_err(wait)?,
            Outcome::Handled | Outcome::Withheld { .. } => {}
        }
        self.consumer.next = next;
        Ok(())
    }

    /// Skips the events that retention has removed, counts them as expired, and resumes at `first`, the
    /// oldest event that is left. Fails for a stateful task, whose state would lack the removed events.
    pub(super) fn expire(&mut self, first: Sequence) -> Result<(), Failure> {
        let wanted = self.consumer.next;
        if self.has_state == Some(true) {
            return Err(self.gap_error(wanted, first));
        }
        let mut counts = self.handled.counts;
        counts.expired += first.abs_diff(wanted);
        let last = first - 1;
        self.progress
            .set_error(format!("retention removed events {wanted} to {last} before they were handled"));
        self.consumer.next = first;
        self.advance(Mark { position: first, counts });
        Ok(())
    }
}
