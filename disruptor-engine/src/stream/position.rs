//! Named positions, for code that reads a stream without using a named consumer.

use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::{Stream, StreamCore};
use crate::Error;
use crate::registry::Named;

/// A named position in a stream. Like the position of a named consumer, it is stored and replicated, and
/// retention keeps the events from this position on.
#[derive(Clone, Debug)]
pub struct Position {
    core: Arc<StreamCore>,
    named: Arc<Named>,
}

impl Stream {
    /// Returns the position with this name, and creates it at `start` if it doesn't exist.
    /// [`consumers`](Self::consumers) lists the position, unless its name begins with
    /// [`HOLD_PREFIX`](crate::HOLD_PREFIX).
    ///
    /// # Errors
    /// Returns [`Error::Name`] if the name isn't valid, and [`Error::Io`] if its files can't be used.
    pub fn position(&self, name: &str, start: Sequence) -> Result<Position, Error> {
        let core = Arc::clone(self.core());
        let position = Position { named: core.consumers.get_or_add(name)?, core };
        if position.named.position().is_none() {
            position.named.move_to(start);
            position.store()?;
        }
        Ok(position)
    }

    /// Returns the number of recent events whose ids the stream remembers.
    #[must_use]
    pub fn id_window(&self) -> Sequence {
        self.core().options.id_window
    }

    /// Returns the age at which retention removes events, if it goes by age.
    #[must_use]
    pub fn retention_age(&self) -> Option<std::time::Duration> {
        self.core().options.retention_age()
    }

    /// Returns the sequence below which a retention by size will soon want to remove the events, or 0.
    #[doc(hidden)]
    #[must_use]
    pub fn near_size_limit(&self) -> Sequence {
        self.core().tail().near_size_limit()
    }

    /// Returns the maximum size of an event with its envelope, as set by
    /// [`Options::max_event`](crate::Options::max_event).
    #[must_use]
    pub fn max_event_bytes(&self) -> usize {
        self.core().options.max_event
    }
}

impl Position {
    /// Returns the sequence below which every event is handled.
    #[inline]
    #[must_use]
    pub fn get(&self) -> Sequence {
        self.named.position().unwrap_or(0)
    }

    /// Moves the position forward, in memory only. Only one thread may move a position.
    #[inline]
    pub fn advance(&self, next: Sequence) {
        if next > self.get() {
            self.named.move_to(next);
        }
    }

    /// Writes the position without a sync. It then survives a crash of the process, but not a power failure.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be written.
    pub fn write(&self) -> Result<(), Error> {
        self.named.write_unsynced(self.get())
    }

    /// Stores the position durably, and lets retention remove the events before it.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the position can't be stored.
    pub fn store(&self) -> Result<(), Error> {
        self.named.store()?;
        self.core.update_retention();
        Ok(())
    }
}
