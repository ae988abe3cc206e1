//! A wait strategy that yields its core.

use super::{Idle, Wait};
use crate::sync::{hint, thread};

/// Yields to other threads before each poll, optionally after a few polls of spinning.
///
/// Good when threads outnumber cores, and for throughput: while a stage yields, events accumulate for its
/// next batch, and the writer of the polled word keeps the word's cache line.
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
    /// Doesn't spin. LMAX's strategy of this name spins for 100 polls first. Of 0, 3, 10, 30 and 100 spins,
    /// 100 was the slowest for three stages in a row on two cores, and 0 the fastest.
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
