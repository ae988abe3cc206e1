//! The second ring, from which observers read: a cursor, seats, and a stamp and words for each slot.
//!
//! The ring counts copies from 0, without gaps. An event's sequence differs from the position of its copy
//! behind a filter and after a restart, so the slot's first word has the sequence.

use std::marker::PhantomData;
use std::sync::atomic::{AtomicI64, AtomicU32, AtomicU64};

use memmap2::MmapRaw;

use crate::Shareable;

/// How many observers can hold back the pipeline at a time.
pub(super) const SEATS: usize = 16;
/// The position of a seat that holds nothing back.
pub(super) const FREE: i64 = i64::MAX;

/// What precedes the slots.
#[repr(C, align(128))]
pub(super) struct Words {
    /// Everything below this can be read.
    pub(super) cursor: AtomicI64,
    /// The last copy's sequence less its position. It only ever rises.
    pub(super) offset: AtomicI64,
    /// Rises each time that an observer takes a seat.
    pub(super) joins: AtomicU32,
    pub(super) seats: [Held; SEATS],
}

/// What an observer holds back.
#[repr(C, align(64))]
pub(super) struct Held {
    /// The next position that the observer reads, or [`FREE`].
    pub(super) next: AtomicI64,
    /// How long it may hold back the pipeline at a time, in milliseconds.
    pub(super) limit: AtomicU32,
}

/// The mapped ring for events of the type `E`.
pub(super) struct Copies<E> {
    memory: MmapRaw,
    slots: usize,
    events: PhantomData<fn() -> E>,
}

impl<E> Copies<E> {
    pub(super) fn words(&self) -> &Words {
        // SAFETY: the memory begins with the words, which are atomics.
        unsafe { &*self.memory.as_ptr().cast() }
    }

    pub(super) fn slots(&self) -> usize {
        self.slots
    }
}

impl<E: Shareable> Copies<E> {
    /// The number of words that a sequence and its event take.
    pub(super) const WORDS: usize = 1 + size_of::<E>().div_ceil(size_of::<u64>());

    /// Returns the size of a ring with this number of slots.
    pub(super) const fn bytes(slots: usize) -> usize {
        size_of::<Words>() + slots * (1 + Self::WORDS) * size_of::<u64>()
    }

    /// Uses this memory.
    ///
    /// # Safety
    /// It has the size for this number of slots, a power of two, and only rings of this type write to it.
    pub(super) unsafe fn new(memory: MmapRaw, slots: usize) -> Self {
        Self { memory, slots, events: PhantomData }
    }

    /// Returns the stamp and the words of a slot.
    #[inline]
    pub(super) fn slot(&self, position: i64) -> (&AtomicU64, &[AtomicU64]) {
        let index = position as usize & (self.slots - 1);
        // SAFETY: the slot lies in the memory, and consists of atomics.
        let slot = unsafe {
            let first = self.memory.as_ptr().add(size_of::<Words>()).cast::<AtomicU64>();
            std::slice::from_raw_parts(first.add(index * (1 + Self::WORDS)), 1 + Self::WORDS)
        };
        (&slot[0], &slot[1..])
    }
}

/// The stamp of a slot that contains this copy. One less means that it is being written.
pub(super) fn stamp(position: i64) -> u64 {
    2 * position as u64 + 2
}
