//! A wait strategy that sleeps.

use std::time::Duration;

use super::{Idle, Wait};
use crate::sync::{hint, thread};

/// Spins, then yields, then sleeps between polls. This strategy uses very little CPU time while idle, and
/// costs publishers nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sleeping {
    pause: Duration,
}

const SPINS: u32 = 100;
const YIELDS: u32 = 100;
/// The number of polls before the first sleep.
pub(super) const FIRST_PAUSE: u32 = SPINS + YIELDS;

impl Sleeping {
    /// Creates a strategy that sleeps for at least `pause` between polls. The kernel's timer slack adds to
    /// each sleep (50 µs or more on Linux). A stage may take four sleeps to notice that another thread has
    /// drained the pipeline.
    #[must_use]
    pub const fn with_pause(pause: Duration) -> Self {
        Self { pause }
    }
}

impl Default for Sleeping {
    /// Sleeps for 50 µs between polls.
    fn default() -> Self {
        Self::with_pause(Duration::from_micros(50))
    }
}

impl Wait for Sleeping {
    const BLOCKS: bool = false;
    const ONLY_SLEEPS: bool = true;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        if polls < SPINS {
            hint::spin_loop();
        } else if polls < FIRST_PAUSE {
            thread::yield_now();
        } else {
            thread::sleep(self.pause);
        }
        Idle::Look
    }
}
