//! Recent batches in memory, for live consumers.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, PoisonError, RwLock};

use disruptor_runtime::Sequence;

use super::inlet::Encoded;
use crate::memory::{Account, Reservation, Use};

/// The window's reservation is a multiple of this size, so that most commits don't change it.
const RESERVATION_STEP_BYTES: usize = 64 << 10;

/// If the newest batch is no larger than this, it stays in the window even when the memory budget is
/// exhausted. Otherwise, every live consumer would have to read each new event from disk.
const MIN_KEPT_BYTES: usize = 2 << 20;

/// Stored events with consecutive sequences.
#[derive(Clone, Debug, Default, Eq)]
pub struct Batch {
    first: Sequence,
    bytes: Vec<u8>,
    /// The offsets of the events in `bytes`: first 0, and then the end offset of each event.
    ends: Vec<usize>,
    /// The events that may belong to one conditional append, in ascending order. The last range can reach
    /// beyond the batch.
    joined: Vec<Range<Sequence>>,
}

impl PartialEq for Batch {
    fn eq(&self, other: &Self) -> bool {
        (self.first, &self.bytes, &self.ends) == (other.first, &other.bytes, &other.ends)
    }
}

impl Batch {
    /// Empties the batch. Its next event has the sequence `first`.
    pub fn begin(&mut self, first: Sequence) {
        self.first = first;
        self.bytes.clear();
        self.ends.clear();
        self.ends.push(0);
        self.joined.clear();
    }

    /// Creates a batch of these bytes. `ends` has the end offset of each event.
    pub(super) fn adopt(first: Sequence, bytes: Vec<u8>, ends: &[usize]) -> Self {
        Self { first, bytes, ends: [&[0], ends].concat(), joined: Vec::new() }
    }

    /// Creates a batch of stored events with these lengths. Returns `None` unless they add up to `bytes`, and
    /// all sequences are valid. Any of the events may belong to one conditional append, so a crash keeps all
    /// or none.
    #[must_use]
    pub fn from_lengths(first: Sequence, lengths: &[usize], bytes: &[u8]) -> Option<Self> {
        let mut ends = Vec::with_capacity(lengths.len() + 1);
        ends.push(0_usize);
        for length in lengths {
            ends.push(ends[ends.len() - 1].checked_add(*length)?);
        }
        let is_valid = ends.last() == Some(&bytes.len())
            && first >= 0
            && first.checked_add(ends.len() as Sequence).is_some();
        let mut batch = is_valid.then(|| Self { first, bytes: bytes.to_vec(), ends, joined: Vec::new() })?;
        batch.join(first..batch.end());
        Some(batch)
    }

    /// Returns an empty batch for about this many bytes and events. It reuses an old batch, unless that has
    /// much more room, which the window would hold on to.
    pub(super) fn recycle(old: Option<Self>, (bytes, events): (usize, usize)) -> Self {
        let fits = |old: &Self| old.bytes.capacity() <= 4 * bytes && old.ends.capacity() <= 4 * (events + 1);
        let mut batch = old.filter(fits).unwrap_or_default();
        batch.bytes.clear();
        batch.ends.clear();
        batch.bytes.reserve(bytes);
        batch.ends.reserve(events + 1);
        batch
    }

    /// Records that these events belong together. The range must not begin before an earlier one.
    #[inline]
    pub(crate) fn join(&mut self, events: Range<Sequence>) {
        match self.joined.last_mut() {
            Some(last) if events.start < last.end => last.end = last.end.max(events.end),
            _ if events.end - events.start > 1 => self.joined.push(events),
            _ => {}
        }
    }

    /// Whether this event belongs together with the next one.
    #[inline]
    pub(crate) fn is_joined(&self, sequence: Sequence) -> bool {
        let index = self.joined.partition_point(|events| events.end <= sequence + 1);
        self.joined.get(index).is_some_and(|events| events.start <= sequence)
    }

    /// Removes the events from this sequence on.
    pub(crate) fn truncate(&mut self, end: Sequence) {
        let count = (end - self.first) as usize;
        self.bytes.truncate(self.ends[count]);
        self.ends.truncate(count + 1);
    }

