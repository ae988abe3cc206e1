//! The pending timers of a stream, ordered by sequence and by due time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use disruptor_runtime::Sequence;

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Each timer's due time and stored event.
    by_sequence: BTreeMap<Sequence, (SystemTime, Box<[u8]>)>,
    by_due: BTreeSet<(SystemTime, Sequence)>,
}

impl Schedule {
    pub(super) fn len(&self) -> usize {
        self.by_sequence.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_sequence.is_empty()
    }

    /// Adds a timer, or replaces the one with this sequence.
    pub(super) fn insert(&mut self, sequence: Sequence, due: SystemTime, stored: Box<[u8]>) {
        // A replaced timer may have another due time, which must not stay in `by_due`.
        self.remove(sequence);
        self.by_sequence.insert(sequence, (due, stored));
        self.by_due.insert((due, sequence));
    }

    pub(super) fn remove(&mut self, sequence: Sequence) {
        if let Some((due, _)) = self.by_sequence.remove(&sequence) {
            self.by_due.remove(&(due, sequence));
        }
    }

    /// Removes the timers from this sequence on.
    pub(super) fn remove_from(&mut self, first: Sequence) {
        for (sequence, (due, _)) in self.by_sequence.split_off(&first) {
            self.by_due.remove(&(due, sequence));
        }
    }

    /// Returns the stored events in the order of their sequences.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Sequence, &[u8])> {
        self.by_sequence.iter().map(|(sequence, (_, stored))| (*sequence, &**stored))
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.by_due.first().map(|(due, _)| *due)
    }

    /// Returns copies of the timers that are due, in the order of their sequences.
    pub(super) fn due(&self, now: SystemTime) -> Vec<(Sequence, Box<[u8]>)> {
        let mut timers = Vec::new();
        // `Sequence::MAX` makes the range include every timer that is due exactly at `now`.
        for (_, sequence) in self.by_due.range(..=(now, Sequence::MAX)) {
            let (_, stored) = &self.by_sequence[sequence];
            timers.push((*sequence, stored.clone()));
        }
        timers.sort_unstable_by_key(|(sequence, _)| *sequence);
        timers
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn both_orders_follow_replacements_and_removals() {
        let at = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
        let mut schedule = Schedule::default();
        for (sequence, due) in [(1, 1), (2, 30), (3, 20), (4, 2), (5, 3), (1, 40)] {
            schedule.insert(sequence, at(due), Box::default());
        }
        schedule.remove(4);
        schedule.remove_from(5);
        assert_eq!(schedule.next_due(), Some(at(20)));
        assert_eq!(schedule.due(at(30)).iter().map(|it| it.0).collect::<Vec<_>>(), [2, 3]);
    }
}
