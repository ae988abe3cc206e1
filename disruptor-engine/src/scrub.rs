//! Reads all files of a stream in small steps, to find damage while a good copy still exists.
//!
//! A pass that finds nothing clears the known damage, but only if no damage was reported during the pass.

use std::ops::Range;
use std::sync::{Arc, Weak};

use disruptor_journal::{Follow, Tail};
use disruptor_runtime::Sequence;

use crate::dead::DeadLetters;
use crate::give_way::give_way;
use crate::replica::Batch;
use crate::stream::StreamCore;
use crate::{ConsumeError, Error, Stream, backup};

/// The size of the events that one step reads.
const STEP_BYTES: u64 = 1 << 20;

/// One pass over a stream's files. It holds back neither retention nor the closing of the stream.
///
/// ```
/// use disruptor_engine::{Scrub, Stream};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// let stream = Stream::open(scratch.path())?;
/// stream.publisher().publish("sell 5")?.wait()?;
///
/// let mut scrub = Scrub::new(&stream);
/// while let Some(step) = scrub.step()? {
///     assert!(step.bytes < 2 << 20);              // pause in proportion
/// }
/// assert_eq!(stream.damage(), None);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Scrub {
    core: Weak<StreamCore>,
    /// The parts that are left, the next one last.
    parts: Vec<Part>,
    /// Set while a part that consists of events is being read.
    cursor: Option<EventCursor>,
    /// How often damage had been reported when the pass began.
    reports_at_start: u64,
}

#[derive(Debug)]
enum Part {
    Consumer(String),
    Timers,
    Events,
    DeadLetters,
}

#[derive(Debug)]
struct EventCursor {
    unread: Range<Sequence>,
    reader: Option<Follow>,
}

/// What a [step](Scrub::step) has read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrubbed {
    /// The number of bytes.
    pub bytes: u64,
    /// The stream's events among them.
    pub events: Range<Sequence>,
    /// What [`Stream::checksum`] returns for these events.
    pub checksum: u32,
}

impl Scrubbed {
    fn without_events(bytes: u64) -> Self {
        Self { bytes, ..Self::default() }
    }

    fn add(&mut self, event: &[u8]) {
        let checksum = crc32c::crc32c_append(self.checksum, &(event.len() as u32).to_le_bytes());
        self.checksum = crc32c::crc32c_append(checksum, event);
        self.bytes += event.len() as u64;
        self.events.end += 1;
        give_way(self.events.end);
    }
}

impl Scrub {
    /// Begins a pass.
    #[must_use]
    pub fn new(stream: &Stream) -> Self {
        let core = stream.core();
        // Parts are taken from the end, so the consumers' files are read first, and the events last.
        let mut parts = vec![Part::Events, Part::DeadLetters, Part::Timers];
        parts.extend(core.consumers.all().iter().map(|named| Part::Consumer(named.name.clone())));
        Self { core: Arc::downgrade(core), parts, cursor: None, reports_at_start: core.findings().reports() }
    }

    /// Continues a pass whose stream has been closed and opened again.
    pub fn resume(&mut self, stream: &Stream) {
        self.core = Arc::downgrade(stream.core());
        // A clean pass clears the stream's known damage only if the count of damage reports still equals
        // `reports_at_start`. The reopened stream counts from 0. So with 0 here, any report since the
        // reopening is kept: it may be about a file that this pass has already read.
        self.reports_at_start = 0;
        // The reader belongs to the old journal. The next step opens a new one at the same event.
        if let Some(cursor) = &mut self.cursor {
            cursor.reader = None;
        }
    }

    /// Checks the next file, or about 1 MiB of events. Returns what was read, or `None` once the pass is
    /// complete.
    ///
    /// If a damaged file's contents are in memory, the file is [rewritten](Stream::take_repairs). Once the
    /// pass is complete, [`Stream::damage`] forgets the damage that was found before the pass.
    ///
    /// # Errors
    /// - Fails at the first damage, which [`Stream::damage`] then reports too.
    /// - Fails if a file can't be read for another reason.
    /// - Returns [`Error::Fenced`] once the stream is closed.
    pub fn step(&mut self) -> Result<Option<Scrubbed>, Error> {
        let core = self.core.upgrade().filter(|core| !core.is_closed()).ok_or(Error::Fenced)?;
        let stepped = self.read_next_part(&core);
        // Another writer may be changing the files of a closed stream, so the result proves nothing.
        if core.is_closed() {
            return Err(Error::Fenced);
        }
        match &stepped {
            Ok(Some(_)) => {}
            // The pass is complete. The steps don't report a consumer's file that was already partly
            // unreadable when the stream opened. `torn_damage` returns that damage, or else `None`.
            Ok(None) => core.findings().record_scrub(self.reports_at_start, core.consumers.torn_damage()),
            Err(error) => {
                if let Some(damage) = error.damage() {
                    core.findings().record_scrub(self.reports_at_start, Some(damage));
                }
            }
        }
        stepped
    }

