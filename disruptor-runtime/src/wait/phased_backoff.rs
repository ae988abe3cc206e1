//! A wait strategy with phases.

use std::time::Duration;

use super::sleeping::FIRST_PAUSE;
use super::{Idle, Sleeping, Wait, adaptive_yield};
use crate::sync::hint;

/// Spins, then yields, then falls back to its last phase. With [`Sleeping`] as the last phase it is a
/// pipeline's default.
///
/// With `Sleeping` as the last phase, the stage parks once no event has arrived for 100 sleeps, which take
/// about 10 ms. An idle stage then uses almost no CPU time, and wakes up faster than from a sleep. In return,
/// the producer must wake the stage when it publishes the first event after such an idle period. At other
/// times this strategy costs a single producer nothing. With several producers, each producer loads one word
/// per publication, without a fence. [`Sleeping`] on its own never parks, and costs the producers nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PhasedBackoff<Last = Sleeping> {
    spins: u32,
    yields: u32,
    /// The further spins of a thread whose core is free.
    free_spins: u32,
    /// The further spins of the current wait. They are fixed while it lasts, so that no later phase is skipped.
    extra_spins: u32,
    last: Last,
}

/// With these, a free core spins for 20 to 100 µs, depending on the CPU's hint. Its yields would last as long.
const FREE_SPINS: u32 = 1_900;

/// The number of sleeps, each followed by a poll, before it parks.
const PAUSES: u32 = 100;

/// The maximum duration of one park. Parks need a timeout because a wake-up can be missed: a publisher may
/// claim its slot just before the waiter parks, and publish much later. The first park lasts [`FIRST_DOZE`],
/// and each further park lasts twice as long. Such an event is therefore delayed by no more than the time
/// that the publisher took to write it.
const MAX_DOZE: Duration = Duration::from_millis(100);
const FIRST_DOZE: Duration = Duration::from_micros(50);

impl<Last> PhasedBackoff<Last> {
    /// Creates a backoff that ends in `last`.
    #[must_use]
    pub const fn before(last: Last) -> Self {
        Self { spins: 100, yields: 200, free_spins: FREE_SPINS, extra_spins: 0, last }
    }

    /// Sets the lengths of the first two phases, in polls. They then stay the same on a free core.
    #[must_use]
    pub fn phases(self, spins: u32, yields: u32) -> Self {
        Self { spins, yields, free_spins: 0, extra_spins: 0, ..self }
    }
}

impl Default for PhasedBackoff {
    /// Spins for 100 polls, yields for 200, then sleeps as [`Sleeping`] does. While its yields find no other
    /// thread, it spins for 2,000 polls.
    fn default() -> Self {
        Self::before(Sleeping::default())
    }
}

impl<Last: Wait> Wait for PhasedBackoff<Last> {
    const BLOCKS: bool = Last::BLOCKS;
    const LITE: bool = Last::LITE;
    const DOZES: bool = Last::ONLY_SLEEPS || Last::DOZES;
    const TIMES_OUT: bool = Last::TIMES_OUT;

    fn timeout_limit(&self) -> Option<Duration> {
        self.last.timeout_limit()
    }

    fn gathers(&self) -> bool {
        self.last.gathers()
    }

    fn gives_way(&self) -> bool {
        self.yields > 0 || self.last.gives_way()
    }

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        if polls == self.spins {
            self.extra_spins = if adaptive_yield::is_core_free() { self.free_spins } else { 0 };
        }
        let polls = polls.saturating_sub(self.extra_spins);
        if polls < self.spins {
            hint::spin_loop();
            Idle::Look
        } else if polls < self.spins.saturating_add(self.yields) {
            adaptive_yield::yield_and_time_it();
            Idle::Look
        } else if Self::DOZES
            && let first = self.spins.saturating_add(self.yields).max(FIRST_PAUSE).saturating_add(PAUSES)
            && let Some(dozes) = polls.checked_sub(first)
        {
            Idle::Park(Some((FIRST_DOZE * (1 << dozes.min(16))).min(MAX_DOZE)))
        } else {
            // Pass on the full poll count. If the last strategy counted from 0, it would repeat the spinning
            // and yielding that this strategy has already done.
            self.last.idle(polls)
        }
    }
}
