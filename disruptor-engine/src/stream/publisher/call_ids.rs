//! The ids of one call: which of them are duplicates, and how the new ones are added to the stream's ids.
//!
//! A *call* is one call of a publisher's method, with one or more messages, and not a call to a service.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::MutexGuard;

use disruptor_runtime::Sequence;

use crate::lock::lock;
use crate::stream::StreamCore;
use crate::stream::ids::Ids;
use crate::{Message, PublishError};

/// This many of a call's new ids are searched one by one, which needs no memory. Later ones go into a set.
const MAX_SEARCHED_IDS: usize = 16;

/// An id that the stream doesn't know yet.
pub(super) struct NewId<'a> {
    id: &'a str,
    /// The index of its event among those that the call publishes.
    index: usize,
    /// A hash of the message. A later request that has this id as its idempotency key is compared with it.
    digest: u64,
}

/// The ids of the messages of one call.
pub(super) struct CallIds<'a> {
    pub(super) core: &'a StreamCore,
    pub(super) new: Vec<NewId<'a>>,
    /// The ids in `new` after the first `MAX_SEARCHED_IDS`.
    pub(super) later: BTreeSet<&'a str>,
    /// The stream's ids, which are locked from the first message that has an id. That prevents another
    /// publisher from adding the same id before this event is published.
    pub(super) locked: Option<MutexGuard<'a, Ids>>,
    /// The highest sequence among the stored events that this call's messages duplicate. The stream may have
    /// those events in another order than the call, and the receipt must cover all of them.
    pub(super) last_duplicate: Option<Sequence>,
}

impl<'a> CallIds<'a> {
    /// Records the id of a message as new, or returns false if the message is a duplicate. `index` is the
    /// place that its event gets among those that the call publishes.
    #[inline]
    pub(super) fn insert(&mut self, id: &'a str, index: usize, message: &Message<'_>) -> bool {
        let core = self.core;
        let stream_ids = self.locked.get_or_insert_with(|| lock(&core.ids));
        if let Some(sequence) = stream_ids.find(id) {
            self.last_duplicate = Some(self.last_duplicate.map_or(sequence, |last| last.max(sequence)));
            return false;
        }
        // The id may also repeat within this call. The first few new ids are searched in `new`, so that a
        // small call allocates no set. All further ids are in the set `later`.
        let repeats_early_id = self.new.iter().take(MAX_SEARCHED_IDS).any(|new| new.id == id);
        if repeats_early_id {
            return false;
        }
        if self.new.len() >= MAX_SEARCHED_IDS {
            let repeats_later_id = !self.later.insert(id);
            if repeats_later_id {
                return false;
            }
        }
        self.new.push(NewId { id, index, digest: message.digest() });
        true
    }

    /// Reserves memory for the new ids, if there are any. If the budget has no room, this drops the stream's
    /// expired ids (see `end_of_id_window`), and fails if that frees nothing.
    #[inline]
    pub(super) fn make_room(&mut self) -> Result<(), PublishError> {
        let core = self.core;
        if let Some(ids) = &mut self.locked
            && !self.new.is_empty()
        {
            ids.make_room(|| core.end_of_id_window())?;
        }
        Ok(())
    }

    /// Adds the new ids to the stream's. `first` is the first event that the call has published, if any.
    #[inline]
    pub(super) fn add_and_unlock(self, first: Option<Sequence>) {
        if let Some(mut ids) = self.locked
            && let Some(first) = first
        {
            for NewId { id, index, digest } in self.new {
                ids.add(id, first + index as Sequence, digest);
            }
        }
    }

    /// Adds the new ids of one part of the call to the stream's ids. A call with more events than the queue
    /// holds is published in parts. This part has the events with these `indexes`, and begins at the sequence
    /// `first`.
    pub(super) fn add_part(&mut self, indexes: Range<usize>, first: Sequence) {
        let Some(ids) = &mut self.locked else { return };
        let in_earlier_parts = self.new.partition_point(|new| new.index < indexes.start);
        for new in self.new[in_earlier_parts..].iter().take_while(|new| new.index < indexes.end) {
            let index_in_part = new.index - indexes.start;
            ids.add(new.id, first + index_in_part as Sequence, new.digest);
        }
    }
}

impl StreamCore {
    /// Returns where the id window ends. An id expires once its event is `id_window` sequences before that.
    pub(super) fn end_of_id_window(&self) -> Sequence {
        let last_removed = self.tail().first_sequence().unwrap_or(0) - 1;
        // The end is normally the next sequence. Move it further if that is needed to expire the ids of the
        // events that retention has removed. A restart would forget those ids anyway, except for the ones
        // that the option `keep_ids` saves.
        let end_that_expires_removed = last_removed + self.options.id_window;
        self.next_sequence().max(end_that_expires_removed)
    }
}
