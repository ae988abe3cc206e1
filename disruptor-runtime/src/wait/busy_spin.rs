//! A wait strategy that spins.

use super::{Idle, Wait, adaptive_yield};

/// Polls again immediately. This gives the lowest latency, but occupies a core and slows down its sibling
/// hyper-thread ([`SpinHint`](super::SpinHint) slows it less).
///
/// Use it for threads that have a dedicated core. Every 1024th consecutive empty poll yields to another
/// thread; every 64th does while the core is shared with other threads that spin or yield. With more threads
/// than cores they take turns, so that none of them stalls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BusySpin;

/// A poll without a hint takes a few nanoseconds. 1024 of them take about as long as the 256 of `SpinHint`,
/// and far longer than a yield when no other thread is runnable.
const POLLS_PER_YIELD: u32 = 1 << 10;

impl Wait for BusySpin {
    const BLOCKS: bool = false;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        adaptive_yield::yield_if_due(polls, POLLS_PER_YIELD);
        Idle::Look
    }
}
