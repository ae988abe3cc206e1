//! Reads all files of a stream in small steps, to find damage while a good copy still exists.
//!
//! A stream's *findings* hold its known damage, and count the reports of damage from all readers. A pass that
//! finds nothing clears the known damage, but only if that count hasn't changed during the pass.

use std::ops::Range;
use std::sync::{Arc, Weak};

use disruptor_journal::{Follow, Tail};
use disruptor_runtime::Sequence;

use crate::dead::DeadLetters;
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
    events: Option<Events>,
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
struct Events {
    left: Range<Sequence>,
    follow: Option<Follow>,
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
    /// Describes this many bytes, among which are none of the stream's events.
    fn without_events(bytes: u64) -> Self {
        Self { bytes, ..Self::default() }
    }

    /// Counts the next event, and adds its length and its bytes to the checksum.
    fn add(&mut self, event: &[u8]) {
        let checksum = crc32c::crc32c_append(self.checksum, &(event.len() as u32).to_le_bytes());
        self.checksum = crc32c::crc32c_append(checksum, event);
        self.bytes += event.len() as u64;
        self.events.end += 1;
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
        Self { core: Arc::downgrade(core), parts, events: None, reports_at_start: core.findings().reports() }
    }

    /// Continues a pass whose stream has been closed and opened again.
    pub fn resume(&mut self, stream: &Stream) {
        self.core = Arc::downgrade(stream.core());
        // A clean pass clears the known damage only if the stream's count of damage reports still equals
        // `reports_at_start`. The reopened stream counts from 0. Use 0 and not its current count, because a
        // report since the reopening may be about a part that this pass has already read.
        self.reports_at_start = 0;
        // The reader belongs to the old journal. The next step opens a new one at the same event.
        if let Some(events) = &mut self.events {
            events.follow = None;
        }
    }

    /// Checks the next file, or about 1 MiB of events, and returns what was read.
    ///
    /// A damaged file whose contents are in memory is [rewritten](Stream::take_repairs). Returns `None` once
    /// the pass is complete. [`Stream::damage`] then forgets the damage that was found before this pass.
    ///
    /// # Errors
    /// Returns the first damage, which [`Stream::damage`] then has, too, or any other failure to read.
    /// Returns [`Error::Fenced`] once the stream is closed.
    pub fn step(&mut self) -> Result<Option<Scrubbed>, Error> {
        let core = self.core.upgrade().filter(|core| !core.is_closed()).ok_or(Error::Fenced)?;
        let stepped = self.read(&core);
        // Another writer may be changing the files of a closed stream, so the result proves nothing.
        if core.is_closed() {
            return Err(Error::Fenced);
        }
        self.update_findings(&core, &stepped);
        stepped
    }

    /// Tells the stream the result of the pass, if this step has completed it or has found damage.
    fn update_findings(&self, core: &StreamCore, stepped: &Result<Option<Scrubbed>, Error>) {
        match stepped {
            // The pass goes on.
            Ok(Some(_)) => {}
            // The pass is complete, and no step has failed. But no step fails for a consumer's file that was
            // torn when the stream opened, so report such a file now. If there is none, `conclude` clears the
            // known damage, unless there was a new report meanwhile.
            Ok(None) => core.findings().conclude(self.reports_at_start, core.consumers.torn_file()),
            Err(error) => {
                if let Some(damage) = error.damage() {
                    core.findings().conclude(self.reports_at_start, Some(damage));
                }
            }
        }
    }

    /// Reads the next part, or its next events. Returns `None` if no part is left.
    fn read(&mut self, core: &StreamCore) -> Result<Option<Scrubbed>, Error> {
        let Some(part) = self.parts.last() else { return Ok(None) };
        let scrubbed = match part {
            Part::Consumer(name) => Scrubbed::without_events(core.consumers.scrub(name)?),
            Part::Timers => {
                // A damaged timer file is rewritten. The fence prevents that write if the stream has been
                // closed, and opened by another owner.
                let bytes = core.consumers.fence.guard(|| core.timers.scrub(core.findings()))?;
                Scrubbed::without_events(bytes)
            }
            Part::DeadLetters => Scrubbed::without_events(self.read_dead_letters(core)?),
            Part::Events => self.read_events(core)?,
        };
        // Events and dead letters may take several steps, and `self.events` holds what is left of them. Any
        // other part takes one step.
        let needs_more_steps = self.events.as_ref().is_some_and(|events| !events.left.is_empty());
        if !needs_more_steps {
            self.events = None;
            self.parts.pop();
        }
        Ok(Some(scrubbed))
    }

    /// Reads the next dead letters, which are the events of a stream of their own. Returns their size.
    fn read_dead_letters(&mut self, core: &StreamCore) -> Result<u64, Error> {
        let Some(letters) = DeadLetters::existing(core)? else { return Ok(0) };
        let scrubbed = self.read_events(letters.stream.core())?;
        Ok(scrubbed.bytes)
    }

    /// Reads the next events of `core`, which is the scrubbed stream or the stream of its dead letters. The
    /// first call for each decides which events the pass covers.
    fn read_events(&mut self, core: &StreamCore) -> Result<Scrubbed, Error> {
        let tail = core.tail();
        let events = match &mut self.events {
            Some(events) => {
                // The stream may have been opened again since the last step, and may now be shorter.
                // `durable` is the end of the events in the journal's files.
                events.left.end = events.left.end.min(tail.durable());
                events
            }
            not_begun => not_begun.insert(Events::all(core, &tail)?),
        };
        match events.read(&tail) {
            Ok(scrubbed) => Ok(scrubbed),
            // This needn't be damage: a scrub doesn't hold retention back, so retention may have removed the
            // events. Try again from the oldest retained event.
            Err(_) => events.read_retained(core, &tail),
        }
    }
}

impl Events {
    /// Selects all events that are retained, committed and in the journal's files.
    fn all(core: &StreamCore, tail: &Tail) -> Result<Self, Error> {
        let end = tail.durable().min(core.signal.committed());
        Ok(Self { left: core.first_sequence()?..end, follow: None })
    }

    /// Like `read`, but skips the events that retention has removed.
    fn read_retained(&mut self, core: &StreamCore, tail: &Tail) -> Result<Scrubbed, Error> {
        loop {
            self.left.start = self.left.start.max(core.first_sequence()?);
            if self.left.is_empty() {
                return Ok(Scrubbed::default());
            }
            let error = match self.read(tail) {
                Ok(scrubbed) => return Ok(scrubbed),
                Err(error) => error,
            };
            // If retention has removed these events too in the meantime, skip them and try again.
            let is_still_retained = core.first_sequence()? <= self.left.start;
            if is_still_retained {
                return Err(error.into());
            }
        }
    }

    /// Reads about [`STEP_BYTES`] of the remaining events. After an error, the same events remain.
    fn read(&mut self, tail: &Tail) -> Result<Scrubbed, disruptor_journal::Error> {
        // The reader is kept for the next step, unless it fails.
        let mut follow = match self.follow.take() {
            Some(follow) => follow,
            None => tail.scrub(self.left.start)?,
        };
        let mut scrubbed = Scrubbed { events: self.left.start..self.left.start, ..Scrubbed::default() };
        while scrubbed.events.end < self.left.end && scrubbed.bytes < STEP_BYTES {
            let Some(event) = follow.next_event()? else { break };
            scrubbed.add(event.bytes);
        }
        self.left.start = scrubbed.events.end;
        self.follow = Some(follow);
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
