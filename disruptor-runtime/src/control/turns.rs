//! Counts the producers that wait for room without a claim. `producer::give_way` says why.

use crate::sync::{Ordering, Tally};

/// Counts the waits without a claim. All accesses are `Relaxed`: a stale value only costs somebody a turn.
#[derive(Debug, Default)]
pub(crate) struct Turns {
    begun: Tally,
    ended: Tally,
    /// The slots that the current waits need.
    slots: Tally,
    /// The complement of the oldest wait's ticket, or 0 from the end of that wait until another one polls.
    oldest: Tally,
}

impl Turns {
    /// Returns the wait's ticket.
    pub(crate) fn begin(&self, slots: usize) -> u64 {
        self.slots.fetch_add(slots as u64, Ordering::Relaxed);
        self.begun.fetch_add(1, Ordering::Relaxed)
    }

    /// Records that the wait with this ticket goes on.
    pub(crate) fn renew(&self, ticket: u64) {
        if self.oldest.load(Ordering::Relaxed) < !ticket {
            self.oldest.fetch_max(!ticket, Ordering::Relaxed);
        }
    }

    pub(crate) fn end(&self, ticket: u64, slots: usize) {
        let _ = self.oldest.compare_exchange(!ticket, 0, Ordering::Relaxed, Ordering::Relaxed);
        self.ended.fetch_add(1, Ordering::Relaxed);
        self.slots.fetch_sub(slots as u64, Ordering::Relaxed);
    }

    pub(crate) fn next_ticket(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// Whether a wait with an earlier ticket goes on. The count alone includes later, shorter waits.
    pub(crate) fn has_earlier(&self, ticket: u64) -> bool {
        self.ended.load(Ordering::Relaxed) < ticket || !self.oldest.load(Ordering::Relaxed) < ticket
    }

    pub(crate) fn slots(&self) -> usize {
        self.slots.load(Ordering::Relaxed) as usize
    }
}

/// A wait without a claim, which ends when this is dropped.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    ticket: u64,
    slots: usize,
}

impl<'a> Turn<'a> {
    pub(crate) fn begin(turns: &'a Turns, slots: usize) -> Self {
        Self { turns, ticket: turns.begin(slots), slots }
    }

    pub(crate) fn renew(&self) {
        self.turns.renew(self.ticket);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.turns.end(self.ticket, self.slots);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_later_wait_is_not_taken_for_that_of_an_earlier_one() {
        let turns = Turns::default();
        let long = Turn::begin(&turns, 4);
        long.renew();
        let ticket = turns.next_ticket();
        Turn::begin(&turns, 1).renew();
        assert!(turns.has_earlier(ticket));
        let later = Turn::begin(&turns, 2);
        drop(long);
        later.renew();
        assert_eq!((turns.has_earlier(ticket), turns.slots()), (false, 2));
    }
}
