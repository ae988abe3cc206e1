//! Readers, for streams that another process writes.

use std::path::Path;
use std::time::{Duration, Instant};

use disruptor_journal::Follow;
use disruptor_runtime::Sequence;

use crate::envelope::Event;
use crate::{ConsumeError, Error};

/// Reads a stream from any process, starting at any sequence, and then follows it live. A reader stores
/// nothing, and never makes the writer wait.
///
/// ```
/// use std::time::Duration;
///
/// use disruptor_engine::{Reader, Stream};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let directory = scratch.path().join("orders");
/// let stream = Stream::open(&directory)?;
/// stream.publisher().publish("sell 5")?.wait()?;
///
/// let mut reader = Reader::open(&directory, 0)?;             // usually in another process
/// let event = reader.next_within(Duration::from_secs(10))?.expect("it is committed");
/// assert_eq!(event.payload(), b"sell 5");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Reader {
    follow: Follow,
    /// The event that was read last.
    event_bytes: Vec<u8>,
}

impl Reader {
    /// Opens the stream in this directory for reading, starting at the sequence `from`.
    ///
    /// # Errors
    /// Returns [`ConsumeError::Gone`] if retention has removed the event, and other errors if the stream
    /// can't be read.
    pub fn open(directory: impl AsRef<Path>, from: Sequence) -> Result<Self, ConsumeError> {
        let follow = Follow::open(directory.as_ref().join("journal"), from)?;
        Ok(Self { follow, event_bytes: Vec::new() })
    }

    /// Returns a [note](crate::Stream::save_note) of the stream in this directory.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] or [`Error::Io`] if the note can't be read.
    pub fn note(directory: impl AsRef<Path>, name: &str) -> Result<Option<Vec<u8>>, Error> {
        crate::registry::read_note(directory.as_ref(), name)
    }

    /// Returns the stored [positions](crate::Stream::position) whose names begin with `prefix`, for the
    /// stream in this directory.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the positions can't be read.
    pub fn positions(directory: impl AsRef<Path>, prefix: &str) -> Result<Vec<(String, Sequence)>, Error> {
        crate::registry::read_positions(directory.as_ref(), prefix)
    }

    /// Waits up to `limit` for the next event. Returns `None` on a timeout.
    ///
    /// # Errors
    /// Returns a [`ConsumeError`] if the event can't be read.
    pub fn next_within(&mut self, limit: Duration) -> Result<Option<Event<'_>>, ConsumeError> {
        let mut waiting_since: Option<Instant> = None;
        loop {
            if let Some(sequence) = self.copy_next_event()? {
                let event =
                    Event::decode(sequence, &self.event_bytes).ok_or(ConsumeError::Envelope { sequence })?;
                return Ok(Some(event));
            }
            // Wait for the journal to grow. The new record may be a timer (a scheduled message), which
            // `copy_next_event` skips. So the loop may wait several times, and `limit` is for all waits
            // together.
            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            if !self.follow.wait(limit.saturating_sub(waited))? {
                return Ok(None);
            }
        }
    }

    /// Copies the next event into `event_bytes`, and returns its sequence. Returns `None` if the journal has
    /// no further event yet.
    #[inline]
    fn copy_next_event(&mut self) -> Result<Option<Sequence>, ConsumeError> {
        while let Some(event) = self.follow.next_event()? {
            // Skip a timer, which is a scheduled message. It is published again when it is due.
            if !Event::is_timer(event.bytes) {
                self.event_bytes.clear();
                self.event_bytes.extend_from_slice(event.bytes);
                return Ok(Some(event.sequence));
            }
        }
        Ok(None)
    }
}
