//! The pending timers of a stage.

use std::collections::{BTreeMap, BTreeSet};

use crate::fields::Fields;

/// The due time of a stage that has no timer.
pub(crate) const NEVER: u64 = u64::MAX;

/// Timers fire in the order of their due times, and timers with the same due time in the order of their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Timers {
    due_by_id: BTreeMap<u64, u64>,
    queue: BTreeSet<(u64, u64)>,
    /// The first due time in `queue`, which is checked for every entry of the log.
    earliest: u64,
}

impl Default for Timers {
    fn default() -> Self {
        Self { due_by_id: BTreeMap::new(), queue: BTreeSet::new(), earliest: NEVER }
    }
}

impl Timers {
    #[inline(always)]
    pub(crate) fn earliest(&self) -> u64 {
        self.earliest
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }

    /// Returns the id and the due time of each timer.
    pub(crate) fn list(&self) -> &BTreeMap<u64, u64> {
        &self.due_by_id
    }

    pub(crate) fn due(&self, id: u64) -> Option<u64> {
        self.due_by_id.get(&id).copied()
    }

    pub(crate) fn set(&mut self, id: u64, due: u64) {
        if let Some(old) = self.due_by_id.insert(id, due) {
            self.queue.remove(&(old, id));
        }
        self.queue.insert((due, id));
        self.update_earliest();
    }

    pub(crate) fn cancel(&mut self, id: u64) -> bool {
        let Some(due) = self.due_by_id.remove(&id) else { return false };
        self.queue.remove(&(due, id));
        self.update_earliest();
        true
    }

    /// Removes the first timer that is due at `now`, and returns its id.
    pub(crate) fn pop(&mut self, now: u64) -> Option<u64> {
        let &(_, id) = self.queue.first().filter(|(due, _)| *due <= now && *due != NEVER)?;
        self.cancel(id);
        Some(id)
    }

    fn update_earliest(&mut self) {
        self.earliest = self.queue.first().map_or(NEVER, |(due, _)| *due);
    }

    pub(crate) fn encode(&self, into: &mut Vec<u8>) {
        into.extend((self.len() as u64).to_le_bytes());
        for (due, id) in &self.queue {
            into.extend(due.to_le_bytes());
            into.extend(id.to_le_bytes());
        }
    }

    pub(crate) fn decode(fields: &mut Fields<'_>) -> Option<Self> {
        let mut timers = Self::default();
        for _ in 0..fields.u64()? {
            let (due, id) = (fields.u64()?, fields.u64()?);
            timers.set(id, due);
        }
        Some(timers)
    }
}
