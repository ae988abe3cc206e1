//! Reserves and frees the memory for a group's open events.

use super::{GroupState, RESERVATION_STEP_EVENTS};

/// An estimate of the dispatcher's memory for one open event with its own key.
const OPEN_EVENT_BYTES: usize = 240;

impl GroupState {
    /// Whether the group may read another event from the stream.
    pub(in crate::group) fn has_room(&self) -> bool {
        self.dispatcher.open_events() < self.room.min(self.options.max_pending as usize)
    }

    /// Grows the dispatcher's reservation if it is full. Returns whether the group may read another event.
    pub(super) fn make_room(&mut self) -> bool {
        while self.dispatcher.open_events() >= self.room
            && self.room < self.options.max_pending as usize
            && self.memory.try_resize((self.room + RESERVATION_STEP_EVENTS) * OPEN_EVENT_BYTES)
        {
            self.room += RESERVATION_STEP_EVENTS;
        }
        self.has_room()
    }

    /// Frees the memory and the files that the group needs only while workers are busy.
    pub(in crate::group) fn release(&mut self) {
        self.events.release();
        self.dispatcher.shrink();
        self.unresolved.shrink_to_fit();
        let open = self.dispatcher.open_events();
        // Leave room for at least one more event, but keep memory reserved only for the open ones.
        self.room = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }
}
