//! Encodes a group's state for a save, either whole or as its changes.

use std::time::SystemTime;

use super::GroupState;
use crate::group::dispatcher::Millis;
use crate::group::saved::Save;
use crate::group::stored::{self, Head};

/// A state up to this size fits into one block of the disk, so saving only its changes would gain nothing.
const MAX_SMALL_STATE_BYTES: usize = 4_000;

impl GroupState {
    /// Encodes the state for a save: only its changes if possible, and otherwise all of it. If the result
    /// isn't written, the caller must clear [`Dispatcher::changes`](super::Dispatcher::changes).
    pub(in crate::group) fn encode(&mut self) -> Save {
        self.encoded_version = self.version;
        let now = self.now();
        let time = SystemTime::now();
        let head = self.head();
        // All saves of changes together may write at most as many bytes as the last whole state had.
        if let Some(changes) = self.encode_changes(&head, now, time)
            && changes.len() <= self.change_bytes_left
        {
            self.change_bytes_left -= changes.len();
            return Save::Changes(changes);
        }
        let unresolved_oldest_first = self.unresolved.iter().rev().copied();
        let open = self.dispatcher.states().chain(unresolved_oldest_first);
        let whole = stored::encode(&head, open, now, time);
        self.reset_changes(&whole);
        Save::Whole(whole)
    }

    fn head(&self) -> Head {
        Head {
            options: self.options.clone(),
            counts: self.dispatcher.counts,
            run: self.run,
            sealed: self.sealed.clone(),
            frontier: self.dispatcher.frontier,
        }
    }

    /// Forgets the tracked changes, because the encoded `whole` state includes them. A large state becomes
    /// the new base, so that later saves can write only what has changed since.
    fn reset_changes(&mut self, whole: &[u8]) {
        self.dispatcher.changes = None;
        let dispatcher_has_all_events = self.unresolved.is_empty();
        if whole.len() > MAX_SMALL_STATE_BYTES && dispatcher_has_all_events {
            self.base_hash = stored::hash(whole);
            self.change_bytes_left = whole.len();
            self.dispatcher.track_changes();
        }
    }

    /// Encodes the changes since the base, which is the state that was last saved whole. Returns `None` if
    /// the whole state must be saved instead.
    fn encode_changes(&self, head: &Head, now: Millis, time: SystemTime) -> Option<Vec<u8>> {
        let changes = self.dispatcher.changes.as_ref()?;
        // Once all events of the base are finished, the base only holds back retention, so it is replaced.
        let base_frontier = changes.frontier;
        let is_base_finished = self.dispatcher.position() >= base_frontier;
        if is_base_finished || self.core.notes.saves_whole_groups() {
            return None;
        }
        let new_entries = stored::encode(head, self.dispatcher.changed_states(changes), now, time);
        Some(stored::encode_changes(self.base_hash, &changes.sequences, &new_entries))
    }
}
