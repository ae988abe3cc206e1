//! Counts the producers that wait for room without a claim. `producer::give_way` says why.

use crate::sync::{Ordering, Tally};

/// Counts the waits without a claim. All accesses are `Relaxed`: a stale value only costs somebody a turn.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    begun: Tally,
    ended: Tally,
    /// The slots that the current waits need.
    slots: Tally,
}

impl Turns {
    pub(crate) fn begin(&self, slots: usize) {
        self.slots.fetch_add(slots as u64, Ordering::Relaxed);
        self.begun.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn end(&self, slots: usize) {
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.slots.fetch_sub(slots as u64, Ordering::Relaxed);
    }

    pub(crate) fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    pub(crate) fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    pub(crate) fn slots(&self) -> usize {
        self.slots.load(Ordering::Relaxed) as usize
    }
}

/// A wait without a claim, which ends when this is dropped.
pub(crate) struct Turn<'a>(&'a Turns, usize);

impl<'a> Turn<'a> {
    pub(crate) fn begin(turns: &'a Turns, slots: usize) -> Self {
        turns.begin(slots);
        Self(turns, slots)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.end(self.1);
    }
}
