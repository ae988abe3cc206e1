//! Runs one batch of a supervisor: passes events to the task, and counts their outcomes.
//!
//! Events below the position are read again only in a replay, which rebuilds the task's state.

use std::time::Instant;

use disruptor_runtime::Sequence;

use super::retry::retried_without_limit;
use super::state::{Mark, Suspect};
use super::{Failure, Supervisor, Taken, Task};
use crate::consumer::Found;
use crate::error::ConsumeError;
use crate::registry::{Counts, Outcome};

/// The maximum number of events that a batch reads, including skipped events. It is limited because
/// downstream consumers wait for the end of the batch.
pub(super) const MAX_READ_EVENTS: Sequence = 4_096;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Pass {
    First,
    Replay,
}

/// The outcomes of a batch so far. They count only once the whole batch has succeeded.
struct Tally {
    /// The counts up to the last event that was read.
    counts: Counts,
    /// The number of the batch's events that the task itself has filtered out or rejected.
    withheld: u64,
    /// The last event that the task has taken, which means neither skipped nor deferred.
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

/// What has become of an event that a batch has read.
#[derive(PartialEq, Eq)]
enum Offer {
    /// The batch can go on to the next event.
    Done,
    /// The task can't take the event yet.
    Deferred,
}

impl<T: Task> Supervisor<T> {
    /// Offers the task a batch of up to `max_events`, and finishes it. Returns false if there are no events.
    pub(super) fn handle_batch(&mut self, max_events: usize, now: Instant) -> Result<bool, Failure> {
        let begin = self.batch.begin;
        let max_events = if self.isolated.contains(&begin) { 1 } else { max_events };
        let mut tally = Tally { counts: self.handled.counts, withheld: 0, last_taken: begin };
        let stop_cause = self.fill_batch(max_events, now, &mut tally)?;
        let is_empty = self.consumer.next == begin;
        match stop_cause {
            StopCause::Removed { first } => self.skip_removed_events(first)?,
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
                // This batch already has events, so ignore the error and finish them. The next batch tries
                // to read this event again.
                Err(_) if sequence > begin => break,
                Err(ConsumeError::Gone { first, .. }) => return Ok(StopCause::Removed { first }),
                Err(error) => return Err(retried_without_limit(error)),
            };
            // The status shows a running batch only once there is an event to handle.
            if sequence == begin {
                self.progress.begin_batch(now);
            }
            if self.offer_or_count(found, sequence, tally)? == Offer::Deferred {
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

    /// Offers an event to the task, or only counts it if the task must not see it.
    #[inline]
    fn offer_or_count(
        &mut self,
        found: Found,
        sequence: Sequence,
        tally: &mut Tally,
    ) -> Result<Offer, Failure> {
        match found {
            Found::Event => return self.offer(sequence, tally),
            Found::AlreadyRejected => return self.offer_already_rejected(sequence, tally),
            Found::NotForConsumer => tally.counts.filtered += 1,
            Found::AlreadyDead => tally.counts.dead += 1,
        }
        Ok(Offer::Done)
    }

    /// Whether the batch must end after the event that was just `found`.
    #[inline]
    fn batch_ends_after(&self, found: Found, max_events: usize) -> bool {
        if found == Found::AlreadyDead && self.batch.taken == 0 {
            // The position moves only when a batch ends, so end this one after the dead letter. Otherwise, if
            // many events in a row fail, each batch would reread all earlier dead letters.
            return true;
        }
        self.batch.taken >= max_events || self.task.is_full()
    }

    #[inline]
    fn end_of_batch(&self) -> Sequence {
        let begin = self.batch.begin;
        let mut end = begin + MAX_READ_EVENTS;
        // A batch never mixes replayed events with new ones.
        if begin < self.handled.position {
            end = end.min(self.handled.position);
        }
        // Stop before the `isolated` events, which are suspected of a failure. `handle_batch` then gives each
        // of them a batch of its own.
        if begin < self.isolated.start {
            end = end.min(self.isolated.start);
        }
        end
    }

    /// Offers an event to the task, and counts the outcome.
    #[inline]
    fn offer(&mut self, sequence: Sequence, tally: &mut Tally) -> Result<Offer, Failure> {
        let pass = if sequence < self.handled.position { Pass::Replay } else { Pass::First };
        let decision = self.give_to_task(sequence, pass)?;
        if !matches!(decision, Taken::Skipped | Taken::Deferred) {
            self.batch.taken += 1;
            tally.last_taken = sequence;
        }
        match decision {
            Taken::Passed => tally.counts.passed += 1,
            // The event wasn't meant for this task. So it doesn't count in `withheld`, which is for the
            // events that the task itself has filtered out or rejected.
            Taken::Skipped => tally.counts.filtered += 1,
            Taken::Filtered => {
                tally.counts.filtered += 1;
                tally.withheld += 1;
            }
            // Ignore a rejection during a replay. The event passed the first time, so downstream consumers
            // may already have received it.
            Taken::Rejected(_) if pass == Pass::Replay => {}
            Taken::Rejected(reason) => {
                // Store the rejection, so that downstream consumers don't get the event.
                self.consumer.reject(reason).map_err(retried_without_limit)?;
                tally.count_rejected();
            }
            Taken::Deferred => return Ok(Offer::Deferred),
        }
        Ok(Offer::Done)
    }

    /// Counts an event that the task has rejected earlier, and that a retry or a replay reads again. The
    /// event stays rejected.
    #[inline]
    fn offer_already_rejected(&mut self, sequence: Sequence, tally: &mut Tally) -> Result<Offer, Failure> {
        if self.is_stateful() {
            // The task may have changed its state before it rejected the event, so replay the event.
            match self.give_to_task(sequence, Pass::Replay)? {
                Taken::Passed | Taken::Filtered | Taken::Rejected(_) => self.batch.taken += 1,
                Taken::Skipped => {}
                Taken::Deferred => return Ok(Offer::Deferred),
            }
        }
        tally.count_rejected();
        Ok(Offer::Done)
    }

    /// Lets the task complete the batch, and then moves the position past the batch. The position stays if
    /// the batch is a replay, which repeats events that were handled before.
    #[inline]
    fn finish_batch(&mut self, mut tally: Tally) -> Result<(), Failure> {
        let position = self.handled.position;
        let next = self.consumer.next;
        // If the task fails now, the events that it has taken are blamed.
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::None,
            1 => Suspect::Event(tally.last_taken),
            _ => Suspect::Among(self.batch.begin..next),
        };
        let refused = self.task.finish()?;
        self.batch.suspect = Suspect::None;
        // The task's `finish` may still reject or dead-letter events that the task has accepted at first.
        for (sequence, outcome) in refused {
            // An event below the position is only replayed, and keeps its first outcome.
            if sequence >= position {
                self.refuse_passed(sequence, outcome, &mut tally)?;
            }
        }
        self.snapshots.taken += self.batch.taken as u64;
        let is_replay = self.batch.begin < position;
        if is_replay {
            // These events were counted when they were first handled, so the tally is dropped. Only report
            // how many events are left to replay.
            assert!(next <= position, "a batch of a replay has no new events");
            self.progress.set_replay_lag(position - next);
        } else {
            self.advance_to(Mark { position: next, counts: tally.counts }, tally.withheld);
        }
        Ok(())
    }

    /// Stores the new `outcome` of an event that the task passed at first, but then rejected or
    /// dead-lettered. Corrects `tally` to match.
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
        tally.counts.passed -= 1;
        self.store_refusal(sequence, outcome)
    }

