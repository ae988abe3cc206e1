//! Writes the dead letters of a group's failed events.

use disruptor_runtime::Sequence;

use super::{GroupState, MAX_ROUND_BYTES};
use crate::Error;
use crate::dead::{DeadLetters, Failed};
use crate::group::GroupError;
use crate::group::stored::LeaseTerm;

/// A failed event, copied from its batch.
struct Letter {
    sequence: Sequence,
    reason: String,
    stored: Vec<u8>,
}

impl GroupState {
    /// Writes the dead letters of all failed events, and finishes these events.
    pub(super) fn write_dead_letters(&mut self) -> Result<(), GroupError> {
        // A dead letter needs a copy of its event. So a failed event that retention has removed gets no dead
        // letter, and counts as expired.
        self.skipping_removed_events(|this| {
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
        let failed = letters.iter().map(|Letter { sequence, reason, stored }| Failed {
            sequence: *sequence,
            reason,
            stored,
        });
        let written = DeadLetters::of(&self.core).and_then(|dead| dead.add(&self.name_in_letters, failed));
        if let Err(error) = written {
            if matches!(error, Error::Io { .. } | Error::Journal(_)) {
                // If the events stayed in `failed`, every `refresh` of the group would fail here again. But
                // the group must keep working, because retention can free a full disk only after workers have
                // acknowledged events. So schedule the events for another attempt instead.
                self.dispatcher.postpone_failed(self.now());
                self.mark_unsaved();
            }
            return Err(error.into());
        }
        crate::files::crash_point("group.dead");
        self.dispatcher.finish_failed(letters.len());
        self.mark_unsaved();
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
            // An event can fail again: when its dead letter is retried, or in a rerun, in which the group
            // delivers old events again (as after a rewind). The new failure needs its own dead letter. But
            // equal letters are stored only once, so add a prefix to the reason.
            let reason = match (retry_of, self.term) {
                (Some(letter), _) => format!("in the retry of dead letter {letter}: {reason}"),
                (None, LeaseTerm { is_rerun: true, id }) => format!("in rerun {id:06x}: {reason}"),
                (None, LeaseTerm { is_rerun: false, .. }) => reason.clone(),
            };
            letters.push(Letter { sequence: *sequence, reason, stored });
            if bytes >= MAX_ROUND_BYTES {
                break;
            }
        }
        Ok(letters)
    }
}
