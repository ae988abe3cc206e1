//! The readers of a tap.

use std::fmt;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;
use disruptor_runtime::processes::TapReader;

use super::memory::{Memory, SEATS};
use crate::error::Error;
use crate::front::{Kind, SeatState};
use crate::options::Options;
use crate::segment::{POLL_INTERVAL, PRODUCER, Segment};
use crate::watch::LIVENESS_CHECK_INTERVAL;
use crate::{Shape, Shareable};

/// An observer's options: where it starts reading, and whether the pipeline waits for it. If you pass only a
/// name, the observer reads new events and may miss some.
#[derive(Clone, Debug)]
#[must_use]
pub struct Watch {
    options: Options,
    from: Option<Sequence>,
    holds: Option<Duration>,
}

impl Watch {
    /// Observes the tap with this name.
    pub fn new(tap: impl Into<Options>) -> Self {
        Self { options: tap.into(), from: None, holds: None }
    }

    /// Starts at this sequence instead of at the next event. If the tap's oldest event is newer than this
    /// sequence, the events in between count as missed.
    ///
    /// After [`Error::TapDied`], pass the sequence after the last event that you got. If the restarted tap
    /// numbers its events from 0 again, the observer starts at its first event.
    pub fn starting_at(mut self, sequence: Sequence) -> Self {
        self.from = Some(sequence);
        self
    }

    /// Makes the pipeline wait for this observer, so that the observer misses no events. If a single wait
    /// takes longer than `limit`, the pipeline stops waiting for the observer.
    pub fn holds_back(mut self, limit: Duration) -> Self {
        self.holds = Some(limit);
        self
    }
}

impl From<&str> for Watch {
    fn from(tap: &str) -> Self {
        Self::new(tap)
    }
}

impl From<&Options> for Watch {
    fn from(tap: &Options) -> Self {
        Self::new(tap)
    }
}

impl From<Options> for Watch {
    fn from(tap: Options) -> Self {
        Self::new(tap)
    }
}

/// Reads copies of a pipeline's events through its [`Tap`](crate::Tap).
pub struct Observer<E> {
    segment: Segment,
    memory: Memory<E>,
    reader: TapReader,
    /// The event that was read last.
    event: Box<[u64]>,
    /// The start sequence that the observer has requested, if any. Only used until the first event is read.
    from: Option<Sequence>,
    /// True if `from` is a sequence of the dead tap that this tap has replaced.
    is_of_replaced: bool,
    /// True once the observer has skipped at least one event that precedes its start sequence.
    has_passed: bool,
    /// When the observer last found the tap's process alive.
    last_seen_alive: Instant,
}

/// An event that an observer has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observed<E> {
    /// Its sequence.
    pub sequence: Sequence,
    /// The number of events that the observer missed before this event. Events that a filter has withheld
    /// don't count as missed.
    pub missed: u64,
    /// A copy of the event.
    pub event: E,
}

impl<E: Shareable> Observer<E> {
    /// Joins the tap with this name.
    ///
    /// # Errors
    /// [`Error::NoRing`] if there is no such tap, and [`Error::Differs`] if its events have a different
    /// layout, among other errors.
    pub fn open(watch: impl Into<Watch>) -> Result<Self, Error> {
        let Watch { options, from, holds } = watch.into();
        let (segment, from) = (find(&options)?, from.map(|from| from.max(0)));
        segment.compare(&Shape::of::<E>().lines().join("\n"))?;
        let memory = Memory::of(&segment)?;
        let seat = holds.map(|limit| take_seat(&segment).map(|seat| (seat, limit))).transpose()?;
        let is_of_replaced = from.is_some_and(|from| memory.copies().words.is_of_replaced(from));
        let reader = TapReader::join(memory.copies(), if is_of_replaced { Some(0) } else { from }, seat);
        segment.keep_seats();
        let event = vec![0; Memory::<E>::WORDS].into();
        Ok(Self {
            segment,
            memory,
            reader,
            event,
            from,
            is_of_replaced,
            has_passed: false,
            last_seen_alive: Instant::now(),
        })
    }

    /// True while the pipeline waits for this observer. Once the pipeline has stopped waiting for the
    /// observer, this stays false.
    #[must_use]
    pub fn holds_back(&self) -> bool {
        self.reader.holds_back(self.memory.copies())
    }

    /// Returns the next event, or `None` if none arrives within `limit`.
    ///
    /// # Errors
    /// [`Error::Ended`] after the last event of the stream, [`Error::TapDied`] after the last event of a tap
    /// whose process has died.
    pub fn next(&mut self, limit: Duration) -> Result<Option<Observed<E>>, Error> {
        match self.take() {
            None => self.wait(limit),
            seen => Ok(seen),
        }
    }

