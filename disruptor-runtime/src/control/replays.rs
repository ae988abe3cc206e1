//! Which sequences a replay has published, apart from those of a shared ring (see `Notes`).

use std::collections::BTreeMap;

use crate::Sequence;
use crate::sync::{Ordering, PoisonError, Tally, TallyMutex};

/// The replayed sequences. All accesses are `Relaxed`: a sequence is marked before it is published, and
/// whoever gets the event has acquired that publication.
#[derive(Debug, Default)]
pub(crate) struct Replays {
    /// All sequences below this are replayed. A replay into a new ring needs nothing else.
    leading: Tally,
    /// The sequence after the last one in `later`.
    later_end: Tally,
    /// The other runs of replayed sequences: the first of each, and the one after its last.
    later: TallyMutex<BTreeMap<Sequence, Sequence>>,
}

impl Replays {
    /// Marks a sequence that the caller has claimed and will publish.
    #[inline]
    pub(crate) fn mark(&self, sequence: Sequence, ring: usize) {
        // Only the owner of this sequence can find it here, so the store needs no comparison.
        if self.leading.load(Ordering::Relaxed) == sequence as u64 {
            return self.leading.store(sequence as u64 + 1, Ordering::Relaxed);
        }
        let mut later = self.later.lock().unwrap_or_else(PoisonError::into_inner);
        match later.range_mut(..sequence).next_back() {
            Some((_, end)) if *end == sequence => *end += 1,
            _ => drop(later.insert(sequence, sequence + 1)),
        }
        // With more runs than slots, every stage has passed the oldest one.
        if later.len() > ring {
            later.pop_first();
        }
        self.later_end.fetch_max(sequence as u64 + 1, Ordering::Relaxed);
    }

    /// No sequence from this one on is marked.
    pub(crate) fn end(&self) -> Sequence {
        self.leading.load(Ordering::Relaxed).max(self.later_end.load(Ordering::Relaxed)) as Sequence
    }

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        let is_in_later = || {
            let later = self.later.lock().unwrap_or_else(PoisonError::into_inner);
            later.range(..=sequence).next_back().is_some_and(|(_, end)| sequence < *end)
        };
        (sequence as u64) < self.leading.load(Ordering::Relaxed)
            || (sequence as u64) < self.later_end.load(Ordering::Relaxed) && is_in_later()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_sequences_are_replayed_and_old_runs_are_forgotten() {
        let replays = Replays::default();
        let marked = || (-1..20).filter(|sequence| replays.contains(*sequence)).collect::<Vec<_>>();
        [0, 1, 4, 3, 5, 9].into_iter().for_each(|sequence| replays.mark(sequence, 4));
        assert_eq!((marked(), replays.end()), (vec![0, 1, 3, 4, 5, 9], 10));
        [11, 13].into_iter().for_each(|sequence| replays.mark(sequence, 4));
        assert_eq!(marked(), [0, 1, 4, 5, 9, 11, 13]);
    }
}
