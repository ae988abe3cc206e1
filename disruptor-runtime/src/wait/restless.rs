//! A wait strategy that never lets the stage pause, for tests.

use super::{Idle, Wait};

/// Always polls again at once.
#[derive(Clone)]
pub(crate) struct Restless;

impl Wait for Restless {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        Idle::Look
    }

    fn gathers(&self) -> bool {
        false
    }
}
