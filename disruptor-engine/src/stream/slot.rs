//! The slots of the ring, in which events wait for the journal.

use std::sync::Mutex;

use crate::Options;
use crate::lock::lock;
use crate::memory::Reservation;

/// The maximum size of an event that a slot stores inline. Small events are then adjacent in memory.
const INLINE_BYTES: usize = 160;

/// The maximum heap capacity that a slot keeps for its next large event. Larger buffers are released.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// The maximum heap capacity that a slot keeps while it holds a small event.
const MAX_UNUSED_BYTES: usize = 512;

/// A slot of the ring, with one encoded event.
#[derive(Debug)]
pub(crate) struct Slot {
    /// The length of the event in `small`, or [`LARGE`].
    length: u8,
    small: [u8; INLINE_BYTES],
    large: Large,
}

/// The storage for an event that doesn't fit into its slot.
#[derive(Debug)]
enum Large {
    /// In a buffer that the slot reuses. Only streams without a memory budget keep such buffers.
    Own(Vec<u8>),
    /// At the start of this chunk, with this length. The journal's stage takes the chunk out of the slot.
    First(u32, Mutex<Option<Box<Chunk>>>),
    /// In the same chunk as the previous slot's event, with this length.
    Next(u32),
}

/// One allocation that holds the events of consecutive slots. It is freed as soon as the events have been
/// written to the journal.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    /// Whether the journal must store all of the events or none.
    pub(crate) is_atomic: bool,
    pub(crate) _reservation: Reservation,
}

/// The value of `length` that marks an event as stored in `large`.
const LARGE: u8 = u8::MAX;

const _: () = assert!(INLINE_BYTES < LARGE as usize);

/// The size of a busy journal's buffers.
const JOURNAL_BYTES: usize = 2 << 20;

impl Options {
    /// Returns the memory that a stream with these options needs for its ring and its journal.
    #[must_use]
    pub fn running_bytes(&self) -> usize {
        self.ring.saturating_mul(size_of::<Slot>()).saturating_add(JOURNAL_BYTES)
    }
}

/// Returns the length of each event. The first event starts at `begin`, and `ends` has the end offsets.
fn lengths(mut begin: usize, ends: &[usize]) -> impl Iterator<Item = usize> {
    ends.iter().map(move |end| end - std::mem::replace(&mut begin, *end))
}

/// Whether all events fit into their slots.
#[inline]
pub(super) fn are_inline(ends: &[usize]) -> bool {
    lengths(0, ends).all(|length| length <= INLINE_BYTES)
}

impl Chunk {
    /// Assigns the events of this chunk to slots. The offsets in `ends` count from `begin`.
    pub(super) fn fill<'s>(self, slots: impl Iterator<Item = &'s mut Slot>, begin: usize, ends: &[usize]) {
        let mut chunk = Some(Box::new(self));
        for (slot, length) in slots.zip(lengths(begin, ends)) {
            // Clamping the length to 4 GiB is safe. An event of that size doesn't fit into a segment, so the
            // journal rejects it whether or not its length was clamped.
            let length = u32::try_from(length).unwrap_or(u32::MAX);
            slot.large = match chunk.take() {
                None => Large::Next(length),
                chunk => Large::First(length, Mutex::new(chunk)),
            };
            slot.length = LARGE;
        }
    }
}

impl Slot {
    pub(crate) fn new() -> Self {
        Self { length: 0, small: [0; INLINE_BYTES], large: Large::Own(Vec::new()) }
    }

    pub(crate) fn set(&mut self, event: &[u8]) {
        if let Some(small) = self.small.get_mut(..event.len()) {
            small.copy_from_slice(event);
            if std::mem::replace(&mut self.length, event.len() as u8) == LARGE {
                self.release_large();
            }
        } else {
            self.set_large(event);
        }
    }

    /// Frees a large buffer once a small event follows. Otherwise, rare large events would gradually leave a
    /// buffer in every slot.
    #[cold]
    fn release_large(&mut self) {
        if matches!(&self.large, Large::Own(own) if own.capacity() > MAX_UNUSED_BYTES) {
            self.large = Large::Own(Vec::new());
        }
    }

    #[cold]
    fn set_large(&mut self, event: &[u8]) {
        match &mut self.large {
            Large::Own(own) if own.capacity() <= MAX_KEPT_BYTES || event.len() > MAX_KEPT_BYTES => {
                own.clear();
                own.extend_from_slice(event);
            }
            large => *large = Large::Own(event.to_vec()),
        }
        self.length = LARGE;
    }
}

/// Reads the events of a ring's slots. It must see every slot once, in order.
#[derive(Debug, Default)]
pub(crate) struct Unpacker {
    chunk: Option<Box<Chunk>>,
    /// The offset of the next event in `chunk`.
    offset: usize,
}

impl Unpacker {
    /// Returns the slot's event, and whether it must be stored together with the next event.
    #[inline]
    pub(crate) fn get<'a>(&'a mut self, slot: &'a Slot) -> (&'a [u8], bool) {
        if slot.length != LARGE {
            return (&slot.small[..slot.length.into()], false);
        }
        let length = match &slot.large {
            Large::Own(own) => return (own, false),
            Large::First(length, chunk) => {
                (self.chunk, self.offset) = (lock(chunk).take(), 0);
                *length as usize
            }
            Large::Next(length) => *length as usize,
        };
        self.offset += length;
        let Chunk { bytes, is_atomic, .. } = self.chunk.as_deref().expect("the first slot had it");
        (&bytes[self.offset - length..self.offset], *is_atomic && self.offset < bytes.len())
    }

    /// Frees the current chunk, unless some of the chunk's events belong to the ring's next batch.
    pub(crate) fn end_batch(&mut self) {
        self.chunk.take_if(|chunk| chunk.bytes.len() == self.offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Budget, Use};

    #[test]
    fn slot_gives_back_events_of_any_length() {
        let mut slot = Slot::new();
        for length in
            [0, 1, INLINE_BYTES, INLINE_BYTES + 1, MAX_KEPT_BYTES + 1, 5, INLINE_BYTES + 1, 254, 255, 256]
        {
            let event = vec![length as u8; length];
            slot.set(&event);
            assert_eq!(Unpacker::default().get(&slot).0, event);
        }
        assert!(matches!(slot.large, Large::Own(own) if own.capacity() <= MAX_KEPT_BYTES));
    }

    #[test]
    fn a_rare_large_event_leaves_no_buffer_behind() {
        let mut slot = Slot::new();
        slot.set(&[1; 16 << 10]);
        slot.set(&[2]);
        assert!(matches!(slot.large, Large::Own(own) if own.capacity() == 0));
    }

    #[test]
    fn a_chunk_is_freed_after_its_last_event_even_if_a_batch_ends_within_it() {
        let budget = Budget::new(1 << 20);
        let (mut slots, mut unpacker) = ([(); 2].map(|()| Slot::new()), Unpacker::default());
        let chunk = Chunk {
            bytes: b"abcde".to_vec(),
            is_atomic: true,
            _reservation: budget.account("a").charge(Use::Rings, 5),
        };
        chunk.fill(slots.iter_mut(), 10, &[12, 15]);
        for (slot, event, reserved) in [(&slots[0], "ab", 5), (&slots[1], "cde", 0)] {
            assert_eq!(unpacker.get(slot), (event.as_bytes(), event == "ab"));
            unpacker.end_batch();
            assert_eq!(budget.usage().total_bytes(), reserved);
        }
    }
}
