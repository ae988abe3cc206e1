//! Helpers for the entries that a service's leader logs by itself, such as ticks and the ends of sessions.
//!
//! The supervisor writes these entries through the gate. It then sleeps until it is woken, or until the next
//! attempt is due.

use std::time::Duration;

use disruptor_engine::{PublishError, Stream};
use disruptor_journal::Sequence;

use crate::base::declaration::Declaration;
use crate::base::error::CallError;
use crate::base::failure::Failure;
use crate::calls::gate::Gate;
use crate::run::shared::{RunHandle, Shared};

/// The delay before the next attempt, if the log has no room.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The parts of a live run through which entries are written.
pub(crate) struct Leading<'a, D: Declaration> {
    pub(super) gate: &'a Gate<D::Reply>,
    pub(super) handle: &'a RunHandle,
    pub(super) log: &'a Stream,
}

impl<'a, D: Declaration> Leading<'a, D> {
    pub(crate) fn new(shared: &'a Shared<D>, handle: &'a RunHandle, log: &'a Stream) -> Self {
        Self { gate: &shared.gate, handle, log }
    }

    /// Requests a wake-up of the supervisor thread for when every entry below `end` is processed.
    ///
    /// Returns how long the supervisor may sleep: zero if those entries are processed already, and otherwise
    /// `max_sleep`.
    pub(super) fn wake_after(&self, end: Sequence, max_sleep: Duration) -> Duration {
        let wake_at = &self.handle.ports.wake_at_sequence;
        // If the supervisor has already requested a wake-up at a lower sequence, keep that request.
        wake_at.set(wake_at.get().min(end));
        // The `Collector` sends the wake-up. If it passed `end` before `wake_at` was set, no wake-up comes.
        if self.gate.processed() >= end { Duration::ZERO } else { max_sleep }
    }
}

/// Returns how long to wait before a rejected write is tried again. Fails if the entry is too large.
pub(super) fn retry_after(error: CallError, max_sleep: Duration) -> Result<Duration, Failure> {
    match error {
        CallError::Busy => Ok(RETRY_INTERVAL.min(max_sleep)),
        // The limit on an entry's size was lowered, so waiting doesn't help.
        CallError::Publish(error @ PublishError::TooLarge { .. }) => {
            Err(Failure::storage(format!("the service can't log a call of its own: {error}")))
        }
        // Another cause, such as a full disk, may pass.
        _ => Ok(max_sleep),
    }
}
