//! Encodes a group's state for a save, either whole or as its changes.
//!
//! The *base* is the state that was last saved whole. A save of changes holds everything that has changed
//! since the base. *Open* events are those that the group has read, but hasn't finished, and the *frontier*
//! is the first event that it hasn't read. The *dispatcher* holds the open events, except for the
//! *unresolved* ones, which were loaded from a save and haven't been read from the stream again.

use std::time::SystemTime;

use super::GroupState;
use crate::group::dispatcher::Millis;
use crate::group::saved::Save;
use crate::group::stored::{self, Head};

/// A state up to this size fits into one block of the disk, so saving only its changes would gain nothing.
const MAX_SMALL_STATE_BYTES: usize = 4_000;

impl GroupState {
    /// Encodes the state for a save: only its changes if possible, and otherwise all of it. If the result
    /// isn't written, the caller must clear [`Dispatcher::changes`](super::Dispatcher::changes), so that the
    /// next save is whole. Otherwise later changes could refer to a base that isn't on disk.
    pub(in crate::group) fn encode(&mut self) -> Save {
        // Record that a save of this version has begun.
        self.encoded_version = self.version;
        // The events' deadlines are on the dispatcher's clock, which a restart resets. So the encoding needs
        // the current time on both that clock and the system's.
        let now = self.now();
        let time = SystemTime::now();
        let head = self.head();
        // Together, the saves of changes since the base may write at most as many bytes as the base has.
        // After that, the state is saved whole again.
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

    /// Forgets the tracked changes, because the encoded `whole` state includes them. If that state is large,
    /// tracking begins again with it as the base. Otherwise tracking stays off, so the next save is whole
    /// too.
    fn reset_changes(&mut self, whole: &[u8]) {
        self.dispatcher.changes = None;
        // Only the dispatcher tracks changes, so it would miss those of unresolved events.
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
        // `changes` is `None` if there is no base to refer to.
        let changes = self.dispatcher.changes.as_ref()?;
        // Once all events of the base are finished, the base only holds back retention, so it is replaced.
        let base_frontier = changes.frontier;
        let is_base_finished = self.dispatcher.position() >= base_frontier;
        // `saves_whole_groups` is set while a replica runs an earlier release, which ignores saved changes.
        if is_base_finished || self.core.notes.saves_whole_groups() {
            return None;
        }
        let new_entries = stored::encode(head, self.dispatcher.changed_states(changes), now, time);
        Some(stored::encode_changes(self.base_hash, &changes.sequences, &new_entries))
    }
}
