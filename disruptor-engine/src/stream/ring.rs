//! Copies a publisher's encoded events into the stream's ring.

use std::sync::Arc;
use std::time::Duration;

use disruptor_runtime::dynamic::{DynamicProducer, Many};
use disruptor_runtime::{BatchError, Sequence, TryBatchError, TryPublishError};

use super::in_flight::Presence;
use super::slot::{Chunk, are_inline};
use super::{Receipt, Slot, State, StreamCore};
use crate::PublishError;
use crate::memory::{Account, Reservation, Use};

/// The largest buffer that a publisher with a memory budget keeps between calls.
pub(super) const MAX_KEPT_BYTES: usize = 1 << 20;

/// How often a publisher that waits for memory checks whether the ring has stopped.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A publisher's access to the current ring.
pub(crate) struct OwnRing {
    pub(crate) epoch: usize,
    pub(super) base: Sequence,
    producer: DynamicProducer<Slot, Many>,
    /// Each ring has its own account, because a failed ring keeps its events in memory until its last
    /// publisher releases the ring.
    memory: Account,
    presence: Arc<Presence>,
}

/// Copies encoded events into the current ring. Returns its epoch, and the sequence of the first event.
#[inline]
pub(super) fn send(
    core: &StreamCore,
    ring: &mut Option<OwnRing>,
    stored: &mut Vec<u8>,
    ends: &[usize],
    waits: bool,
    previous: Option<&Receipt>,
) -> Result<(usize, Option<Sequence>), PublishError> {
    // A batch that is larger than the ring is published in parts, and the ring must stay open between them.
    let _held = (ends.len() > core.options.ring).then(|| core.hold_active());
    loop {
        let own = match ring {
            Some(own) => own,
            None => ring.insert(OwnRing::join(core, waits)?),
        };
        // A loss is recorded before the next ring is created. So if an event was lost before the ring `own`
        // was created, this check detects the loss.
        if previous.is_some_and(Receipt::is_lost) {
            return Err(PublishError::Unavailable {
                reason: "the journal has lost earlier events".to_owned(),
            });
        }
        let ticket = core.in_flight.enter(&own.presence, stored, ends);
        let published = own.publish_buffer(stored, ends, waits);
        if let Some(ticket) = ticket {
            let end = published.as_ref().ok().and_then(|first| Some((*first)? + ends.len() as Sequence));
            core.in_flight.settle(ticket, end.map(|end| (own.epoch, end)), core.signal.committed());
        }
        own.presence.leave();
        match published {
            Ok(first) => return Ok((own.epoch, first)),
            Err(TryPublishError::Full) => return Err(PublishError::Full),
            // The stream has gone idle, or its journal has failed. It may have a new ring by now.
            Err(TryPublishError::Closed(_)) => *ring = None,
        }
    }
}

impl OwnRing {
    /// Joins the current ring. If the stream is idle, this wakes the stream, and returns
    /// [`PublishError::Full`] unless `waits` is true.
    #[cold]
    pub(super) fn join(core: &StreamCore, waits: bool) -> Result<Self, PublishError> {
        if core.is_standby() {
            return Err(PublishError::Standby);
        }
        loop {
            match Self::join_any(core) {
                Err(PublishError::Full) if waits => core.wait_for_ring(),
                joined => return joined,
            }
        }
    }

    /// Like `join`, but also works on a standby, and never waits.
    pub(crate) fn join_any(core: &StreamCore) -> Result<Self, PublishError> {
        let mut state = core.state();
        core.wake(&mut state, true)?;
        match &*state {
            State::Suspending(_) | State::Idle(_) | State::Waking => Err(PublishError::Full),
            // The journal has failed, but the stream's own thread hasn't noticed yet.
            State::Open(ring) if !ring.is_open() => {
                Err(PublishError::Unavailable { reason: "the journal has just failed".to_owned() })
            }
            State::Open(ring) => {
                let memory = core.options.memory.part(ring.epoch);
                let (epoch, base, producer) = (ring.epoch, ring.base, ring.producer.clone());
                drop(state);
                Ok(Self { epoch, base, producer, memory, presence: core.in_flight.register() })
            }
            State::Unavailable(reason) => Err(PublishError::Unavailable { reason: reason.clone() }),
            State::Closed => Err(PublishError::Closed),
        }
    }

    /// Like [`publish`](Self::publish), but a large buffer is moved into the ring instead of being copied.
    #[inline]
    pub(super) fn publish_buffer(
        &mut self,
        stored: &mut Vec<u8>,
        ends: &[usize],
        waits: bool,
    ) -> Result<Option<Sequence>, TryPublishError> {
        let is_handed_over = stored.capacity() > MAX_KEPT_BYTES
            && ends.len() <= self.producer.ring_size()
            && self.needs_chunks(ends);
        if is_handed_over {
            stored.shrink_to_fit();
            self.publish_chunk(0, ends, waits, false, || std::mem::take(stored)).map(Some)
        } else {
            self.publish(stored, ends, waits)
        }
    }

