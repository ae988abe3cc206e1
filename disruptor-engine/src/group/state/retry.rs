//! Makes a group deliver the event of a dead letter again.
//!
//! Equal dead letters are stored only once. So a retried event is marked with the number of its dead letter,
//! which makes the letter for another failure differ.

use std::hash::BuildHasher;

use super::GroupState;
use super::reading::decode;
use crate::dead::DeadLetter;
use crate::group::GroupError;
use crate::group::dispatcher::State;

/// Retried events may exceed `max_pending` by this many, so that a full group still takes them.
const MAX_RETRIED_EVENTS: usize = 100_000;

fn refuse_retry(letter: &DeadLetter<'_>, reason: &str) -> Result<(), GroupError> {
    Err(GroupError::invalid(format!("dead letter {} {reason}", letter.number)))
}

impl GroupState {
    /// Makes the group deliver the event of a dead letter again. Refuses the letter of another consumer, and
    /// a letter whose event was lost.
    pub(in crate::group) fn retry(&mut self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if letter.consumer != self.name_in_letters {
            let reason = format!("belongs to `{}`, not to `{}`", letter.consumer, self.name_in_letters);
            return refuse_retry(letter, &reason);
        }
        self.refresh()?;
        let sequence = letter.event.sequence;
        if sequence >= self.core.signal.committed()
            || decode(self.events.batch(sequence)?, sequence)? != letter.event
        {
            let reason = "has an event that a truncation or a failover has removed: resend it instead";
            return refuse_retry(letter, reason);
        }
        if self.dispatcher.state(sequence).is_some() {
            // A crash can come between the dead letter and the group's next save, for example. The event is
            // then delivered anyway. Only mark it as a retry, so that another failure gets a new dead letter.
            self.dispatcher.mark_retry(sequence, letter.number as u32);
            self.mark_unsaved();
            Ok(())
        } else if sequence >= self.dispatcher.frontier {
            self.retry_unread(letter)
        } else {
            self.retry_finished(letter)
        }
    }

    /// Answers a request to retry an event that the group has yet to read. The group will deliver that event
    /// anyway, so this changes nothing.
    fn retry_unread(&self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if self.term.is_rerun {
            // The group is reading old events again, as after a rewind. Any event that fails in such a rerun
            // gets a new dead letter, so the coming delivery serves as the retry.
            return Ok(());
        }
        // Refuse, because a second failure could go unrecorded: its dead letter could equal `letter`, and
        // equal letters are stored only once. `mark_retry` prevents that, but can't mark an unread event.
        refuse_retry(letter, "has an event that the group will deliver again anyway: let a worker pull it")
    }

    /// Opens the finished event of a dead letter again, unless too many events are open.
    fn retry_finished(&mut self, letter: &DeadLetter<'_>) -> Result<(), GroupError> {
        if self.dispatcher.open_events() >= self.options.max_pending as usize + MAX_RETRIED_EVENTS {
            let reason = "must wait, because the group has too many retries: let workers finish them";
            return refuse_retry(letter, reason);
        }
        let key = letter.event.key().map(|key| self.hasher.hash_one(key));
        let state = State { retry_of: Some(letter.number as u32), ..State::default() };
        self.dispatcher.add(letter.event.sequence, key, state);
        self.mark_unsaved();
        Ok(())
    }
}
