//! A wait strategy that parks.

use super::{Idle, Wait};
use crate::sync::hint;

/// Spins for a few polls, then parks until a publisher wakes it.
///
/// This strategy uses no CPU time while idle. A stage parks in the same way whether it waits for the
/// producers or for another stage. The producers or upstream stages that it waits for execute a fence on each
/// publication. They also make a system call if a waiter is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocking {
    spins: u32,
}

impl Blocking {
    /// Creates a wait strategy that spins for `spins` polls before it parks.
    #[must_use]
    pub const fn after(spins: u32) -> Self {
        Self { spins }
    }
}

impl Default for Blocking {
    /// Spins for 100 polls.
    fn default() -> Self {
        Self::after(100)
    }
}

impl Wait for Blocking {
    const BLOCKS: bool = true;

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
