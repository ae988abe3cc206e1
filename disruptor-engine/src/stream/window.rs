//! Copies of recent batches in memory, for live consumers.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock};

use disruptor_runtime::Sequence;

/// Stored events with consecutive sequences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    first: Sequence,
    bytes: Vec<u8>,
    /// A zero, and then the end of each event in `bytes`.
    ends: Vec<usize>,
}

impl Batch {
    /// Empties the batch. Its next event has the sequence `first`.
    pub fn begin(&mut self, first: Sequence) {
        self.first = first;
        self.bytes.clear();
        self.ends.clear();
        self.ends.push(0);
    }

    /// Adds a stored event.
    #[inline]
    pub fn push(&mut self, event: &[u8]) {
        self.bytes.extend_from_slice(event);
        self.ends.push(self.bytes.len());
    }

    /// Returns the sequence of the first event.
    #[must_use]
    pub fn first(&self) -> Sequence {
        self.first
    }

    /// Returns the sequence after the last event.
    #[must_use]
    pub fn end(&self) -> Sequence {
        self.first + self.ends.len().saturating_sub(1) as Sequence
    }

    /// Returns the number of bytes of all events.
    #[must_use]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the bytes of all events, one after another.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the end of each event in [`bytes`](Self::bytes).
    #[must_use]
    pub fn ends(&self) -> &[usize] {
        self.ends.get(1..).unwrap_or_default()
    }

    /// Returns the event with this sequence, if the batch has it.
    #[inline]
    #[must_use]
    pub fn get(&self, sequence: Sequence) -> Option<&[u8]> {
        // A sequence before `first` wraps around to an index that is out of range.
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
}

#[derive(Debug, Default)]
struct Batches {
    /// Batches without gaps between them, the oldest first.
    list: VecDeque<Arc<Batch>>,
    bytes: usize,
}

impl Window {
    pub(crate) fn new(most: usize) -> Self {
        Self { batches: RwLock::default(), most }
    }

    /// Adds a batch, and evicts the oldest batches if the window exceeds its size. A consumer that already
    /// holds an evicted batch can still read it.
    pub(crate) fn push(&self, batch: Batch) {
        let mut batches = self.batches.write().unwrap_or_else(PoisonError::into_inner);
        if batches.list.back().is_some_and(|last| last.end() != batch.first) {
            // There is a gap, because batches aren't copied while no consumer is live.
            *batches = Batches::default();
        }
        batches.bytes += batch.size();
        batches.list.push_back(Arc::new(batch));
        while batches.bytes > self.most && batches.list.len() > 1 {
            let oldest = batches.list.pop_front().expect("there are two");
            batches.bytes -= oldest.size();
        }
    }

    /// Returns the batch with this event, if it is in memory.
    pub(crate) fn find(&self, sequence: Sequence) -> Option<Arc<Batch>> {
        let batches = self.batches.read().unwrap_or_else(PoisonError::into_inner);
        let place = batches.list.partition_point(|batch| batch.end() <= sequence);
        batches.list.get(place).filter(|batch| batch.first <= sequence).cloned()
    }

    pub(crate) fn clear(&self) {
        *self.batches.write().unwrap_or_else(PoisonError::into_inner) = Batches::default();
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
        let window = Window::new(8);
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
    fn window_never_has_a_gap() {
        let window = Window::new(100);
        window.push(batch(0, &["a"]));
        window.push(batch(7, &["b"]));
        assert!(window.find(0).is_none() && window.find(3).is_none() && window.find(7).is_some());
    }
}
