//! The readers of a tap.

use std::fmt;
use std::mem::MaybeUninit;
use std::sync::atomic::{Ordering, fence};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::words::{Copies, FREE, SEATS, stamp};
use crate::error::Error;
use crate::front::{Kind, SeatState};
use crate::options::Options;
use crate::segment::{LOOK, PRODUCER, Segment};
use crate::watch::PERIOD;
use crate::{Shape, Shareable};

/// How an observer joins: from where, and whether it holds back the pipeline. A name is enough for one that
/// reads new events and may miss some.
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

    /// Begins with this sequence instead of the next event. Each sequence from there to the tap's oldest
    /// event counts as missed.
    pub fn starting_at(mut self, sequence: Sequence) -> Self {
        self.from = Some(sequence);
        self
    }

    /// Lets the pipeline wait for this observer, so that it misses nothing. If it holds back the pipeline for
    /// longer than this at a time, it is left behind.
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

/// Reads the events of a pipeline through its [`Tap`](crate::Tap). It gets copies.
pub struct Observer<E> {
    segment: Segment,
    copies: Copies<E>,
    /// The position of the next copy.
    next: i64,
    /// Until the first event is read: the sequence with which the observer begins, if it has chosen one.
    from: Option<Sequence>,
    /// True once it has passed a copy from before that sequence.
    has_passed: bool,
    /// The index of the observer's seat, if it holds back the pipeline.
    seat: Option<usize>,
    /// When this last found the tap's process alive.
    looked: Instant,
}

/// An event that an observer has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observed<E> {
    /// Its sequence.
    pub sequence: Sequence,
    /// How many events before it the observer has missed. Events that a filter has withheld aren't missed.
    pub missed: u64,
    /// A copy of the event.
    pub event: E,
}

impl<E: Shareable> Observer<E> {
    /// Joins the tap with this name.
    ///
    /// # Errors
    /// [`Error::NoRing`] if there is no such tap, [`Error::Differs`] if its events have another layout, and
    /// others.
    pub fn open(watch: impl Into<Watch>) -> Result<Self, Error> {
        let Watch { options, from, holds } = watch.into();
        let (segment, from) = (find(&options)?, from.map(|from| from.max(0)));
        segment.compare(&Shape::of::<E>().lines().join("\n"))?;
        let slots = segment.front.header().slots;
        let memory = segment.map_memory().map_err(|source| segment.refused("map it", source))?;
        if !slots.is_power_of_two() || memory.len() != Copies::<E>::bytes(slots) {
            return Err(segment.damaged());
        }
        // SAFETY: the size is right, and the tap writes events with the same layout.
        let copies = unsafe { Copies::<E>::new(memory, slots) };
        let mut this =
            Self { segment, copies, next: 0, from, has_passed: false, seat: None, looked: Instant::now() };
        if let Some(limit) = holds {
            this.sit(limit)?;
        }
        // Pairs with the fence in `Tap::on_batch_start`: if the tap hasn't seen the seat, this sees how far
        // it is.
        fence(Ordering::SeqCst);
        let now = this.copies.words().cursor.load(Ordering::Acquire);
        // Relaxed: the load of the cursor comes before it, and a later offset only makes the search longer.
        let offset = this.copies.words().offset.load(Ordering::Relaxed);
        // The copy before the first wanted one shows that nothing in between was missed.
        this.next = from.map_or(now, |from| ((from - offset).min(now) - 1).max(0));
        this.segment.keep_seats();
        this.hold();
        Ok(this)
    }

    /// Takes a seat, at which the tap waits for this observer.
    fn sit(&mut self, limit: Duration) -> Result<(), Error> {
        let words = self.copies.words();
        for (index, held) in words.seats.iter().enumerate() {
            if self.segment.try_take(index + 1, SeatState::Taken)? {
                held.limit.store(limit.as_millis().try_into().unwrap_or(u32::MAX), Ordering::Relaxed);
                // Holds everything until it is known where this observer begins.
                held.next.store(words.cursor.load(Ordering::Relaxed), Ordering::Release);
                words.joins.fetch_add(1, Ordering::Release);
                self.seat = Some(index);
                return Ok(());
            }
        }
        Err(Error::TooManyObservers { ring: self.segment.name.clone(), most: SEATS })
    }

    /// Tells the tap what this observer has read, unless it was left behind.
    fn hold(&mut self) {
        let Some(seat) = self.seat else { return };
        let held = &self.copies.words().seats[seat].next;
        let before = held.load(Ordering::Relaxed);
        // Release: pairs with the tap, which then overwrites what was read.
        if before == FREE
            || held.compare_exchange(before, self.next, Ordering::Release, Ordering::Relaxed).is_err()
        {
            self.seat = None;
        }
    }

    /// True while the pipeline waits for this observer. It stays false once the observer was left behind.
    #[must_use]
    pub fn holds_back(&self) -> bool {
        self.seat.is_some_and(|seat| self.copies.words().seats[seat].next.load(Ordering::Relaxed) != FREE)
    }

