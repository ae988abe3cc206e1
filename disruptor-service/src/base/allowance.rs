//! Counts a table of a service against the memory budget, and says how large it may get.

use disruptor_engine::memory::{Account, Reservation, Use};

/// The reservation follows the table in steps of this size, so that most batches don't take the budget's
/// lock.
const STEP_BYTES: usize = 64 << 10;

/// However many tables share the budget, each may have this much.
const MIN_BYTES: usize = 256 << 10;

/// A table may have half of what the others leave of their common share, so together they stay within it.
/// The rest of the budget doesn't matter, because a short burst of requests mustn't cost stored replies.
#[derive(Debug)]
pub(crate) struct Allowance {
    reservation: Reservation,
    purpose: Use,
    /// The limit that also holds without a budget.
    ceiling: usize,
    limit: usize,
}

impl Allowance {
    pub(crate) fn new(account: &Account, purpose: Use, ceiling: usize) -> Self {
        let mut allowance = Self { reservation: account.empty(purpose), purpose, ceiling, limit: 0 };
        allowance.update(0);
        allowance
    }

    /// Records the table's size, and returns its limit.
    #[inline]
    pub(crate) fn count(&mut self, bytes: usize) -> usize {
        let reserved = self.reservation.bytes();
        if bytes.abs_diff(reserved) >= STEP_BYTES || bytes > self.limit || (bytes == 0 && reserved > 0) {
            self.update(bytes);
        }
        self.limit
    }

    #[cold]
    fn update(&mut self, bytes: usize) {
        self.reservation.resize(bytes);
        let account = self.reservation.account();
        let used_by_others = account.used(self.purpose).saturating_sub(bytes);
        let left = account.share(self.purpose).saturating_sub(used_by_others);
        self.limit = (left / 2).clamp(MIN_BYTES, self.ceiling);
    }

    /// Reports that the limit has cost a client something.
    pub(crate) fn note_shortage(&self) {
        self.reservation.account().note_shortage(self.purpose);
    }
}

#[cfg(test)]
mod tests {
    use disruptor_engine::memory::Budget;

    use super::*;

    #[test]
    fn tables_that_grow_to_their_limits_stay_within_their_share() {
        let account = Budget::new(256 << 20).account("a");
        let mut tables = [(); 5].map(|()| Allowance::new(&account, Use::Replies, usize::MAX));
        for table in &mut tables {
            let limit = table.count(STEP_BYTES);
            assert_eq!(table.count(limit), limit);
        }
        let share = account.share(Use::Replies);
        assert!((share / 2..share).contains(&account.used(Use::Replies)));
        for table in &mut tables {
            table.count(0);
        }
        assert_eq!(account.used(Use::Replies), 0);
    }
}
