//! Reads the stream's events into the dispatcher, and skips those that are withheld or gone.

use std::hash::BuildHasher;
use std::sync::Arc;

use disruptor_runtime::Sequence;

use super::GroupState;
use crate::ConsumeError;
use crate::envelope::Event;
use crate::group::GroupError;
use crate::group::dispatcher::State;
use crate::registry::Named;
use crate::stream::batch::Batch;

/// An event that the group has just read from the stream.
pub(super) struct NewEvent {
    /// The hash of its key.
    pub(super) key: Option<u64>,
    pub(super) payload_bytes: usize,
}

#[inline(always)]
pub(super) fn decode(batch: &Batch, sequence: Sequence) -> Result<Event<'_>, ConsumeError> {
    let event = batch.get(sequence).and_then(|stored| Event::decode(sequence, stored));
    event.ok_or(ConsumeError::Envelope { sequence })
}

impl GroupState {
    /// Returns the consumer that the option `after` names, or `None` without that option. Fails if that
    /// consumer doesn't exist.
    pub(in crate::group) fn upstream(&self) -> Result<Option<Arc<Named>>, GroupError> {
        let find = |after: &String| {
            self.core.consumers.get(after).ok_or_else(|| GroupError::NoUpstream { after: after.clone() })
        };
        self.options.after.as_ref().map(find).transpose()
    }

    /// Runs an operation that reads events. Whenever it fails because the stream no longer has unfinished
    /// events, the group skips those events, and the operation runs again.
    pub(super) fn skipping_missing<T>(
        &mut self,
        mut operation: impl FnMut(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        loop {
            match operation(self) {
                // Retention respects groups, but a rewind can race with it, and a new replica may have fewer
                // old events than the leader had.
                Err(GroupError::Stream(ConsumeError::Gone { first, .. })) if first > self.position() => {
                    self.expire_before(first);
                }
                result => return result,
            }
        }
    }

    /// Gives up the unfinished events below `first`, and counts them as expired.
    fn expire_before(&mut self, first: Sequence) {
        let missing = self.unresolved.extract_if(.., |(sequence, _)| *sequence < first).count();
        self.dispatcher.counts.expired += missing as u64;
        self.dispatcher.forget_before(first);
        self.version += 1;
    }

    /// Moves the stored open events from `unresolved` into the dispatcher, the oldest first.
    pub(super) fn load_open_events(&mut self) -> Result<(), GroupError> {
        while let Some(&(sequence, state)) = self.unresolved.last() {
            // Keys aren't stored, so the event must be read again. If that fails, it stays in the list.
            let event = decode(self.events.batch(sequence)?, sequence)?;
            let key = event.key().map(|key| self.hasher.hash_one(key));
            self.dispatcher.add(sequence, key, state);
            self.unresolved.pop();
        }
        Ok(())
    }

    /// Reads the first unread event, which is at the frontier, and adds it to the dispatcher's open events. A
    /// timer, or an event that is withheld upstream, is only counted as filtered. The frontier advances in
    /// either case.
    pub(super) fn read_next(&mut self, upstream: Option<&Named>) -> Result<NewEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let batch = self.events.new_batch(sequence)?;
        // A timer's event is published again when it is due.
        let is_timer = batch.get(sequence).is_some_and(Event::is_timer);
        // The upstream consumer, or one before it, may have rejected or dead-lettered the event.
        let withholds =
            |named: &Named| named.has_exception(sequence) || named.withheld_by(sequence).is_some();
        let is_withheld = is_timer || upstream.is_some_and(withholds);
        let event = decode(batch, sequence)?;
        let key = event.key().map(|key| self.hasher.hash_one(key));
        if is_withheld {
            self.dispatcher.counts.filtered += 1;
        } else {
            self.dispatcher.add(sequence, key, State::default());
        }
        self.dispatcher.frontier += 1;
        self.version += 1;
        Ok(NewEvent { key, payload_bytes: event.payload().len() })
    }
}