    /// The slow path of [`next`](Self::next), for when there is no event yet.
    fn wait(&mut self, limit: Duration) -> Result<Option<Observed<E>>, Error> {
        let (begun, mut polls) = (Instant::now(), 0_u32);
        loop {
            let now = Instant::now();
            // Check for the end of the stream before reading the cursor. In the opposite order, events that
            // are published between the two steps would be missed.
            let end = self.end(now);
            if let Some(seen) = self.take() {
                return Ok(Some(seen));
            }
            let left = limit.saturating_sub(now.duration_since(begun));
            if end.is_some() || left.is_zero() {
                return end.map_or(Ok(None), Err);
            }
            polls = polls.saturating_add(1);
            match polls {
                ..100 => std::hint::spin_loop(),
                100..200 => thread::yield_now(),
                // Limit the sleep, because nothing wakes this thread if the tap's process dies.
                _ => self
                    .reader
                    .sleep(self.memory.copies(), left.min(LIVENESS_CHECK_INTERVAL), &|| self.has_ended()),
            }
        }
    }

    /// Returns the next event that the observer wants, if one is available.
    fn take(&mut self) -> Option<Observed<E>> {
        loop {
            let words = &mut self.event[..Memory::<E>::WORDS];
            let (sequence, missed) = self.reader.take(self.memory.copies(), words)?;
            // SAFETY: these are the bytes of one event, and `open` has verified the event's layout. The type
            // has no pointers and no destructor, so a bytewise copy is a valid event.
            let event = unsafe { words.as_ptr().cast::<E>().read_unaligned() };
            if let Some(seen) = self.wanted(Observed { sequence, missed, event }) {
                return Some(seen);
            }
        }
    }

    /// Returns `None` for an event that precedes the observer's start sequence.
    fn wanted(&mut self, mut seen: Observed<E>) -> Option<Observed<E>> {
        let Some(from) = self.from else { return Some(seen) };
        // Only with its first event does a tap know whether it continues the sequences.
        let from = if self.is_of_replaced && self.memory.copies().words.is_renumbered() { 0 } else { from };
        let Ok(between) = u64::try_from(seen.sequence - from) else {
            self.has_passed = true;
            return None;
        };
        seen.missed = if self.has_passed { seen.missed.min(between) } else { between };
        self.from = None;
        Some(seen)
    }

    /// Returns the reason if no more events will arrive. Whether the tap's process is alive is checked only
    /// periodically.
    fn end(&mut self, now: Instant) -> Option<Error> {
        let (mut has_died, mut has_left) = (false, false);
        if now.duration_since(self.last_seen_alive) >= LIVENESS_CHECK_INTERVAL {
            has_died = self.segment.is_dead(PRODUCER);
            // Check the seat too. If a tap is dropped before its pipeline has started, it releases its seat
            // without ending the stream.
            has_left = self.segment.seat(PRODUCER).state() == SeatState::Left;
            if !has_died && !has_left {
                self.last_seen_alive = now;
            }
        }
        let tap = || self.segment.name.clone();
        // The end of the stream takes precedence, and is checked last. A process that ends the stream and
        // then exits must not be reported as dead.
        if self.has_ended() || has_left {
            Some(Error::Ended { ring: tap() })
        } else if has_died {
            let pid = self.segment.seat(PRODUCER).pid.load(Ordering::Relaxed);
            Some(Error::TapDied { tap: tap(), pid })
        } else {
            None
        }
    }

    /// True once the tap has copied the last event of its stream.
    fn has_ended(&self) -> bool {
        // Acquire: pairs with `Segment::tell`, so the last cursor is visible.
        self.segment.front.header().state.load(Ordering::Acquire) != 0
    }
}

/// Takes a free observer seat, which makes the tap wait for this observer. Returns the seat's index.
fn take_seat(segment: &Segment) -> Result<usize, Error> {
    for index in 0..SEATS {
        if segment.try_take(index + 1, SeatState::Taken)? {
            return Ok(index);
        }
    }
    Err(Error::TooManyObservers { ring: segment.name.clone(), most: SEATS })
}

/// Opens a tap. Waits up to the configured timeout for a tap whose process is alive.
fn find(options: &Options) -> Result<Segment, Error> {
    let begun = Instant::now();
    loop {
        let found = Segment::open_to_use(options, Kind::Tap)?;
        let lives = found.as_ref().is_some_and(|tap| tap.owner(PRODUCER).status.is_alive());
        if lives || options.wait.is_none_or(|limit| begun.elapsed() >= limit) {
            return found.ok_or_else(|| Error::NoRing { ring: options.name.clone() });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

impl<E> Drop for Observer<E> {
    fn drop(&mut self) {
        self.reader.leave(self.memory.copies());
    }
}

impl<E> fmt::Debug for Observer<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer")
            .field("segment", &self.segment)
            .field("reader", &self.reader)
            .finish_non_exhaustive()
    }
}
