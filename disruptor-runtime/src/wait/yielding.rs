//! A wait strategy that yields its core.

use super::{Idle, Wait};
use crate::sync::{hint, thread};

/// Yields to other threads before each poll, optionally after a few polls of spinning.
///
/// Use this strategy when there are more threads than cores, or for throughput. While a stage yields, events
/// accumulate for its next batch, and the stage doesn't slow the producer down by polling the cursor's cache
/// line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Yielding {
    spins: u32,
}

impl Yielding {
    /// Creates a wait strategy that spins for `spins` polls before it first yields.
    #[must_use]
    pub const fn after(spins: u32) -> Self {
        Self { spins }
    }
}

impl Default for Yielding {
    /// The default doesn't spin, whereas LMAX's strategy of this name spins for 100 polls first. We measured
    /// 0, 3, 10, 30 and 100 spins with a chain of three stages on two cores. 0 spins were the fastest, and
    /// 100 the slowest.
    fn default() -> Self {
        Self::after(0)
    }
}

impl Wait for Yielding {
    const BLOCKS: bool = false;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        if polls < self.spins {
            hint::spin_loop()
        } else {
            thread::yield_now()
        }
        Idle::Look
    }

    fn gives_way(&self) -> bool {
        true
    }
}
