//! Reserves and frees the memory for a group's open events.
//!
//! An event is *open* once the group has read it from the stream, until the group has finished it. The
//! dispatcher lists the open events. `room` is how many of them the memory budget allows, and the group's
//! option `max_pending` limits them too.

use super::{GroupState, RESERVATION_STEP_EVENTS};

/// An estimate of the dispatcher's memory for one open event with its own key.
const OPEN_EVENT_BYTES: usize = 240;

impl GroupState {
    /// Whether the group may read another event from the stream.
    pub(in crate::group) fn has_room(&self) -> bool {
        self.dispatcher.open_events() < self.room.min(self.options.max_pending as usize)
    }

    /// If the open events have used up `room`, reserves memory for more, as far as the budget and
    /// `max_pending` allow. Returns whether the group may read another event.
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
        // Reserve memory only for the open events, but round `room` up beyond them. The group can then read
        // at least one more event, even if the budget is exhausted.
        self.room = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }
}