    /// Returns a copy of the events from this sequence on.
    pub(super) fn rest(&self, first: Sequence) -> Self {
        let mut rest = Self::default();
        rest.begin(first);
        self.iter().skip((first - self.first) as usize).for_each(|event| rest.push(event));
        rest.join(first..rest.end());
        rest
    }

    /// Adds a stored event.
    #[inline]
    pub fn push(&mut self, event: &[u8]) {
        self.bytes.extend_from_slice(event);
        self.ends.push(self.bytes.len());
    }

    /// Adds the event that `encode` appends. After an error, the batch must be [truncated](Self::truncate).
    #[inline]
    pub(super) fn push_with<E>(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<usize, E>,
    ) -> Result<(), E> {
        encode(&mut self.bytes).map(|end| self.ends.push(end))
    }

    #[inline]
    pub(super) fn extend(&mut self, Encoded { stored, begin, ends }: Encoded<'_>) {
        let offset = self.bytes.len();
        self.bytes.extend_from_slice(&stored[begin..ends.last().copied().unwrap_or(begin)]);
        self.ends.extend(ends.iter().map(|end| end - begin + offset));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        Encoded::new(&self.bytes, self.ends()).iter()
    }

    /// Returns an event that the batch has.
    pub(super) fn get_mut(&mut self, sequence: Sequence) -> &mut [u8] {
        let index = (sequence - self.first) as usize;
        &mut self.bytes[self.ends[index]..self.ends[index + 1]]
    }

    /// Returns the sequence of the first event.
    #[must_use]
    pub fn first(&self) -> Sequence {
        self.first
    }

    /// Returns the sequence after the last event.
    #[must_use]
    #[inline]
    pub fn end(&self) -> Sequence {
        self.first + self.ends.len().saturating_sub(1) as Sequence
    }

    /// Returns the number of bytes of all events.
    #[must_use]
    #[inline]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the size of the batch's allocations.
    pub(crate) fn held_bytes(&self) -> usize {
        let lists = self.ends.capacity() * size_of::<usize>() + size_of_val(&self.joined[..]);
        size_of::<Self>() + self.bytes.capacity() + lists
    }

    /// Returns the bytes of all events, one after another.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the end of each event in [`bytes`](Self::bytes).
    #[must_use]
    #[inline]
    pub fn ends(&self) -> &[usize] {
        self.ends.get(1..).unwrap_or_default()
    }

    /// Returns the event with this sequence, if the batch has it.
    #[inline]
    #[must_use]
    pub fn get(&self, sequence: Sequence) -> Option<&[u8]> {
        // If `sequence` is below `first`, the cast wraps around to a huge index, and the lookup returns
        // `None`.
        let index = (sequence - self.first) as usize;
        let [start, end] = *self.ends.get(index..)?.first_chunk()?;
        Some(&self.bytes[start..end])
    }
}

/// The latest batches, up to a number of bytes.
#[derive(Debug)]
pub(crate) struct Window {
    batches: RwLock<Batches>,
    most: usize,
    /// Batches larger than this aren't kept.
    max_batch_bytes: usize,
}

#[derive(Debug)]
struct Batches {
    /// Batches without gaps between them, the oldest first.
    list: VecDeque<Arc<Batch>>,
    /// The size of all events.
    bytes: usize,
    /// The size of all allocations.
    held_bytes: usize,
    reservation: Reservation,
}

impl Batches {
    fn evict_oldest(&mut self) -> Option<Arc<Batch>> {
        let oldest = self.list.pop_front()?;
        self.bytes -= oldest.size();
        self.held_bytes -= oldest.held_bytes();
        Some(oldest)
    }

    fn clear(&mut self) {
        (self.list, self.bytes, self.held_bytes) = (VecDeque::new(), 0, 0);
    }

    /// Evicts batches until the remaining batches fit into the memory budget.
    fn reserve(&mut self) {
        loop {
            let bytes = self.held_bytes.next_multiple_of(RESERVATION_STEP_BYTES);
            if self.list.len() <= 1 && self.bytes <= MIN_KEPT_BYTES {
                return self.reservation.resize(bytes);
            }
            if self.reservation.try_resize(bytes) {
                return;
            }
            // The budget is exhausted, so return some of the reservation along with the evicted batch.
            // Otherwise the window would keep its current size while others wait for memory.
            self.reservation.resize(self.reservation.bytes().saturating_sub(RESERVATION_STEP_BYTES));
            self.evict_oldest();
        }
    }
}

