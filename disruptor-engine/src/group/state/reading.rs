//! Reads the stream's events into the dispatcher, and skips those that are withheld or gone.
//!
//! The *dispatcher* decides which event goes to which worker. *Open* events are those that the group has
//! read, but hasn't finished. A higher `version` marks the group's state as needing a save.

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

    /// Runs an operation that reads events. If it fails because retention has removed events that the group
    /// hasn't finished, the group skips those events, and the operation runs again.
    pub(super) fn skipping_missing<T>(
        &mut self,
        mut operation: impl FnMut(&mut Self) -> Result<T, GroupError>,
    ) -> Result<T, GroupError> {
        loop {
            match operation(self) {
                // `first` is the oldest event that the stream still has. Retention normally waits for groups,
                // but a rewind can race with it, and a new replica may have fewer old events than the leader
                // had. Unless `first` is beyond the position, there is nothing to skip, so the error is
                // returned.
                Err(GroupError::Stream(ConsumeError::Gone { first, .. })) if first > self.position() => {
                    self.expire_before(first);
                }
                result => return result,
            }
        }
    }

    /// Gives up the unfinished events below `first`, and counts them as expired.
    fn expire_before(&mut self, first: Sequence) {
        // `unresolved` has the open events that were loaded from the files, and aren't in the dispatcher yet.
        // `forget_before` removes and counts all the others.
        let missing = self.unresolved.extract_if(.., |(sequence, _)| *sequence < first).count();
        self.dispatcher.counts.expired += missing as u64;
        self.dispatcher.forget_before(first);
        self.version += 1;
    }

    /// Moves the open events that were loaded from the group's files, which wait in `unresolved`, into the
    /// dispatcher, the oldest first.
    pub(super) fn load_open_events(&mut self) -> Result<(), GroupError> {
        while let Some(&(sequence, state)) = self.unresolved.last() {
            // The dispatcher needs the event's key, which the group's files don't have, so read the event
            // again. It is popped only afterwards, so that it stays in `unresolved` if the read fails.
            let event = decode(self.events.batch(sequence)?, sequence)?;
            let key = event.key().map(|key| self.hasher.hash_one(key));
            self.dispatcher.add(sequence, key, state);
            self.unresolved.pop();
        }
        Ok(())
    }

    /// Reads the first unread event, whose sequence is `frontier`, and adds it to the dispatcher's open
    /// events. A timer, or an event that is withheld upstream, is only counted as filtered. `frontier`
    /// advances in either case.
    pub(super) fn read_next(&mut self, upstream: Option<&Named>) -> Result<NewEvent, GroupError> {
        let sequence = self.dispatcher.frontier;
        let batch = self.events.new_batch(sequence)?;
        // A timer is an event that was published for a later time. It is published again when it is due, and
        // the group delivers only that second event.
        let is_timer = batch.get(sequence).is_some_and(Event::is_timer);
        // An event is withheld if it was rejected or dead-lettered by the upstream consumer
        // (`has_exception`), or by a consumer that is upstream of that one (`withheld_by`).
        let withholds =
            |named: &Named| named.has_exception(sequence) || named.withheld_by(sequence).is_some();
        let is_filtered = is_timer || upstream.is_some_and(withholds);
        let event = decode(batch, sequence)?;
        let key = event.key().map(|key| self.hasher.hash_one(key));
        if is_filtered {
            self.dispatcher.counts.filtered += 1;
        } else {
            self.dispatcher.add(sequence, key, State::default());
        }
        self.dispatcher.frontier += 1;
        self.version += 1;
        Ok(NewEvent { key, payload_bytes: event.payload().len() })
    }
}
