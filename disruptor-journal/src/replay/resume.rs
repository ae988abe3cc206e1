//! Recognises stored events that reach the journal's stage again, so that they aren't written twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use disruptor_runtime::{BoxError, Sequence};

use super::Replay;
use crate::buffer::Buffer;
use crate::encode::Encoder;
use crate::error::Error;

/// How long a replay waits for a stage that doesn't move. The stage may belong to another pipeline, or to the
/// replay's own thread.
const MAX_STALL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// The progress of a replay into the journal's own pipeline.
#[derive(Debug)]
pub(crate) struct Handed {
    /// The journal sequence of the event that is replayed as the ring's sequence 0.
    from: Sequence,
    /// The sequence after the last event that the replay has returned.
    read: AtomicI64,
    /// The replay itself has decoded every event below this sequence into its slot in the ring.
    placed: AtomicI64,
    arrivals: Arrivals,
}

/// What the stage uses for each event, on a cache line of its own.
#[derive(Debug)]
#[repr(align(128))]
struct Arrivals {
    /// The sequence after the last event that has reached the stage.
    next: AtomicI64,
    /// Set once the replay has returned, so that its caller may have published new events.
    is_over: AtomicBool,
}

impl Handed {
    pub(super) fn begin_placing(&self) {
        // Relaxed: publishing the first event orders this before the load in `pass`.
        self.arrivals.is_over.store(false, Ordering::Relaxed);
    }

    /// Waits while the placed events reach the stage. Nothing else shows that they were placed in its ring,
    /// and that no filter keeps them from it.
    pub(super) fn end_placing(&self) {
        // Relaxed: the numbers only decide how long to wait.
        let placed = self.placed.load(Ordering::Relaxed);
        let arrived = || self.arrivals.next.load(Ordering::Relaxed);
        let (mut seen, mut seen_at) = (arrived(), Instant::now());
        while seen < placed && seen_at.elapsed() < MAX_STALL {
            thread::sleep(POLL_INTERVAL);
            if arrived() != seen {
                (seen, seen_at) = (arrived(), Instant::now());
            }
        }
        // Relaxed: publishing a new event orders this before the load in `pass`.
        self.arrivals.is_over.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn hand(&self, sequence: Sequence) {
        // Release: pairs with the Acquire in `compare`. The event is published later, so its stage sees this
        // store.
        self.read.store(sequence + 1, Ordering::Release);
    }

    /// Whether this event belongs at this sequence of the ring.
    #[inline]
    pub(super) fn belongs_at(&self, sequence: Sequence, slot: Sequence) -> bool {
        slot == sequence - self.from
    }

    /// Records that the event is decoded into its slot.
    #[inline]
    pub(super) fn place(&self, sequence: Sequence) {
        // Release: pairs with the Acquire in `pass`, as in `hand`.
        self.placed.store(sequence + 1, Ordering::Release);
    }
}

/// The stored events that the journal's stage expects next.
#[derive(Debug)]
pub(crate) struct Resuming {
    /// A second reader of the stored events. Each event that reaches the stage is compared with the event
    /// from this reader.
    held: Replay,
    next: Sequence,
    /// `None` if the events come from a shared ring that has outlived the stage's process.
    handed: Option<Arc<Handed>>,
    /// The last value of [`Handed::placed`] that was loaded.
    placed: Sequence,
    /// Whether an event has arrived while the replay was placing events.
    is_same_ring: bool,
    encoded: Buffer,
}

impl Resuming {
    /// Expects a shared ring to redeliver the stored events that `held` reads.
    pub(crate) fn redelivered(held: Replay) -> Self {
        let next = held.next_sequence();
        Self { held, next, handed: None, placed: next, is_same_ring: false, encoded: Buffer::new() }
    }

    /// Links two replays of the same events. The caller publishes the events of `replay`, and the journal's
    /// stage compares them with the events of `held`.
    pub(crate) fn replayed(held: Replay, mut replay: Replay) -> (Self, Replay) {
        let from = held.next_sequence();
        let arrivals = Arrivals { next: from.into(), is_over: false.into() };
        let handed = Arc::new(Handed { from, read: from.into(), placed: from.into(), arrivals });
        replay.handed = Some(Arc::clone(&handed));
        (Self { handed: Some(handed), ..Self::redelivered(held) }, replay)
    }

    pub(crate) fn is_replay(&self) -> bool {
        self.handed.is_some()
    }

    /// The sequence of the event that is expected next.
    pub(crate) fn next_sequence(&self) -> Sequence {
        self.next
    }

    /// Whether no event has arrived yet.
    pub(crate) fn is_at_start(&self) -> bool {
        self.handed.as_ref().is_some_and(|handed| handed.from == self.next)
    }

    /// Checks that an event matches the next stored event. `slot` is the event's sequence in the ring, if the
    /// stage knows it. Returns true after the last stored event.
    ///
    /// The comparison is skipped for an event that can only be the one that the replay has decoded into its
    /// slot. A newer build may therefore encode the event differently from the stored bytes.
    pub(crate) fn pass(
        &mut self,
        slot: Option<Sequence>,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<bool, Error> {
        let is_placed = self.handed.as_ref().is_some_and(|handed| {
            if self.placed <= self.next {
                // Acquire: pairs with the Release in `place`.
                self.placed = handed.placed.load(Ordering::Acquire);
            }
            // Relaxed: see `end_placing`.
            let may_be_new = handed.arrivals.is_over.load(Ordering::Relaxed);
            let is_replayed = match slot {
                // Once an earlier event has shown that this is the replay's ring, the slot is proof enough.
                Some(slot) => handed.belongs_at(self.next, slot) && (self.is_same_ring || !may_be_new),
                None => !may_be_new,
            };
            self.placed > self.next && is_replayed
        });
        self.is_same_ring |= is_placed;
        if !is_placed {
            self.compare(encode)?;
        }
        self.next += 1;
        if let Some(handed) = &self.handed {
            // Relaxed: see `end_placing`.
            handed.arrivals.next.store(self.next, Ordering::Relaxed);
        }
        Ok(self.next == self.held.end())
    }

    fn compare(
        &mut self,
        encode: impl FnOnce(&mut Encoder<'_>) -> Result<(), BoxError>,
    ) -> Result<(), Error> {
        let sequence = self.next;
        let differs = match &self.handed {
            // Acquire: pairs with the Release in `hand`.
            Some(handed) if handed.read.load(Ordering::Acquire) <= sequence => {
                return Err(Error::NotReplayed { sequence });
            }
            Some(_) => Error::NotReplayed { sequence },
            None => Error::RingDiffers { sequence },
        };
        self.encoded.clear();
        encode(&mut Encoder(&mut self.encoded)).map_err(|source| Error::Encode { sequence, source })?;
        while let Some(held) = self.held.next_event()? {
            if held.sequence == sequence {
                return if held.bytes == &*self.encoded { Ok(()) } else { Err(differs) };
            }
        }
        Err(differs)
    }
}
