//! Runs one batch of a supervisor: passes events to the task, and counts their outcomes.

use std::time::Instant;

use disruptor_runtime::Sequence;

use super::retry::wait;
use super::state::{Mark, Suspect};
use super::{Failure, Supervisor, Taken, Task};
use crate::consumer::Found;
use crate::error::ConsumeError;
use crate::registry::Outcome;

/// The maximum number of events that a batch reads, including skipped events. It is limited because
/// downstream consumers wait for the end of the batch.
pub(super) const MAX_READ_EVENTS: Sequence = 4_096;

impl<T: Task> Supervisor<T> {
    /// Handles the next events. Returns false if there are none.
    pub(super) fn handle_batch(&mut self, max_events: usize, now: Instant) -> Result<bool, Failure> {
        let Mark { position, mut counts } = self.handled;
        let (begin, has_state) = (self.batch.begin, self.has_state == Some(true));
        let max_events = if self.isolated.contains(&begin) { 1 } else { max_events };
        // End the batch where the replay ends, and where the events begin that are retried one at a time
        // (`isolated`).
        let borders = [position, self.isolated.start].into_iter().filter(|border| *border > begin);
        let end = borders.fold(begin + MAX_READ_EVENTS, Sequence::min);
        let (mut last_taken, mut withheld, mut is_deferred) = (begin, 0, false);
        while self.consumer.next < end {
            let sequence = self.consumer.next;
            let found = match self.consumer.read_next(&self.named) {
                Ok(Some(found)) => found,
                Ok(None) => break,
                // Finish the events that were already read. The next batch starts at this event, and handles
                // the error.
                Err(_) if sequence > begin => break,
                Err(ConsumeError::Gone { first, .. }) => return self.expire(first).map(|()| true),
                Err(error) => return Err(wait(error)),
            };
            if sequence == begin {
                self.progress.begin_batch(now);
            }
            match found {
                Found::Withheld => counts.filtered += 1,
                Found::Dead => counts.dead += 1,
                Found::Rejected => {
                    // The task has already rejected this event, and it stays rejected. A stateful task still
                    // replays it, because handling it may have changed the state.
                    match if has_state { self.take(sequence, true)? } else { Taken::Skipped } {
                        Taken::Skipped => {}
                        Taken::Deferred => {
                            (self.consumer.next, is_deferred) = (sequence, true);
                            break;
                        }
                        _ => self.batch.taken += 1,
                    }
                    (counts.rejected, withheld) = (counts.rejected + 1, withheld + 1);
                }
                Found::Event => {
                    let taken = self.take(sequence, sequence < position)?;
                    if !matches!(taken, Taken::Skipped | Taken::Deferred) {
                        (self.batch.taken, last_taken) = (self.batch.taken + 1, sequence);
                    }
                    match taken {
                        Taken::Passed => counts.passed += 1,
                        Taken::Skipped => counts.filtered += 1,
                        Taken::Filtered => (counts.filtered, withheld) = (counts.filtered + 1, withheld + 1),
                        // Ignore a rejection during a replay. The event passed the first time, so downstream
                        // consumers may already have received it.
                        Taken::Rejected(_) if sequence < position => {}
                        Taken::Rejected(reason) => {
                            self.consumer.reject(reason).map_err(wait)?;
                            (counts.rejected, withheld) = (counts.rejected + 1, withheld + 1);
                        }
                        Taken::Deferred => (self.consumer.next, is_deferred) = (sequence, true),
                    }
                }
            }
            // If the batch has taken nothing yet, end it after a dead letter, so that the position moves past
            // the dead letter. Otherwise, when many consecutive events fail, each batch would reread all
            // earlier dead letters.
            let has_passed_dead_letter = found == Found::Dead && self.batch.taken == 0;
            if is_deferred || has_passed_dead_letter || self.batch.taken >= max_events || self.task.is_full()
            {
                break;
            }
        }
        let next = self.consumer.next;
        if next == begin {
            if is_deferred {
                self.progress.end_batch();
            }
            return Ok(is_deferred);
        }
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::None,
            1 => Suspect::Event(last_taken),
            _ => Suspect::Among(begin..next),
        };
        let refused = self.task.finish()?;
        self.batch.suspect = Suspect::None;
        for (sequence, outcome) in refused.into_iter().filter(|(sequence, _)| *sequence >= position) {
            match &outcome {
                Outcome::Dead(reason) => {
                    self.progress.set_error(reason.clone());
                    counts.dead += 1;
                }
                Outcome::Rejected(_) => (counts.rejected, withheld) = (counts.rejected + 1, withheld + 1),
                Outcome::Handled | Outcome::Withheld { .. } => continue,
            }
            counts.passed -= 1;
            self.refuse(sequence, outcome)?;
        }
        self.snapshots.count(self.batch.taken);
        if begin < position {
            self.progress.set_replaying(position - next);
        } else {
            // Updated before the position, so that a reader that sees the position also sees these counters.
            self.progress.add(counts.passed - self.handled.counts.passed, withheld);
            self.advance(Mark { position: next, counts });
            self.retry.reset();
        }
        self.progress.end_batch();
        Ok(true)
    }

    /// Passes the most recently read event to the task.
    #[inline]
    pub(super) fn take(&mut self, sequence: Sequence, is_replay: bool) -> Result<Taken, Failure> {
        let event = self.consumer.current().map_err(|error| Failure::Halt(error.to_string()))?;
        self.progress.begin_message(sequence);
        self.batch.suspect = match self.batch.taken {
            0 => Suspect::Event(sequence),
            _ => Suspect::Among(sequence..sequence + 1),
        };
        let taken = self.task.take(event, is_replay)?;
        self.batch.suspect = Suspect::None;
        Ok(taken)
    }

    /// Records that an event is rejected or dead-lettered. The event is counted later, when a batch moves
    /// past it.
    pub(super) fn refuse(&mut self, sequence: Sequence, outcome: Outcome) -> Result<(), Failure> {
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

    /// Counts the events that retention has removed, and resumes at `first`. A stateful task can't skip
    /// removed events.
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
