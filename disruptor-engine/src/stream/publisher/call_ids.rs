//! The ids of one call of a publishing method: which of them are duplicates, and how the new ones are added
//! to the stream's ids.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::MutexGuard;

use disruptor_runtime::Sequence;

use crate::lock::lock;
use crate::stream::StreamCore;
use crate::stream::ids::Ids;
use crate::stream::old_ids::Bookmark;
use crate::{Message, PublishError};

/// This many of a call's new ids are searched one by one, which needs no memory. Later ones go into a set.
const MAX_SEARCHED_IDS: usize = 16;

/// An id that the stream doesn't know yet.
struct NewId<'a> {
    id: &'a str,
    /// The index of its event among those that the call publishes.
    index: usize,
    /// A hash of the message. A later request that has this id as its idempotency key is compared with it.
    digest: u64,
}

/// The ids of the messages of one call.
pub(super) struct CallIds<'a> {
    pub(super) core: &'a StreamCore,
    new_ids: Vec<NewId<'a>>,
    /// The ids in `new_ids` after the first `MAX_SEARCHED_IDS`.
    later_ids: BTreeSet<&'a str>,
    /// The stream's ids, which are locked from the first message that has an id. That prevents another
    /// publisher from adding the same id before this event is published.
    stream_ids: Option<MutexGuard<'a, Ids>>,
    bookmark: Bookmark,
    /// The highest sequence among the stored events that this call's messages duplicate. The stream may have
    /// those events in another order than the call, and the receipt must cover all of them.
    pub(super) last_duplicate: Option<Sequence>,
}

impl<'a> CallIds<'a> {
    #[inline]
    pub(super) fn new(core: &'a StreamCore) -> Self {
        Self {
            core,
            new_ids: Vec::new(),
            later_ids: BTreeSet::new(),
            stream_ids: None,
            bookmark: None,
            last_duplicate: None,
        }
    }

    /// Records the id of a message as new, or returns false if the message is a duplicate. `index` is the
    /// place that its event gets among those that the call publishes.
    #[inline]
    pub(super) fn insert(
        &mut self,
        id: &'a str,
        index: usize,
        message: &Message<'_>,
    ) -> Result<bool, PublishError> {
        let core = self.core;
        let stream_ids = self.stream_ids.get_or_insert_with(|| lock(&core.ids));
        core.recall(stream_ids, id, &mut self.bookmark)?;
        if let Some(sequence) = stream_ids.find(id) {
            self.last_duplicate = self.last_duplicate.max(Some(sequence));
            return Ok(false);
        }
        let repeats_early_id = self.new_ids.iter().take(MAX_SEARCHED_IDS).any(|new| new.id == id);
        if repeats_early_id || (self.new_ids.len() >= MAX_SEARCHED_IDS && !self.later_ids.insert(id)) {
            return Ok(false);
        }

        self.new_ids.push(NewId { id, index, digest: message.digest() });
        Ok(true)
    }

    /// Reserves memory for the new ids, if there are any. If the budget has no room, this evicts the ids
    /// that the table doesn't need, and fails if that frees nothing.
    #[inline]
    pub(super) fn make_room(&mut self) -> Result<(), PublishError> {
        let core = self.core;
        if let Some(ids) = &mut self.stream_ids
            && !self.new_ids.is_empty()
        {
            ids.make_room(|| core.evictable_ids_end())?;
        }
        Ok(())
    }

    /// Adds the new ids to the stream's. `first` is the first event that the call has published, if any.
    #[inline]
    pub(super) fn add_and_unlock(self, first: Option<Sequence>) {
        if let Some(mut ids) = self.stream_ids
            && let Some(first) = first
        {
            for NewId { id, index, digest } in self.new_ids {
                ids.add(id, first + index as Sequence, digest);
            }
        }
    }

    /// Adds the new ids of one part of the call to the stream's ids. A call with more events than the queue
    /// holds is published in parts. This part has the events with these `indexes`, and begins at the sequence
    /// `first`.
    pub(super) fn add_part(&mut self, indexes: Range<usize>, first: Sequence) {
        let Some(ids) = &mut self.stream_ids else { return };
        let in_earlier_parts = self.new_ids.partition_point(|new| new.index < indexes.start);
        for new in self.new_ids[in_earlier_parts..].iter().take_while(|new| new.index < indexes.end) {
            let index_in_part = new.index - indexes.start;
            ids.add(new.id, first + index_in_part as Sequence, new.digest);
        }
    }
}