    /// Returns the next event, or `None` if there is none within the limit.
    ///
    /// # Errors
    /// [`Error::Ended`] after the last event of the stream, [`Error::TapDied`] after the last event of a tap
    /// whose process has died.
    pub fn next(&mut self, limit: Duration) -> Result<Option<Observed<E>>, Error> {
        let begun = Instant::now();
        let (mut now, mut polls) = (begun, 0_u32);
        loop {
            // Read before the cursor, so that the last events are seen.
            let end = self.end(now);
            let cursor = self.copies.words().cursor.load(Ordering::Acquire);
            while self.next < cursor {
                let seen = self.take(cursor);
                if let Some(seen) = self.wanted(seen) {
                    return Ok(Some(seen));
                }
            }
            if let Some(end) = end {
                return Err(end);
            }
            now = Instant::now();
            if now.duration_since(begun) >= limit {
                return Ok(None);
            }
            polls = polls.saturating_add(1);
            match polls {
                ..100 => std::hint::spin_loop(),
                100..200 => thread::yield_now(),
                _ => thread::sleep(Duration::from_micros(50)),
            }
        }
    }

    /// Returns `None` for an event before the sequence with which the observer begins.
    fn wanted(&mut self, mut seen: Observed<E>) -> Option<Observed<E>> {
        let Some(from) = self.from else { return Some(seen) };
        let Ok(between) = u64::try_from(seen.sequence - from) else {
            self.has_passed = true;
            return None;
        };
        seen.missed = if self.has_passed { seen.missed.min(between) } else { between };
        self.from = None;
        Some(seen)
    }

    /// Returns why no more events come, if that is so. Looks only now and then whether the tap's process lives.
    fn end(&mut self, now: Instant) -> Option<Error> {
        let (mut has_died, mut has_left) = (false, false);
        if now.duration_since(self.looked) >= PERIOD {
            has_died = self.segment.is_dead(PRODUCER);
            // So does a tap that is dropped before its pipeline has begun.
            has_left = self.segment.seat(PRODUCER).state() == SeatState::Left;
            if !has_died && !has_left {
                self.looked = now;
            }
        }
        // Read after the look, as a process may end the stream and exit.
        let has_ended = self.segment.front.header().state.load(Ordering::Acquire) != 0;
        let tap = || self.segment.name.clone();
        if has_ended || has_left {
            Some(Error::Ended { ring: tap() })
        } else if has_died {
            let pid = self.segment.seat(PRODUCER).pid.load(Ordering::Relaxed);
            Some(Error::TapDied { tap: tap(), pid })
        } else {
            None
        }
    }

    /// Reads the first event below `cursor` that is still there.
    fn take(&mut self, mut cursor: i64) -> Observed<E> {
        let expected = self.next;
        loop {
            self.next = self.next.max(cursor - self.copies.slots() as i64);
            if let Some((sequence, event)) = self.read(self.next) {
                let missed = (self.next - expected) as u64;
                self.next += 1;
                self.hold();
                return Observed { sequence, missed, event };
            }
            // It was overwritten meanwhile. Those shortly after it are about to be.
            cursor = self.copies.words().cursor.load(Ordering::Acquire);
            self.next = (self.next + 1).max(cursor - self.copies.slots() as i64 / 2).min(cursor - 1);
        }
    }

    /// Copies an event and its sequence, unless they are overwritten meanwhile.
    fn read(&self, position: i64) -> Option<(Sequence, E)> {
        let (stamped, words) = self.copies.slot(position);
        // Acquire: pairs with the second store of the stamp.
        if stamped.load(Ordering::Acquire) != stamp(position) {
            return None;
        }
        let mut event = MaybeUninit::<E>::uninit();
        let place = event.as_mut_ptr().cast::<u8>();
        let mut words = words.iter().map(|word| word.load(Ordering::Relaxed));
        let sequence = words.next()? as Sequence;
        for (index, word) in words.enumerate() {
            let (at, word) = (index * size_of::<u64>(), word.to_ne_bytes());
            let length = word.len().min(size_of::<E>() - at);
            // SAFETY: at least this many bytes of the event are left.
            unsafe { std::ptr::copy_nonoverlapping(word.as_ptr(), place.add(at), length) };
        }
        // Pairs with the fence in `Tap::on_event`: if a word was of a later event, the stamp has changed.
        fence(Ordering::Acquire);
        // SAFETY: the stamp is the same, so these are the bytes of one event. It has no pointer and no
        // destructor, so a copy is an event, too.
        (stamped.load(Ordering::Relaxed) == stamp(position))
            .then(|| (sequence, unsafe { event.assume_init() }))
    }
}

/// Opens a tap. Waits for one whose process lives, as long as the options say.
fn find(options: &Options) -> Result<Segment, Error> {
    let begun = Instant::now();
    loop {
        let found = Segment::open(&options.folder, &options.name, Kind::Tap)?;
        let lives = found.as_ref().is_some_and(|tap| tap.owner(PRODUCER).status.is_alive());
        if lives || options.wait.is_none_or(|limit| begun.elapsed() >= limit) {
            return found.ok_or_else(|| Error::NoRing { ring: options.name.clone() });
        }
        thread::sleep(LOOK);
    }
}

impl<E> Drop for Observer<E> {
    fn drop(&mut self) {
        if let Some(seat) = self.seat {
            // Relaxed: what this has read may be overwritten in any order.
            self.copies.words().seats[seat].next.store(FREE, Ordering::Relaxed);
        }
    }
}

impl<E> fmt::Debug for Observer<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer")
            .field("segment", &self.segment)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}
