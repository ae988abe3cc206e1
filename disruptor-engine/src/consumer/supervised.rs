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
    NotForConsumer,
    /// This consumer has already rejected the event.
    AlreadyRejected,
    /// This consumer has already dead-lettered the event.
    AlreadyDead,
}

impl Consumer {
    /// Reads the next event, and returns whether it needs handling, or why not. Returns `None` if no event is
    /// available.
    ///
    /// Unlike `try_next`, this also stops at events that need no handling. It advances only `self.next`, so
    /// the caller must advance the position of `named`.
    #[inline]
    pub(crate) fn read_next(&mut self, named: &Named) -> Result<Option<Found>, ConsumeError> {
        let sequence = self.next;
        if !self.may_read_next() {
            return Ok(None);
        }
        self.load_next_event()?;
        self.next += 1;
        Ok(Some(self.classify(sequence, named)))
    }

    /// Returns whether an event in `self.batch` needs handling, or why not.
    #[inline]
    fn classify(&self, sequence: Sequence, named: &Named) -> Found {
        // The exceptions are the events that this consumer has dead-lettered or rejected.
        match lock(&named.exceptions).get(sequence) {
            Some(Outcome::Dead(_)) => return Found::AlreadyDead,
            Some(_) => return Found::AlreadyRejected,
            None => {}
        }
        // A timer only stores an event that will be published later, so consumers skip the timer itself.
        let is_timer = self.batch.get(sequence).is_some_and(Event::is_timer);
        // An event is withheld if an upstream consumer has rejected or dead-lettered it.
        if is_timer || named.withheld_by(sequence).is_some() { Found::NotForConsumer } else { Found::Event }
    }

    /// Reads an earlier event again, so that it can be rejected or dead-lettered. This leaves `self.next` at
    /// `sequence + 1`. The caller must restore `self.next` afterwards.
    pub(crate) fn revisit(&mut self, sequence: Sequence) -> Result<(), ConsumeError> {
        self.next = sequence;
        self.load_next_event()?;
        self.next += 1;
        Ok(())
    }

    /// Closes the consumer's files, and frees its batch unless the batch contains the next event. The files
    /// are opened again on demand. A supervisor calls this before it gives up its thread. A consumer group
    /// calls it after each operation.
    pub(crate) fn release(&mut self) {
        self.file_reader = None;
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
        // Check for the end first. Otherwise the stream could commit its last events and end between the
        // two checks, and those events would be missed.
        self.core.signal.has_ended() && !self.may_read_next()
    }
}