impl Window {
    pub(crate) fn new(most: usize, account: &Account) -> Self {
        let reservation = account.empty(Use::Windows);
        let batches = Batches { list: VecDeque::new(), bytes: 0, held_bytes: 0, reservation };
        let max_batch_bytes = (account.share(Use::Windows) / 4).max(MIN_KEPT_BYTES);
        Self { batches: RwLock::new(batches), most, max_batch_bytes }
    }

    /// Adds a batch, and evicts the oldest batches if the window exceeds its size or the memory budget. A
    /// consumer that already holds an evicted batch can still read it. Returns a batch that nobody needs any
    /// more. Consumers read a batch that is too large for the budget from the files.
    pub(crate) fn push(&self, batch: impl Into<Arc<Batch>>) -> Option<Batch> {
        let batch = batch.into();
        if batch.size() > self.max_batch_bytes {
            return Arc::into_inner(batch);
        }
        let mut batches = self.batches.write().unwrap_or_else(PoisonError::into_inner);
        if batches.list.back().is_some_and(|last| last.end() != batch.first) {
            // The new batch doesn't follow the last one, because batches aren't kept while no consumer is
            // live. The window must have no gaps, so discard the old batches.
            batches.clear();
        }
        batches.bytes += batch.size();
        batches.held_bytes += batch.held_bytes();
        batches.list.push_back(batch);
        let mut evicted = None;
        while batches.bytes > self.most && batches.list.len() > 1 {
            evicted = batches.evict_oldest();
        }
        batches.reserve();
        evicted.and_then(Arc::into_inner)
    }

    /// Returns the batch with this event, if it is in memory.
    pub(crate) fn find(&self, sequence: Sequence) -> Option<Arc<Batch>> {
        let batches = self.batches.read().unwrap_or_else(PoisonError::into_inner);
        let place = batches.list.partition_point(|batch| batch.end() <= sequence);
        batches.list.get(place).filter(|batch| batch.first <= sequence).cloned()
    }

    pub(crate) fn clear(&self) {
        let mut batches = self.batches.write().unwrap_or_else(PoisonError::into_inner);
        batches.clear();
        batches.reservation.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(first: Sequence, events: &[&str]) -> Batch {
        let mut batch = Batch::default();
        batch.begin(first);
        events.iter().for_each(|event| batch.push(event.as_bytes()));
        batch
    }

    #[test]
    fn window_finds_each_event_and_drops_the_oldest_batches() {
        let window = Window::new(8, &Account::default());
        window.push(batch(5, &["a", "", "bcd"]));
        window.push(batch(8, &["efgh"]));
        let event =
            |sequence| window.find(sequence).map(|batch| batch.get(sequence).expect("found").to_vec());
        assert_eq!(event(5).as_deref(), Some(&b"a"[..]));
        assert_eq!(event(6).as_deref(), Some(&b""[..]));
        assert_eq!((event(4), event(9)), (None, None));
        window.push(batch(9, &["i"]));
        assert_eq!((event(7), event(8).as_deref()), (None, Some(&b"efgh"[..])));
    }

    #[test]
    fn window_stays_within_its_share_of_the_budget() {
        let budget = crate::memory::Budget::new(8 << 20);
        let window = Window::new(usize::MAX, &budget.account("a"));
        let event = "x".repeat(100_000);
        (0..50).for_each(|sequence| _ = window.push(batch(sequence, &[&event])));
        assert!(window.find(30).is_none() && window.find(45).is_some());
        assert!((500_000..=1 << 20).contains(&budget.usage().total_bytes()));
        window.clear();
        assert_eq!(budget.usage().total_bytes(), 0);
    }

    #[test]
    fn window_never_has_a_gap() {
        let window = Window::new(100, &Account::default());
        window.push(batch(0, &["a"]));
        window.push(batch(7, &["b"]));
        assert!(window.find(0).is_none() && window.find(3).is_none() && window.find(7).is_some());
    }
}
