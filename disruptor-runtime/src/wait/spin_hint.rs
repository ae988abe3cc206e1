//! A wait strategy that spins with a hint to the CPU.

use super::{Idle, Wait, adaptive_yield};
use crate::sync::hint;

/// Tells the CPU before each poll that this is a spin loop ([`std::hint::spin_loop`]: `PAUSE`, `YIELD`).
///
/// It polls less often than [`BusySpin`](super::BusySpin), because the hint takes 10 to 140 cycles. In
/// return, it leaves the core's execution units and power budget to the sibling hyper-thread, and causes less
/// traffic on the word's cache line.
///
/// Use this strategy for threads that have a dedicated core. The thread yields after every 256 consecutive
/// empty polls, or after every 16 while it shares its core with other threads that spin or yield. While the
/// yields find no other thread, they become up to 256 times as rare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpinHint;

const POLLS_PER_YIELD: u32 = 1 << 8;

impl Wait for SpinHint {
    const BLOCKS: bool = false;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        if !adaptive_yield::yield_if_due(polls, POLLS_PER_YIELD) {
            hint::spin_loop();
        }
        Idle::Look
    }
}
