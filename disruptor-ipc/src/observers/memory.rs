//! The mapped memory of a tap: its head, followed by its slots.

use std::marker::PhantomData;
use std::slice;

use disruptor_runtime::processes::{Copies, Held, TapWords};
use memmap2::MmapRaw;

use crate::error::Error;
use crate::segment::Segment;

/// The maximum number of observers that the pipeline can wait for at the same time.
pub(super) const SEATS: usize = 16;

/// What precedes the slots.
#[repr(C, align(128))]
pub(super) struct Head {
    pub(super) words: TapWords,
    pub(super) seats: [Held; SEATS],
}

/// The memory of a tap for events of the type `E`.
pub(super) struct Memory<E> {
    map: MmapRaw,
    slots: usize,
    events: PhantomData<fn() -> E>,
}

impl<E> Memory<E> {
    /// The number of words that an event takes.
    pub(super) const WORDS: usize = size_of::<E>().div_ceil(size_of::<u64>());

    /// Returns the size for this number of slots, or `None` if it is too large for a file.
    pub(super) fn bytes(slots: usize) -> Option<usize> {
        let slots = slots.checked_mul((Copies::HEAD + Self::WORDS) * size_of::<u64>())?;
        slots.checked_add(size_of::<Head>()).filter(|bytes| *bytes < 1 << 62)
    }

    /// Maps the memory of a tap, and checks its size.
    pub(super) fn of(segment: &Segment) -> Result<Self, Error> {
        let slots = segment.front.header().slots;
        let map = segment.map_memory().map_err(|source| segment.refused("map it", source))?;
        if slots < 2 || !slots.is_power_of_two() || Some(map.len()) != Self::bytes(slots) {
            return Err(segment.damaged());
        }
        Ok(Self { map, slots, events: PhantomData })
    }

    #[inline]
    pub(super) fn copies(&self) -> Copies<'_> {
        let (first, words) = (self.map.as_ptr(), self.slots * (Copies::HEAD + Self::WORDS));
        // SAFETY: `of` has checked that the memory is large enough for the head and the slots. Both consist
        // entirely of atomics.
        let (head, memory) = unsafe {
            (&*first.cast::<Head>(), slice::from_raw_parts(first.add(size_of::<Head>()).cast(), words))
        };
        Copies { words: &head.words, seats: &head.seats, memory, slots: self.slots as i64 }
    }
}
