//! Batches of stored events. The same batch passes from the queue to the journal, and on to the readers.

use std::ops::Range;

use disruptor_runtime::Sequence;

/// Encoded events. The first starts at the offset `begin` of `stored`, and `ends` has the end offsets.
#[derive(Clone, Copy)]
pub(crate) struct Encoded<'a> {
    pub(crate) stored: &'a [u8],
    pub(crate) begin: usize,
    pub(crate) ends: &'a [usize],
}

impl<'a> Encoded<'a> {
    pub(crate) fn new(stored: &'a [u8], ends: &'a [usize]) -> Self {
        Self { stored, begin: 0, ends }
    }

    #[inline]
    pub(crate) fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        let Self { stored, mut begin, ends } = self;
        ends.iter().map(move |&end| {
            let event = &stored[begin..end];
            begin = end;
            event
        })
    }

    /// Splits the events into parts of at most `max_events`, so that each fits into the queue.
    pub(crate) fn parts(self, max_events: usize) -> impl Iterator<Item = Self> {
        let Self { stored, mut begin, ends } = self;
        ends.chunks(max_events).map(move |part_ends| {
            let part = Self { stored, begin, ends: part_ends };
            begin = part_ends[part_ends.len() - 1];
            part
        })
    }
}

/// The offsets of events, as a [`Batch`] holds them.
pub(crate) struct Offsets(Vec<usize>);

impl Offsets {
    pub(super) fn new(ends: &[usize]) -> Self {
        Self([&[0], ends].concat())
    }
}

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
        // `joined` is left out. It can differ for the same events, because `from_lengths` joins all of them.
        self.first == other.first && self.bytes == other.bytes && self.ends == other.ends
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

    pub(super) fn adopt(first: Sequence, bytes: Vec<u8>, Offsets(ends): Offsets) -> Self {
        Self { first, bytes, ends, joined: Vec::new() }
    }

    /// Creates a batch from the bytes of stored events and the length of each event. When the journal stores
    /// this batch, a crash keeps all of its events or none.
    ///
    /// Returns `None` if the lengths don't add up to the size of `bytes`, or if a sequence would be negative
    /// or overflow.
    #[must_use]
    pub fn from_lengths(first: Sequence, lengths: &[usize], bytes: &[u8]) -> Option<Self> {
        let mut ends = Vec::with_capacity(lengths.len() + 1);
        ends.push(0_usize);
        for length in lengths {
            ends.push(ends[ends.len() - 1].checked_add(*length)?);
        }
        let lengths_add_up = ends.last() == Some(&bytes.len());
        let sequences_fit = first >= 0 && first.checked_add(ends.len() as Sequence).is_some();
        if !lengths_add_up || !sequences_fit {
            return None;
        }
        let mut batch = Self { first, bytes: bytes.to_vec(), ends, joined: Vec::new() };
        // A conditional append must be stored whole or not at all. `lengths` doesn't show which events belong
        // to one, so treat the whole batch that way.
        batch.join(first..batch.end());
        Some(batch)
    }

    /// Returns an empty batch with room for this many bytes and events, in the buffers of `old` if possible.
    /// Call `begin` on the result before adding events.
    pub(super) fn recycle(old: Option<Self>, bytes: usize, events: usize) -> Self {
        // `ends` has a leading 0 besides the events' ends.
        let offsets = events + 1;
        // The batch may stay in memory for consumers to read, so oversized buffers would waste memory.
        let is_small_enough =
            |old: &Self| old.bytes.capacity() <= 4 * bytes && old.ends.capacity() <= 4 * offsets;
        let mut batch = old.filter(is_small_enough).unwrap_or_default();
        batch.bytes.clear();
        batch.ends.clear();
        batch.bytes.reserve(bytes);
        batch.ends.reserve(offsets);
        batch
    }

    /// Records that the journal must store all of these events or none. Overlapping ranges are merged, and a
    /// single event needs no record. The range must not begin before the range of an earlier call.
    #[inline]
    pub(crate) fn join(&mut self, events: Range<Sequence>) {
        if let Some(last) = self.joined.last_mut()
            && events.start < last.end
        {
            last.end = last.end.max(events.end);
            return;
        }
        if events.end - events.start > 1 {
            self.joined.push(events);
        }
    }

    /// Whether this event and the next one are in the same [joined](Self::join) range.
    #[inline]
    pub(crate) fn is_joined(&self, sequence: Sequence) -> bool {
        let next = sequence + 1;
        let index = self.joined.partition_point(|events| events.end <= next);
        self.joined.get(index).is_some_and(|events| events.start <= sequence)
    }

    /// Removes the events from this sequence on.
    pub(crate) fn truncate(&mut self, end: Sequence) {
        let count = (end - self.first) as usize;
        self.bytes.truncate(self.ends[count]);
        self.ends.truncate(count + 1);
    }

    /// Returns a copy of the events from the sequence `first` on.
    pub(super) fn rest(&self, first: Sequence) -> Self {
        let mut rest = Self::default();
        rest.begin(first);
        for event in self.iter().skip((first - self.first) as usize) {
            rest.push(event);
        }
        // Some events may belong to one conditional append, which a crash must not split. So make the journal
        // store all of the copy's events or none.
        rest.join(first..rest.end());
        rest
    }

    /// Adds a stored event.
    #[inline]
    pub fn push(&mut self, event: &[u8]) {
        self.bytes.extend_from_slice(event);
        self.ends.push(self.bytes.len());
    }

    /// Adds an event. `encode` appends the event to the batch's bytes, and returns their new length. After an
    /// error, the batch must be [truncated](Self::truncate).
    #[inline(always)]
    pub(super) fn push_with<E>(
        &mut self,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<usize, E>,
    ) -> Result<(), E> {
        let end = encode(&mut self.bytes)?;
        self.ends.push(end);
        Ok(())
    }

    /// Appends copies of encoded events, and converts their offsets in `stored` to offsets in this batch.
    #[inline]
    pub(super) fn extend(&mut self, Encoded { stored, begin, ends }: Encoded<'_>) {
        let begin_in_batch = self.bytes.len();
        let last_end = ends.last().copied().unwrap_or(begin);
        self.bytes.extend_from_slice(&stored[begin..last_end]);
        self.ends.extend(ends.iter().map(|end| end - begin + begin_in_batch));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        Encoded::new(&self.bytes, self.ends()).iter()
    }

    /// Returns the event with this sequence, which must be in the batch.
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
        // `ends` holds a 0 and then each event's end offset. Before `begin` is called, it is empty.
        self.first + self.ends.len().saturating_sub(1) as Sequence
    }

    /// Returns the number of bytes of all events.
    #[must_use]
    #[inline]
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.ends().is_empty()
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
        // Skip the leading 0, which is missing until the batch has begun.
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
