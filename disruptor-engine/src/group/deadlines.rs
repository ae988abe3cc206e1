//! When the leases and delays of a group's events end.
//!
//! The events of a pull share a deadline, and an ack only lowers that deadline's count. Its list may
//! therefore have stale entries, which readers detect by asking `deadline_of` for an event's present
//! deadline.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use disruptor_runtime::Sequence;

/// Milliseconds since the group was loaded.
pub(super) type Millis = u64;

/// A list is cleaned once it is longer than four times its count, plus this many entries.
const MAX_STALE_ENTRIES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeMap<Millis, Due>);

/// The events with one deadline.
#[derive(Debug, Default)]
struct Due {
    count: usize,
    /// Includes these events, and maybe stale entries.
    list: Vec<Sequence>,
}

impl Deadlines {
    pub(super) fn first(&self) -> Option<Millis> {
        self.0.keys().next().copied()
    }

    pub(super) fn insert(&mut self, until: Millis, sequence: Sequence) {
        let Due { count, list } = self.0.entry(until).or_default();
        *count += 1;
        list.push(sequence);
    }

    pub(super) fn decrement(&mut self, until: Millis, deadline_of: impl Fn(Sequence) -> Option<Millis>) {
        let Entry::Occupied(mut entry) = self.0.entry(until) else { panic!("no event is due at {until}") };
        let Due { count, list } = entry.get_mut();
        *count -= 1;
        if *count == 0 {
            entry.remove();
            return;
        }
        if list.len() > 4 * *count + MAX_STALE_ENTRIES {
            list.retain(|sequence| deadline_of(*sequence) == Some(until));
            // An event that has left this deadline and come back is listed twice.
            list.sort_unstable();
            list.dedup();
            list.shrink_to_fit();
        }
    }

    /// Returns the events whose time is up, in order.
    pub(super) fn due(&self, now: Millis, deadline_of: impl Fn(Sequence) -> Option<Millis>) -> Vec<Sequence> {
        let mut due = Vec::new();
        for (until, Due { list, .. }) in self.0.range(..=now) {
            due.extend(list.iter().copied().filter(|sequence| deadline_of(*sequence) == Some(*until)));
        }
        // An event that has left a deadline and come back to it is listed twice.
        due.sort_unstable();
        due.dedup();
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_that_have_moved_on_are_never_due_and_take_no_lasting_memory() {
        let mut deadlines = Deadlines::default();
        (0..10_000).for_each(|sequence| deadlines.insert(5, sequence));
        for finished in 0..9_999 {
            deadlines.decrement(5, |sequence| (sequence > finished).then_some(5));
        }
        assert!(deadlines.0[&5].list.len() <= 4 + MAX_STALE_ENTRIES);
        deadlines.insert(5, 9_998);
        let current = |sequence| (sequence >= 9_998).then_some(5);
        assert_eq!((deadlines.due(4, current), deadlines.due(5, current)), (vec![], vec![9_998, 9_999]));
        (0..2).for_each(|_| deadlines.decrement(5, current));
        assert_eq!(deadlines.first(), None);
    }
}