    /// Reads the next of the remaining `parts`, or returns `None` if no part is left. Events and dead letters
    /// take several calls, and `cursor` tracks how far they have been read.
    fn read_next_part(&mut self, core: &StreamCore) -> Result<Option<Scrubbed>, Error> {
        let Some(part) = self.parts.last() else { return Ok(None) };
        let scrubbed = match part {
            Part::Consumer(name) => Scrubbed::without_events(core.consumers.scrub(name)?),
            Part::Timers => {
                let bytes = core.consumers.fence.guard(|| core.timers.scrub(core.findings()))?;
                Scrubbed::without_events(bytes)
            }
            Part::DeadLetters => Scrubbed::without_events(self.read_dead_letters(core)?),
            Part::Events => self.read_events(core)?,
        };
        if self.cursor.as_ref().is_none_or(|cursor| cursor.unread.is_empty()) {
            self.cursor = None;
            self.parts.pop();
        }
        Ok(Some(scrubbed))
    }

    /// Reads the next dead letters, which are the events of a stream of their own. Returns their size.
    fn read_dead_letters(&mut self, core: &StreamCore) -> Result<u64, Error> {
        let Some(letters) = DeadLetters::existing(core)? else { return Ok(0) };
        Ok(self.read_events(letters.stream.core())?.bytes)
    }

    /// Reads the next events of `core`, which is either the scrubbed stream or the stream of its dead
    /// letters.
    fn read_events(&mut self, core: &StreamCore) -> Result<Scrubbed, Error> {
        let tail = core.tail();
        let cursor = match &mut self.cursor {
            Some(cursor) => {
                // The stream may have been reopened with fewer events since the last step. Stop at `durable`,
                // the end of the events in the journal's files.
                cursor.unread.end = cursor.unread.end.min(tail.durable());
                cursor
            }
            // The first call for this stream fixes the range of events that the pass covers.
            not_begun => {
                let end = tail.durable().min(core.signal.committed());
                not_begun.insert(EventCursor { unread: core.first_sequence()?..end, reader: None })
            }
        };
        // Retention may have removed the events, because a scrub doesn't hold it back. If the events are
        // damaged instead, the second read fails too.
        cursor.read(&tail).or_else(|_| cursor.skip_removed_and_read(core, &tail))
    }
}

impl EventCursor {
    /// Skips the `unread` events that retention has removed, and reads the next ones.
    fn skip_removed_and_read(&mut self, core: &StreamCore, tail: &Tail) -> Result<Scrubbed, Error> {
        loop {
            self.unread.start = self.unread.start.max(core.first_sequence()?);
            if self.unread.is_empty() {
                return Ok(Scrubbed::default());
            }
            let error = match self.read(tail) {
                Ok(scrubbed) => return Ok(scrubbed),
                Err(error) => error,
            };
            // Retention may have removed more events during the read. The loop then skips those too. If the
            // events are still retained, the error is real.
            if core.first_sequence()? <= self.unread.start {
                return Err(error.into());
            }
        }
    }

    /// Reads about [`STEP_BYTES`] of the `unread` events. After an error, the same events stay unread.
    fn read(&mut self, tail: &Tail) -> Result<Scrubbed, disruptor_journal::Error> {
        // The reader is kept for the next step, unless it fails.
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => tail.scrub(self.unread.start)?,
        };
        let mut scrubbed = Scrubbed { events: self.unread.start..self.unread.start, ..Scrubbed::default() };
        while scrubbed.events.end < self.unread.end && scrubbed.bytes < STEP_BYTES {
            let Some(event) = reader.next_event()? else { break };
            scrubbed.add(event.bytes);
        }
        self.unread.start = scrubbed.events.end;
        self.reader = Some(reader);
        Ok(scrubbed)
    }
}

impl Stream {
    /// Returns a checksum of these events as they are stored, which is the same on every replica. Returns
    /// `None` unless the stream has committed all of them.
    ///
    /// # Errors
    /// Fails like [`Consumer::next`](crate::Consumer::next).
    pub fn checksum(&self, events: Range<Sequence>) -> Result<Option<u32>, ConsumeError> {
        if events.end > self.committed() {
            return Ok(None);
        }
        let mut stored = backup::Events::of(self, events);
        let mut batch = Batch::default();
        // Compute the checksum as a scrub does, so that it can be compared with a step's checksum.
        let mut scrubbed = Scrubbed::default();
        while stored.read(&mut batch, 64 << 10)? {
            for event in batch.iter() {
                scrubbed.add(event);
            }
        }
        Ok(Some(scrubbed.checksum))
    }
}
