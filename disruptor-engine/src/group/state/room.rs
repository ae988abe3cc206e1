//! Reserves and frees the memory for a group's open events.
//!
//! The memory budget and the group's option `max_pending` limit the number of these events.

use super::{GroupState, RESERVATION_STEP_EVENTS};
use crate::memory::Use;

/// An estimate of the dispatcher's memory for one open event with its own key.
const OPEN_EVENT_BYTES: usize = 240;

impl GroupState {
    /// Whether the group may read another event from the stream.
    pub(in crate::group) fn has_room(&self) -> bool {
        self.dispatcher.open_events() < self.budgeted_events.min(self.options.max_pending as usize)
    }

    /// Like `has_room`, but first reserves more memory if the open events have used theirs up.
    pub(super) fn make_room(&mut self) -> bool {
        let max_pending = self.options.max_pending as usize;
        // The first step is always granted, but it counts too.
        self.memory.resize(self.budgeted_events * OPEN_EVENT_BYTES);
        while self.dispatcher.open_events() >= self.budgeted_events && self.budgeted_events < max_pending {
            let raised_limit = self.budgeted_events + RESERVATION_STEP_EVENTS;
            if !self.memory.try_resize(raised_limit * OPEN_EVENT_BYTES) {
                self.memory.account().note_shortage(Use::Leases);
                break;
            }
            self.budgeted_events = raised_limit;
        }
        self.has_room()
    }

    /// Frees the memory and the files that the group needs only while workers are busy.
    pub(in crate::group) fn release_memory(&mut self) {
        self.events.release();
        self.dispatcher.shrink();
        self.not_in_dispatcher.shrink_to_fit();
        let open = self.dispatcher.open_events();
        // Keep the limit above `open`, so that the group can read another event even if no memory is left.
        self.budgeted_events = (open + 1).next_multiple_of(RESERVATION_STEP_EVENTS);
        self.memory.resize(open * OPEN_EVENT_BYTES);
    }
}
