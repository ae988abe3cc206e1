//! The number that identifies a pull.
//!
//! A lease has 53 bits, which JavaScript reads exactly. The upper 24 are the id of its
//! [run](super::stored::Run), the period in which the group handed it out. The rest is either a counter, or
//! the range of events that the pull delivered. If a crash makes the group forget a delivery, such a *range
//! lease* still proves which events the worker has got. So its pull needn't wait for the disk.

use std::ops::Range;

use disruptor_runtime::Sequence;

pub(super) const RUN_BITS: u32 = 24;

/// A range is stored as the low bits of its first sequence, and its length minus one.
const FIRST_BITS: u32 = 20;
const LENGTH_BITS: u32 = 8;

/// Marks a range lease. Counters stay below this value.
const IS_RANGE: u64 = 1 << (FIRST_BITS + LENGTH_BITS);
const RUN_SHIFT: u32 = FIRST_BITS + LENGTH_BITS + 1;

const _: () = assert!(RUN_BITS + RUN_SHIFT == f64::MANTISSA_DIGITS);

/// Returns the lease that consists of a run's id and a counter.
pub(super) fn counted(run: u64, counter: u64) -> u64 {
    // The counter wraps around below the bit `IS_RANGE`, so that this never looks like a range lease.
    run << RUN_SHIFT | (counter % IS_RANGE)
}

/// Returns the range lease for these events. Returns `None` if there are none, or more than 256.
pub(super) fn of_range(run: u64, events: Range<Sequence>) -> Option<u64> {
    let last_offset = u64::try_from(events.end - events.start - 1).ok()?;
    if last_offset >= 1 << LENGTH_BITS {
        return None;
    }
    // Only the low bits of the first sequence fit into a lease.
    let first = events.start.cast_unsigned() % (1 << FIRST_BITS);
    // From the highest bits to the lowest: the run, the flag, the first event, and the last event's offset.
    Some(run << RUN_SHIFT | IS_RANGE | first << LENGTH_BITS | last_offset)
}

pub(super) fn run_of(lease: u64) -> u64 {
    lease >> RUN_SHIFT
}

/// Whether this is a range lease that includes the event.
pub(super) fn covers(lease: u64, sequence: Sequence) -> bool {
    if lease & IS_RANGE == 0 {
        return false;
    }
    // Unpack the two fields that `of_range` has packed.
    let first = (lease >> LENGTH_BITS) % (1 << FIRST_BITS);
    let last_offset = lease % (1 << LENGTH_BITS);
    // `first` has only the low bits of the first sequence, so the event's offset from it is computed in
    // those bits too.
    let offset = sequence.cast_unsigned().wrapping_sub(first) % (1 << FIRST_BITS);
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
            assert!(run_of(lease) == 9 && near.filter(|it| covers(lease, *it)).eq(events));
        }
        assert_eq!((of_range(9, 0..257), covers(counted(9, IS_RANGE), 0)), (None, false));
    }
}
