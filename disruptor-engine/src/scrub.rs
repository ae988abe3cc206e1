//! Reads all files of a stream in small steps, to find damage while a good copy still exists.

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
    reports: u64,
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
        let mut parts = vec![Part::Events, Part::DeadLetters, Part::Timers];
        parts.extend(core.consumers.all().iter().map(|named| Part::Consumer(named.name.clone())));
        Self { core: Arc::downgrade(core), parts, events: None, reports: core.findings().reports() }
    }

    /// Continues a pass whose stream has been closed and opened again.
    pub fn resume(&mut self, stream: &Stream) {
        self.core = Arc::downgrade(stream.core());
        // The pass doesn't repeat the parts that it has checked, so it must not clear any damage that the
        // reopened stream has reported.
        self.reports = 0;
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
        if core.is_closed() {
            return Err(Error::Fenced);
        }
        match &stepped {
            Ok(Some(_)) => {}
            Ok(None) => core.findings().conclude(self.reports, core.consumers.torn_file()),
            Err(error) if error.damage().is_some() => core.findings().conclude(self.reports, error.damage()),
            Err(_) => {}
        }
        stepped
    }

    /// Reads the next part, or its next events. Returns `None` if no part is left.
    fn read(&mut self, core: &StreamCore) -> Result<Option<Scrubbed>, Error> {
        let Some(part) = self.parts.last() else { return Ok(None) };
        let mut scrubbed = Scrubbed::default();
        match part {
            Part::Consumer(name) => scrubbed.bytes = core.consumers.scrub(name)?,
            Part::Timers => {
                scrubbed.bytes = core.consumers.fence.guard(|| core.timers.scrub(core.findings()))?
            }
            Part::Events => scrubbed = self.read_events(core)?,
            Part::DeadLetters => {
                if let Some(letters) = DeadLetters::existing(core)? {
                    scrubbed.bytes = self.read_events(letters.stream.core())?.bytes;
                }
            }
        }
        // A part with events takes several steps, and is finished once none are left.
        let is_finished = self.events.as_ref().is_none_or(|events| events.left.is_empty());
        if is_finished {
            self.events = None;
            self.parts.pop();
        }
        Ok(Some(scrubbed))
    }

    /// Reads the next events of this stream. The first call decides which events the pass covers.
    fn read_events(&mut self, core: &StreamCore) -> Result<Scrubbed, Error> {
        let tail = core.tail();
        let events = match &mut self.events {
            Some(events) => {
                // A stream that was opened again may be shorter.
                events.left.end = events.left.end.min(tail.durable());
                events
            }
            vacant => {
                let end = tail.durable().min(core.signal.committed());
                vacant.insert(Events { left: core.first_sequence()?..end, follow: None })
            }
        };
        let follow = events.follow.take().map_or_else(|| tail.scrub(events.left.start), Ok);
        match follow.and_then(|follow| events.read(follow)) {
            Ok(scrubbed) => Ok(scrubbed),
            Err(_) => events.read_again(core, &tail),
        }
    }
}

impl Events {
    /// Reads again after an error, from the oldest remaining event that is still retained. The error counts
    /// only if it recurs although retention hasn't removed the events meanwhile.
    fn read_again(&mut self, core: &StreamCore, tail: &Tail) -> Result<Scrubbed, Error> {
        loop {
            self.left.start = self.left.start.max(core.first_sequence()?);
            if self.left.is_empty() {
                return Ok(Scrubbed::default());
            }
            let error = match tail.scrub(self.left.start).and_then(|follow| self.read(follow)) {
                Ok(scrubbed) => return Ok(scrubbed),
                Err(error) => error,
            };
            let is_still_retained = core.first_sequence()? <= self.left.start;
            if is_still_retained {
                return Err(error.into());
            }
        }
    }

    /// Reads about [`STEP_BYTES`] of the remaining events, and keeps `follow` for the next step. After an
    /// error, the same events remain.
    fn read(&mut self, mut follow: Follow) -> Result<Scrubbed, disruptor_journal::Error> {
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
        let mut scrubbed = Scrubbed::default();
        while stored.read(&mut batch, 64 << 10)? {
            for event in batch.iter() {
                scrubbed.add(event);
            }
        }
        Ok(Some(scrubbed.checksum))
    }
}
