//! A wait strategy that parks, and moves the cost of the fence from the publishers to the waiter.

use super::{Idle, Wait};
use crate::sync::hint;

/// Spins for a few polls, then parks as [`Blocking`](super::Blocking) does. A fence is needed to order the
/// waiter's last poll with the next publication. With this strategy, the parking thread pays for that fence
/// instead of the publishers.
///
/// With `Blocking`, each publication costs a fence of about ten nanoseconds, even if no thread is parked.
/// With this strategy, a publication costs only one load of a word that hardly ever changes. In return, each
/// park takes one more system call (`membarrier`, Linux). That call also interrupts every core that is
/// running a thread of this process, for about a microsecond.
///
/// Choose it for streams that are busy most of the time and occasionally idle. Choose `Blocking` if the stage
/// parks between any two events, or if other cores must not be interrupted. No wake-up is lost. If the OS has
/// no `membarrier`, this behaves like `Blocking`. If the process enters a sandbox that rejects `membarrier`
/// after its pipeline has started, the waiter still parks, and also polls every millisecond.
///
/// LMAX's strategy of this name avoids taking the lock while no thread is parked. In this crate, `Blocking`
/// avoids the lock too. Neither `Blocking` nor `LiteBlocking` wakes a thread that is already waking up.
///
/// Publishing gets cheaper only if all blocking waiters on the same stage, or on the producers, use this
/// strategy. If even one of those waiters uses `Blocking`, the publisher must execute the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LiteBlocking {
    spins: u32,
}

impl LiteBlocking {
    /// Creates a wait strategy that spins for `spins` polls before it parks.
    #[must_use]
    pub const fn after(spins: u32) -> Self {
        Self { spins }
    }
}

impl Default for LiteBlocking {
    /// Spins for 100 polls.
    fn default() -> Self {
        Self::after(100)
    }
}

impl Wait for LiteBlocking {
    const BLOCKS: bool = true;
    const LITE: bool = true;

    #[inline]
    fn idle(&mut self, polls: u32) -> Idle {
        if polls < self.spins {
            hint::spin_loop();
            Idle::Look
        } else {
            Idle::Park(None)
        }
    }
}
