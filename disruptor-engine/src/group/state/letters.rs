//! Writes the dead letters of a group's failed events.
//!
//! A *failed* event gets no more attempts, and waits for its dead letter. To *finish* an event is to remove
//! it from the group, whose position can then pass it. A higher `version` marks the group's state as needing
//! a save.

use disruptor_runtime::Sequence;

use super::{GroupState, MAX_ROUND_BYTES};
use crate::Error;
use crate::dead::{DeadLetters, Failed};
use crate::group::GroupError;
use crate::group::stored::Run;

/// A failed event, copied for its dead letter.
struct Letter {
    sequence: Sequence,
    reason: String,
    stored: Vec<u8>,
}

impl Letter {
    fn as_failed(&self) -> Failed<'_> {
        Failed { sequence: self.sequence, reason: &self.reason, stored: &self.stored }
    }
}

impl GroupState {
    /// Writes the dead letters of all failed events, and finishes these events.
    pub(super) fn write_dead_letters(&mut self) -> Result<(), GroupError> {
        // A dead letter needs a copy of its event. So a failed event that retention has removed gets no dead
        // letter, and counts as expired.
        self.skipping_missing(|this| {
            while !this.dispatcher.failed.is_empty() {
                this.write_next_letters()?;
            }
            Ok(())
        })
    }

    /// Writes the dead letters of the first failed events, and then finishes these events. If the disk fails,
    /// all failed events get another attempt later, and the error is returned.
    fn write_next_letters(&mut self) -> Result<(), GroupError> {
        let letters = self.next_letters()?;
        let failed = letters.iter().map(Letter::as_failed);
        if let Err(error) = DeadLetters::of(&self.core).and_then(|it| it.add(&self.stage, failed)) {
            if matches!(error, Error::Io { .. } | Error::Journal(_)) {
                // Turn the failed events into delayed ones, which need no dead letter for now. Otherwise
                // every `refresh` of the group would fail here again. The group must keep working: if the
                // disk is full, retention can free it only after workers have acknowledged events.
                self.dispatcher.postpone_failed(self.now());
                self.version += 1;
            }
            return Err(error.into());
        }
        // Crash tests may kill the process here.
        crate::files::point("group.dead");
        self.dispatcher.finish_failed(letters.len());
        self.version += 1;
        Ok(())
    }

    /// Copies the first failed events, with their reasons, until the copies reach `MAX_ROUND_BYTES`. The
    /// events stay in the list of failed events.
    fn next_letters(&mut self) -> Result<Vec<Letter>, GroupError> {
        let mut letters = Vec::new();
        let mut bytes = 0;
        for (sequence, reason) in &self.dispatcher.failed {
            let batch = self.events.batch(*sequence)?;
            let stored = batch.get(*sequence).expect("the batch has the event").to_vec();
            bytes += stored.len() + reason.len();
            let retry_of = self.dispatcher.state(*sequence).and_then(|state| state.retry_of);
            // Equal dead letters are stored only once. But an event that fails again needs a second one, so a
            // prefix makes its reason differ. That happens when its dead letter is retried, or in a rerun,
            // where the group delivers old events again, as after a rewind.
            let reason = match (retry_of, self.run) {
                (Some(letter), _) => format!("in the retry of dead letter {letter}: {reason}"),
                (None, Run { is_rerun: true, id }) => format!("in rerun {id:06x}: {reason}"),
                (None, Run { is_rerun: false, .. }) => reason.clone(),
            };
            letters.push(Letter { sequence: *sequence, reason, stored });
            if bytes >= MAX_ROUND_BYTES {
                break;
            }
        }
        Ok(letters)
    }
}
