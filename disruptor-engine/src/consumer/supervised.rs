//! The consumer operations for a supervisor, which controls when the position advances.

use disruptor_runtime::Sequence;

use super::Consumer;
use crate::envelope::Event;
use crate::error::ConsumeError;
use crate::lock::lock;
use crate::registry::{Named, Outcome};

/// What is already known about an event that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// The event should be handled.
    Event,
    /// The event is a timer, or an upstream consumer has withheld it.
    Withheld,
    /// This consumer has already rejected the event.
    Rejected,
    /// This consumer has already dead-lettered the event.
    Dead,
}

impl Consumer {
    /// Moves past the next event, and returns what is already known about it. Returns `None` if no event is
    /// available. Unlike `next`, this doesn't skip timers and withheld events, and doesn't advance the named
    /// consumer's position, which is left to the supervisor.
    #[inline]
    pub(crate) fn read_next(&mut self, named: &Named) -> Result<Option<Found>, ConsumeError> {
        let sequence = self.next;
        // From `limit` on, events aren't readable yet, or an upstream consumer hasn't handled them.
        if self.limit() <= sequence {
            return Ok(None);
        }
        self.load()?;
        self.next += 1;
        Ok(Some(self.classify(sequence, named)))
    }

    /// Returns what is already known about an event of the loaded batch.
    #[inline]
    fn classify(&self, sequence: Sequence, named: &Named) -> Found {
        // The exceptions are the events that this consumer has dead-lettered or rejected.
        match lock(&named.exceptions).get(sequence) {
            Some(Outcome::Dead(_)) => return Found::Dead,
            Some(_) => return Found::Rejected,
            None => {}
        }
        // A timer holds an event that is published later, so consumers skip the timer itself. An event is
        // withheld if an upstream consumer has rejected or dead-lettered it.
        let is_timer = self.batch.get(sequence).is_some_and(Event::is_timer);
        if is_timer || named.withheld_by(sequence).is_some() { Found::Withheld } else { Found::Event }
    }

    /// Makes an earlier event the current one again, so that it can be rejected or dead-lettered. The current
    /// event is the one before `next`, so this moves `next` back, and the caller must restore it afterwards.
    pub(crate) fn revisit(&mut self, sequence: Sequence) -> Result<(), ConsumeError> {
        self.next = sequence;
        self.load()?;
        self.next += 1;
        Ok(())
    }

    /// Closes the consumer's files, and frees its batch unless the batch contains the next event. The files
    /// are opened again on demand. A supervisor calls this before it gives up its thread, and a group between
    /// two calls.
    pub(crate) fn release(&mut self) {
        // `follow` is the reader of the journal's files.
        self.follow = None;
        if self.batch.get(self.next).is_none() {
            self.batch = Default::default();
        }
        if let Some(named) = &self.named {
            named.close_files();
        }
    }

    /// Whether the stream is closed and this consumer has read all of it.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        // Check for the end of the stream before reading the limit. Otherwise the limit could miss the last
        // events.
        self.core.signal.has_ended() && self.limit() <= self.next
    }
}
