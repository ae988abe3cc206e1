//! Consistent copies of an open stream.
//!
//! [`Stream::back_up`] copies a stream to a directory. To store the copy in another way, take the same steps:
//!
//! 1. Read the [`State`]: snapshots, notes, positions and timers.
//! 2. Read the number of dead letters, and then [`Stream::committed`].
//! 3. Read the [`Events`] and the dead letters up to these two numbers.
//!
//! In this order, no part of the copy refers to an event that the copy lacks. [`Restore`] turns the parts
//! into a stream again. Files that a stream derives from its events aren't copied.

mod export;
mod restore;

use std::path::Path;

pub use export::{Events, Part, State};
pub use restore::Restore;

use crate::replica::Batch;
use crate::{ConsumeError, Error, Stream};

/// The number of bytes of events that are written with one sync.
const BATCH_BYTES: usize = 4 << 20;

impl Stream {
    /// Copies the stream to a new directory, while publishers and consumers keep running. The copy is a
    /// stream with the committed events, the dead letters, the timers, and each consumer's position and
    /// snapshot.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use disruptor_engine::Stream;
    /// # let scratch = tempfile::tempdir()?;
    /// # let (orders, copy) = (scratch.path().join("orders"), scratch.path().join("copy"));
    /// let stream = Stream::open(&orders)?;
    /// stream.publisher().publish("sell 5")?.wait()?;
    /// stream.back_up(&copy)?;
    /// assert_eq!(Stream::open(&copy)?.committed(), 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`ConsumeError::Stream`] if the directory exists or can't be written, and
    /// [`ConsumeError::Gone`] if retention removes events before they are copied. After an error, the
    /// directory isn't created.
    pub fn back_up(&self, directory: impl AsRef<Path>) -> Result<(), ConsumeError> {
        let state = State::of(self)?;
        let first = state.first_sequence();
        let mut restore = Restore::new(directory.as_ref(), first)?;
        for part in state {
            restore.add(&part?)?;
        }
        // The next two lines only fix the ranges to copy. Read `committed` last, so that the copied events
        // include every event that the state or a dead letter refers to.
        let letters = Events::dead_letters(self, 0..self.dead_letter_count()?)?;
        let events = Events::of(self, first..self.committed());
        copy(events, |stored| restore.append(stored))?;
        copy(letters, |stored| restore.append_dead_letters(stored))?;
        Ok(restore.finish()?)
    }
}

/// Passes the stored events to `append`, a batch at a time.
fn copy(
    mut events: Events,
    mut append: impl FnMut(&[&[u8]]) -> Result<(), Error>,
) -> Result<(), ConsumeError> {
    let mut batch = Batch::default();
    while events.read(&mut batch, BATCH_BYTES)? {
        let stored: Vec<_> = batch.iter().collect();
        append(&stored)?;
    }
    Ok(())
}