    /// Publishes events of which the journal stores all or none. They must fit into the ring. This never
    /// waits.
    pub(super) fn publish_atomically(
        &mut self,
        stored: &mut Vec<u8>,
        ends: &[usize],
    ) -> Result<Option<Sequence>, TryPublishError> {
        if ends.len() < 2 {
            return self.publish_buffer(stored, ends, false);
        }
        let bytes = || {
            if stored.capacity() <= MAX_KEPT_BYTES {
                return stored.clone();
            }
            stored.shrink_to_fit();
            std::mem::take(stored)
        };
        self.publish_chunk(0, ends, false, true, bytes).map(Some)
    }

    /// Returns the sequence that the next event gets.
    pub(super) fn next_sequence(&self) -> Sequence {
        self.base + self.producer.monitor().published()
    }

    pub(super) fn is_open(&self) -> bool {
        self.producer.monitor().is_open()
    }

    /// Copies encoded events into the ring. Returns the sequence of the first, or `None` if there are no
    /// events.
    pub(crate) fn publish(
        &mut self,
        stored: &[u8],
        ends: &[usize],
        waits: bool,
    ) -> Result<Option<Sequence>, TryPublishError> {
        if self.needs_chunks(ends) {
            return self.publish_chunks(stored, ends, waits);
        }
        if let [end] = ends {
            let event = &stored[..*end];
            let sequence = if waits {
                self.producer.publish(|slot| slot.set(event))?
            } else {
                self.producer.try_publish(|slot| slot.set(event))?
            };
            return Ok(Some(self.base + sequence));
        }
        let mut begin = 0;
        if !waits {
            let published =
                self.producer.try_publish_batch(ends.len(), |slots| fill(slots, stored, ends, &mut begin));
            return match published {
                Ok(published) => Ok((!ends.is_empty()).then_some(self.base + published.start)),
                Err(TryBatchError::Closed(closed)) => Err(closed.into()),
                Err(TryBatchError::Full | TryBatchError::TooLarge(_)) => Err(TryPublishError::Full),
            };
        }
        let mut first = None;
        for part in ends.chunks(self.producer.ring_size()) {
            let published =
                self.producer.publish_batch(part.len(), |slots| fill(slots, stored, part, &mut begin));
            let published = published.map_err(|error| match error {
                BatchError::Closed(closed) => closed,
                BatchError::TooLarge(_) => unreachable!("a part has at most as many events as the ring"),
            })?;
            first.get_or_insert(self.base + published.start);
        }
        Ok(first)
    }

    /// Whether these events must be stored in chunks, which count against the memory budget.
    #[inline]
    fn needs_chunks(&self, ends: &[usize]) -> bool {
        self.memory.is_limited() && !are_inline(ends)
    }

    /// Like [`publish`](Self::publish), but copies the events into one chunk for each lap of the ring.
    fn publish_chunks(
        &mut self,
        stored: &[u8],
        ends: &[usize],
        waits: bool,
    ) -> Result<Option<Sequence>, TryPublishError> {
        let (mut first, mut begin) = (None, 0);
        for part in ends.chunks(if waits { self.producer.ring_size() } else { ends.len() }) {
            let end = part[part.len() - 1];
            let sequence = self.publish_chunk(begin, part, waits, false, || stored[begin..end].to_vec())?;
            (first, begin) = (first.or(Some(sequence)), end);
        }
        Ok(first)
    }

    /// Publishes the events that start at the offset `begin` as one chunk, and returns the first sequence.
    /// The closure `bytes` returns the events, and is called only after the slots have been claimed.
    fn publish_chunk(
        &mut self,
        begin: usize,
        ends: &[usize],
        waits: bool,
        is_atomic: bool,
        bytes: impl FnOnce() -> Vec<u8>,
    ) -> Result<Sequence, TryPublishError> {
        let _reservation = self.reserve(ends[ends.len() - 1] - begin, waits)?;
        let chunk = || Chunk { bytes: bytes(), is_atomic, _reservation };
        let published = if waits {
            self.producer.publish_batch(ends.len(), |slots| chunk().fill(slots, begin, ends)).map_err(
                |error| {
                    let BatchError::Closed(closed) = error else { return TryPublishError::Full };
                    closed.into()
                },
            )
        } else {
            let published =
                self.producer.try_publish_batch(ends.len(), |slots| chunk().fill(slots, begin, ends));
            published.map_err(|error| {
                let TryBatchError::Closed(closed) = error else { return TryPublishError::Full };
                closed.into()
            })
        };
        Ok(self.base + published?.start)
    }

    fn reserve(&mut self, bytes: usize, waits: bool) -> Result<Reservation, TryPublishError> {
        let mut reservation = self.memory.empty(Use::Rings);
        let timeout = if waits { MEMORY_POLL_INTERVAL } else { Duration::ZERO };
        while !reservation.resize_within(bytes, timeout) {
            if !self.producer.monitor().is_open() {
                // A stopped ring never frees its events, so don't wait for memory. The caller's claim will
                // fail with the reason why the ring stopped.
                reservation.resize(bytes);
            } else if !waits {
                return Err(TryPublishError::Full);
            }
        }
        Ok(reservation)
    }
}

/// Copies encoded events into slots. The first event starts at the offset `begin`, which is then advanced
/// past the last event.
fn fill<'s>(slots: impl Iterator<Item = &'s mut Slot>, stored: &[u8], ends: &[usize], begin: &mut usize) {
    for (slot, end) in slots.zip(ends) {
        slot.set(&stored[*begin..*end]);
        *begin = *end;
    }
}
