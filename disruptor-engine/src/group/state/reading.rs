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
        let Some(after) = &self.options.after else { return Ok(None) };
        self.core
            .consumers
            .get(after)
            .map(Some)
            .ok_or_else(|| GroupError::NoUpstream { after: after.clone() })
    }

    /// Runs an operation that reads events. If it fails because retention has removed events that the group
    /// hasn't finished, the group skips those events, and the operation runs again.
    ///
    /// Retention normally waits for groups. But a rewind can race with it, and a new replica may have fewer
    /// old events than the leader had.
    pub(super) fn skipping_removed_events<T>(
        &mut self,
        mut operation: impl FnMut(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        loop {
            match operation(self) {
                Err(GroupError::Stream(ConsumeError::Gone { first, .. })) if first > self.position() => {
                    let expired =
                        self.not_in_dispatcher.extract_if(.., |(sequence, _)| *sequence < first).count();
                    self.dispatcher.counts.expired += expired as u64;
                    self.dispatcher.forget_before(first);
                    self.mark_unsaved();
                }
                result => return result,
            }
        }
    }

    /// Moves the open events that were loaded from the group's files into the dispatcher, the oldest first.
    pub(super) fn load_open_events(&mut self) -> Result<(), GroupError> {
        while let Some(&(sequence, state)) = self.not_in_dispatcher.last() {
            // The dispatcher needs the event's key, which the group's files don't have, so read the event
            // again. It is popped only afterwards, so that it isn't lost if the read fails.
            let event = decode(self.events.batch(sequence)?, sequence)?;
            let key = event.key().map(|key| self.hasher.hash_one(key));
            self.dispatcher.add(sequence, key, state);
            self.not_in_dispatcher.pop();
        }
        Ok(())
    }

    /// Reads the group's first unread event, and adds it to the dispatcher. An event that no worker should
    /// get is only counted as filtered. `upstream` is the consumer that the group follows, if any.
    pub(super) fn read_next(&mut self, upstream: Option<&Named>) -> Result<NewEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let batch = self.events.batch_of_new_event(sequence)?;
        // A timer is published again when it is due, and the group delivers only that second event.
        let is_timer = batch.get(sequence).is_some_and(Event::is_timer);
        let is_filtered = is_timer || upstream.is_some_and(|it| it.withholds_from_followers(sequence));
        let event = decode(batch, sequence)?;
        let key = event.key().map(|key| self.hasher.hash_one(key));
        let payload_bytes = event.payload().len();
        if is_filtered {
            self.dispatcher.counts.filtered += 1;
        } else {
            self.dispatcher.add(sequence, key, State::default());
        }
        self.dispatcher.frontier += 1;
        self.mark_unsaved();
        Ok(NewEvent { key, payload_bytes })
    }
}
