//! The number that identifies a pull.
//!
//! A lease has 53 bits, which JavaScript reads exactly. The upper 24 are the id of its
//! [term](super::stored::LeaseTerm). The rest is either a counter, or the range of events that the pull
//! delivered. If a crash makes the group forget a delivery, such a range lease still proves which events the
//! worker has got. So its pull needn't wait for the disk.

use std::ops::Range;

use disruptor_runtime::Sequence;

pub(super) const TERM_BITS: u32 = 24;

/// A range is stored as the low bits of its first sequence, and its length minus one.
const FIRST_BITS: u32 = 20;
const LENGTH_BITS: u32 = 8;

/// Marks a range lease. Counters stay below this value.
const IS_RANGE: u64 = 1 << (FIRST_BITS + LENGTH_BITS);
const TERM_SHIFT: u32 = FIRST_BITS + LENGTH_BITS + 1;

const _: () = assert!(TERM_BITS + TERM_SHIFT == f64::MANTISSA_DIGITS);

pub(super) fn counted(term: u64, counter: u64) -> u64 {
    // The bit `IS_RANGE` marks the leases from `of_range`. The counter wraps around, so it never sets that
    // bit.
    term << TERM_SHIFT | (counter % IS_RANGE)
}

/// Returns `None` if the range is empty or has more than 256 events.
pub(super) fn of_range(term: u64, events: Range<Sequence>) -> Option<u64> {
    const MAX_EVENTS: Sequence = 1 << LENGTH_BITS;
    let count = events.end - events.start;
    if !(1..=MAX_EVENTS).contains(&count) {
        return None;
    }
    let last_offset = (count - 1).cast_unsigned();
    // Only the low bits of the first sequence fit into a lease.
    let first = events.start.cast_unsigned() % (1 << FIRST_BITS);
    Some(term << TERM_SHIFT | IS_RANGE | first << LENGTH_BITS | last_offset)
}

pub(super) fn term_of(lease: u64) -> u64 {
    lease >> TERM_SHIFT
}

/// Whether the number `lease` encodes a range of events that includes `sequence`.
pub(super) fn covers(lease: u64, sequence: Sequence) -> bool {
    if lease & IS_RANGE == 0 {
        return false;
    }
    let low_bits_of_first = (lease >> LENGTH_BITS) % (1 << FIRST_BITS);
    let last_offset = lease % (1 << LENGTH_BITS);
    // The lease has only the low bits of the range's first sequence, so subtract modulo `1 << FIRST_BITS`.
    let offset = sequence.cast_unsigned().wrapping_sub(low_bits_of_first) % (1 << FIRST_BITS);
    offset <= last_offset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_lease_covers_exactly_its_events() {
        for events in [0..1, 7..263, (3 << FIRST_BITS) - 2..(3 << FIRST_BITS) + 2] {
            let lease = of_range(9, events.clone()).expect("short enough");
            let near = events.start - 20_000..events.end + 20_000;
            assert!(term_of(lease) == 9 && near.filter(|it| covers(lease, *it)).eq(events));
        }
        assert_eq!((of_range(9, 0..257), covers(counted(9, IS_RANGE), 0)), (None, false));
    }
}
