//! Encodes a group's state for a save, either whole or as its changes.

use std::time::SystemTime;

use super::GroupState;
use crate::group::dispatcher::Millis;
use crate::group::saved::Save;
use crate::group::stored::{self, Head};

/// A state up to this size fits into one block of the disk, so saving only its changes would gain nothing.
const MAX_SMALL_STATE_BYTES: usize = 4_000;

/// Returns what a save costs, in bytes. Similar events take hardly any room, but encoding visits each of
/// them.
fn cost(encoded: &[u8], events: usize) -> usize {
    const BYTES_PER_VISIT: usize = 4;
    encoded.len().max(events * BYTES_PER_VISIT)
}

impl GroupState {
    /// Encodes the state for a save: either whole, or only its changes since the last whole save.
    ///
    /// If the caller fails to write the result, it must clear
    /// [`Dispatcher::changes`](super::Dispatcher::changes), which makes the next save whole. Otherwise later
    /// changes could refer to a whole save that isn't on disk.
    pub(in crate::group) fn encode(&mut self) -> Save {
        self.encoded_version = self.version;
        // Deadlines are on the dispatcher's clock, which a restart resets. So save the system time too.
        let dispatcher_now = self.now();
        let system_now = SystemTime::now();
        let head = Head {
            options: self.options.clone(),
            counts: self.dispatcher.counts,
            term: self.term,
            sealed_terms: self.sealed_terms.clone(),
            frontier: self.dispatcher.frontier,
        };
        // Since the last whole save, all saves of changes together may cost as much as that save. Beyond
        // that, save the whole state again. Later saves repeat these changes, so there must be room for
        // several.
        if let Some((changes, cost)) = self.encode_changes(&head, dispatcher_now, system_now)
            && 4 * cost <= self.change_bytes_left
        {
            self.change_bytes_left -= cost;
            return Save::Changes(changes);
        }
        let remaining_oldest_first = self.not_in_dispatcher.iter().rev().copied();
        let open = self.dispatcher.states().chain(remaining_oldest_first);
        let whole = stored::encode(&head, open, dispatcher_now, system_now);
        self.reset_changes(&whole);
        Save::Whole(whole)
    }

    /// Forgets the tracked changes, because the encoded `whole` state includes them. If possible, begins to
    /// track the changes since `whole`, so that later saves can write only those.
    fn reset_changes(&mut self, whole: &[u8]) {
        self.dispatcher.changes = None;
        // The dispatcher tracks the changes, and would miss any change to an event in `not_in_dispatcher`.
        let dispatcher_has_all_events = self.not_in_dispatcher.is_empty();
        // A small state is as cheap to save whole as its changes would be.
        let cost = cost(whole, self.dispatcher.open_events());
        if cost > MAX_SMALL_STATE_BYTES && dispatcher_has_all_events {
            self.base_hash = stored::hash(whole);
            self.change_bytes_left = cost;
            self.dispatcher.track_changes();
        }
    }

    /// Encodes the changes since the base, which is the state that was last saved whole. Returns them
    /// with their [`cost`], or `None` if the whole state must be saved instead.
    fn encode_changes(&self, head: &Head, now: Millis, time: SystemTime) -> Option<(Vec<u8>, usize)> {
        // `changes` is `None` if there is no base to refer to.
        let changes = self.dispatcher.changes.as_ref()?;
        // Once all events below `base_frontier` are finished, the base only holds back retention. So replace
        // it with a whole save.
        if self.dispatcher.position() >= changes.base_frontier {
            return None;
        }
        let mut events = 0;
        let changed = self.dispatcher.changed_states(changes).inspect(|_| events += 1);
        let new_entries = stored::encode(head, changed, now, time);
        let encoded = stored::encode_changes(self.base_hash, &changes.sequences, &new_entries);
        let cost = cost(&encoded, events + changes.sequences.len());
        Some((encoded, cost))
    }
}
