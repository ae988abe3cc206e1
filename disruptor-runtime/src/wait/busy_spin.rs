//! A wait strategy that spins.

use super::{Idle, Wait, adaptive_yield};
use crate::sync::hint;

/// Polls twice as often as [`SpinHint`](super::SpinHint), because it gives the CPU a hint only at every other
/// poll. It occupies a core, and slows down its sibling hyper-thread a little more.
///
/// Use this strategy for threads that have a dedicated core. The thread yields after every 512 consecutive
/// empty polls, or after every 32 while it shares its core with other threads that spin or yield. If there
/// are more threads than cores, the yields ensure that no thread is starved. While they find no other thread,
/// they become up to 256 times as rare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BusySpin;

/// The number of empty polls between two yields. They take about as long as the 256 polls between the yields
/// of `SpinHint`. That is far longer than a yield takes on an otherwise idle core.
const POLLS_PER_YIELD: u32 = 1 << 9;

impl Wait for BusySpin {
    const BLOCKS: bool = false;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        adaptive_yield::yield_if_due(polls, POLLS_PER_YIELD);
        // Without any hint, a round trip between two close cores takes a fifth longer.
        if polls % 2 == 1 {
            hint::spin_loop();
        }
        Idle::Look
    }
}