    /// Moves the position forward to `mark`, and resets the backoff, because the task has made progress.
    /// `withheld` is how many of the newly finished events the task itself has filtered out or rejected.
    #[inline]
    pub(super) fn advance_to(&mut self, mark: Mark, withheld: u64) {
        let newly_passed = mark.counts.passed - self.handled.counts.passed;
        // Update the status counters first, so that a thread that sees the new position sees them too.
        self.progress.count_events(newly_passed, withheld);
        self.set_position(mark);
        self.retry.reset();
    }

    /// Gives the most recently read event to the task, and returns what the task decides about it.
    #[inline]
    pub(super) fn give_to_task(&mut self, sequence: Sequence, pass: Pass) -> Result<Taken, Failure> {
        let event = self.consumer.current().map_err(|error| Failure::Halt(error.to_string()))?;
        self.progress.begin_message(sequence);
        // Record which event to blame, in case the task fails now.
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::Event(sequence),
            // An earlier event of this batch might be the real cause. With `Among`, this event is only
            // retried in a batch of its own. `Event` would use up one of its attempts.
            _ => Suspect::Among(sequence..sequence + 1),
        };
        let decision = self.task.take(event, pass == Pass::Replay)?;
        self.batch.suspect = Suspect::None;
        Ok(decision)
    }

    /// Stores that an event is rejected or dead-lettered. This leaves `handled.counts` alone: an event is
    /// counted there only when the position moves past it.
    pub(super) fn store_refusal(&mut self, sequence: Sequence, outcome: Outcome) -> Result<(), Failure> {
        // The consumer can refuse only its current event, so move it back to that event for a moment.
        let next = self.consumer.next;
        self.consumer.revisit(sequence).map_err(retried_without_limit)?;
        match outcome {
            Outcome::Dead(reason) => {
                self.consumer.give_up(reason).map_err(retried_without_limit)?;
                self.progress.count_dead();
            }
            Outcome::Rejected(reason) => self.consumer.reject(reason).map_err(retried_without_limit)?,
            Outcome::Handled | Outcome::Withheld { .. } => {}
        }
        self.consumer.next = next;
        Ok(())
    }

    /// Skips the events that retention has removed, counts them as expired, and resumes at `first`, the
    /// oldest event that is left. Fails for a stateful task, whose state would lack the removed events.
    pub(super) fn skip_removed_events(&mut self, first: Sequence) -> Result<(), Failure> {
        let wanted = self.consumer.next;
        if self.is_stateful() {
            return Err(self.gap_error(wanted, first));
        }
        let mut counts = self.handled.counts;
        counts.expired += first.abs_diff(wanted);
        let last = first - 1;
        self.progress
            .set_error(format!("retention removed events {wanted} to {last} before they were handled"));
        self.consumer.next = first;
        self.set_position(Mark { position: first, counts });
        Ok(())
    }
}
