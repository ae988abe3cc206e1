//! Prefetches the cache lines that a producer is about to write.
//!
//! Stages have read the slots since they were last written, so the slots' cache lines are in other cores'
//! caches. A store to such a line must wait until this core owns the line again. Stores become visible in
//! order, so all later stores queue up behind it. Prefetching fetches the lines ahead of time instead.

use crate::Sequence;
use crate::lap::Lap;
use crate::memory::Memory;
use crate::prefetch::{LINE, prefetch};

/// Prefetch distance in bytes. Distances of 4, 8, 16 and 20 cache lines were measured, and 8 was the fastest
/// or nearly so (docs/internals/hot-path.md).
const DISTANCE_BYTES: usize = 8 * LINE;
/// The size of the largest event to prefetch. Prefetching made no difference for 256-byte events, and took 6
/// % more time for 1,024-byte events.
const MAX_EVENT_BYTES: usize = 4 * LINE;
/// The maximum number of events to prefetch in a batch. A batch itself may be as long as the ring.
/// Prefetching made no difference for batches of 128 and 1,024 events.
const MAX_COUNT: usize = 128;

/// Returns how many events fit into a cache line, rounded down to a power of two, and at least 1. The
/// producer calls [`prefetch_slot`] once per this many events.
pub(super) const fn events_per_line<E>() -> usize {
    match size_of::<E>() {
        0 => 1 << 10,
        1..LINE => 1 << (LINE / size_of::<E>()).ilog2(),
        _ => 1,
    }
}

/// Prefetches the slot that lies one prefetch distance after this sequence. Only the low bits of `sequence`
/// matter.
#[inline(always)]
pub(super) fn prefetch_slot<M: Memory>(memory: &M, sequence: usize) {
    if is_worth_it::<M::Event>(memory.ring()) {
        prefetch_event(memory.slot(sequence + const { events_ahead::<M::Event>() }));
    }
}

/// Like [`prefetch_slot`], for a sequence in this lap of a ring with `ring` slots. This variant doesn't mask
/// the index. Near the end of the ring, it therefore prefetches the memory after the ring instead of the
/// first slots of the next lap.
#[inline(always)]
pub(super) fn prefetch_in_lap<E>(lap: Lap, sequence: Sequence, ring: usize) {
    if is_worth_it::<E>(ring) {
        prefetch_event(lap.slot::<E>(sequence + const { events_ahead::<E>() as i64 }));
    }
}

/// The prefetch distance in events.
const fn events_ahead<E>() -> usize {
    match size_of::<E>() {
        0 => 0,
        size => DISTANCE_BYTES.div_ceil(size),
    }
}

/// Whether prefetching helps. In a small ring it doesn't, because a stage may still be reading the slot that
/// would be prefetched. For large events it doesn't either, because the CPU's own prefetcher detects the
/// sequential writes.
#[inline(always)]
fn is_worth_it<E>(ring: usize) -> bool {
    let size = size_of::<E>();
    size > 0 && size <= MAX_EVENT_BYTES && 4 * DISTANCE_BYTES <= ring * size
}

#[inline(always)]
fn prefetch_event<E>(slot: *mut E) {
    let mut line = 0;
    while line < size_of::<E>() {
        prefetch(slot.cast::<u8>().wrapping_add(line));
        line += LINE;
    }
}

/// Prefetches once for each cache line of the batch that begins at this sequence.
#[inline(always)]
pub(super) fn prefetch_batch<M: Memory>(memory: &M, first: usize, count: usize) {
    let events_per_line = events_per_line::<M::Event>();
    if count >= events_per_line {
        for event in (0..count.min(MAX_COUNT)).step_by(events_per_line) {
            prefetch_slot(memory, first + event);
        }
    } else if first.wrapping_neg() & (events_per_line - 1) < count {
        // Several short batches fit into one cache line, so prefetch only for the batch in which a line
        // begins. If a short batch follows a long one, a line may be skipped.
        prefetch_slot(memory, first + count - 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// True if one call per `events_per_line` events prefetches every cache line. If the cache line size is a
    /// multiple of the event size, no line may be prefetched twice.
    fn meets_every_line<E>() -> bool {
        let (size, events_per_line) = (size_of::<E>(), events_per_line::<E>());
        events_per_line.is_power_of_two()
            && (size >= LINE || (events_per_line * size <= LINE && 2 * events_per_line * size > LINE))
    }

    #[test]
    fn prefetch_reaches_every_line_once() {
        assert!(meets_every_line::<u8>() && meets_every_line::<u64>() && meets_every_line::<[u8; 24]>());
        assert!(
            meets_every_line::<[u8; 33]>()
                && meets_every_line::<[u64; 8]>()
                && meets_every_line::<[u64; 100]>()
        );
        assert_eq!(
            (events_per_line::<u64>(), events_per_line::<[u64; 3]>(), events_per_line::<[u64; 5]>()),
            (8, 2, 1)
        );
    }
}
