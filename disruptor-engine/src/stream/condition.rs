//! Conditional appends.
//!
//! A check has two steps. First it finds the last committed event in the index, without blocking other
//! publishers. Then it locks the queue, and appends its events unless an
//! [uncommitted event](super::in_flight) affects the condition. In that case the check is repeated after the
//! commit, so a conflict always names a committed event.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::StreamCore;
use super::inlet::{Inlet, Prepared, Sent, WhenFull};
use super::queue::Queue;
use crate::PublishError;

/// The longest time before a blocked conditional append checks again. A commit ends the wait earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The journal stores an append in one frame, which must fit into a segment of 1 GiB.
const MAX_APPEND_BYTES: usize = 1000 << 20;

/// What must hold for [`Publisher::publish_if`](crate::Publisher::publish_if) to publish its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Condition<'a> {
    pub(super) key: Option<&'a str>,
    last: Option<Sequence>,
    ignores_removed: bool,
}

impl<'a> Condition<'a> {
    /// The last event with this key must have the sequence `last`. With `None`, the key must never have had
    /// an event.
    ///
    /// The condition can't be checked if the key has no retained event, and retention has removed some of the
    /// stream's events. The append then fails with [`PublishError::HistoryRemoved`].
    pub fn key(key: &'a str, last: Option<Sequence>) -> Self {
        Self { key: Some(key), last, ignores_removed: false }
    }

    /// No retained event may have this key. Events that retention has removed don't count.
    pub fn no_retained_event(key: &'a str) -> Self {
        Self { key: Some(key), last: None, ignores_removed: true }
    }

    /// The stream's last event must have the sequence `last`, which is
    /// [`committed`](crate::Stream::committed) minus 1. With `None`, the stream must be empty.
    pub fn stream(last: Option<Sequence>) -> Self {
        Self { key: None, last, ignores_removed: false }
    }
}

/// One conditional append's condition, with the committed state that it is compared with.
pub(super) struct Check<'a> {
    core: &'a StreamCore,
    queue: Arc<Queue>,
    condition: Condition<'a>,
    /// The check has looked at the events below this sequence.
    committed: Sequence,
    /// The last committed event of the condition's key, or else of the stream.
    actual_last: Option<Sequence>,
    /// The oldest retained sequence, if the condition has a key.
    first_retained: Sequence,
    /// Whether uncommitted events were published before their keys were tracked.
    has_untracked: bool,
}

impl<'a> Check<'a> {
    /// Begins to check a condition, by finding the last committed event of the condition's key. Without a
    /// key, it finds the stream's last committed event. `send` completes the check.
    pub(super) fn begin(
        core: &'a StreamCore,
        inlet: &mut Inlet,
        condition: Condition<'a>,
    ) -> Result<Self, PublishError> {
        let queue = Arc::clone(inlet.try_get_open_queue(core)?);
        // The check needs the keys of uncommitted events. Make publishers record them in `in_flight`.
        let tracked_from = core.in_flight.start_tracking(|| queue.next_sequence());
        // Start any sync that a publisher has delayed, because the check may have to wait for that commit.
        core.hurry();
        let committed = register_check(core);
        // `in_flight` lacks the keys of events from before the tracking. Such an event may have any key, so a
        // condition with a key must wait until the event is committed.
        let has_untracked = committed < end_of_untracked(&queue, tracked_from);
        // This is the stream's last committed event. If there is a key, the lookup below replaces the value.
        let actual_last = (committed > 0).then(|| committed - 1);
        // Build the `Check` first, so that dropping it undoes `register_check` if the lookup fails.
        let mut check =
            Self { core, queue, condition, committed, actual_last, first_retained: 0, has_untracked };
        if let Some(key) = condition.key {
            let count = 1;
            let found = core.find_last_of_key(key, committed, count);
            let found = found.map_err(|error| PublishError::Unavailable { reason: error.to_string() })?;
            check.actual_last = found.sequence;
            check.first_retained = found.first_retained;
        }
        Ok(check)
    }

    /// Adapts the condition for the retry of a request. `last_stored` is the last of the request's events
    /// that an earlier attempt has stored, if any.
    pub(super) fn resuming_after(mut self, last_stored: Option<Sequence>) -> Self {
        // The request's own stored events would make the original condition fail, so expect the last one.
        self.condition.last = last_stored.or(self.condition.last);
        self
    }

    /// Checks that the condition holds for the committed events.
    fn compare_with_committed(&self) -> Result<(), PublishError> {
        if self
            .condition
            .last
            .is_some_and(|last| (self.committed..self.queue.next_sequence()).contains(&last))
        {
            // The event that the condition expects wasn't committed yet when the check began. `Full` makes
            // the caller repeat the check.
            return Err(PublishError::Full);
        }
        if self.depends_on_removed() {
            return Err(PublishError::HistoryRemoved { first: self.first_retained });
        }
        if self.actual_last != self.condition.last {
            return Err(PublishError::Conflict { actual: self.actual_last });
        }
        Ok(())
    }

    /// Whether the condition can't be checked, because retention may have removed the key's last event.
    /// Always false for a condition without a key, whose `first_retained` stays 0.
    fn depends_on_removed(&self) -> bool {
        let expects_no_retained_event = self.condition.ignores_removed && self.condition.last.is_none();

        !expects_no_retained_event && self.first_retained > 0 && self.actual_last.is_none()
    }

    /// Whether an event that the check hasn't looked at may change the result. The queue must be locked, and
    /// `next` is its next sequence.
    fn depends_on_uncommitted(&self, next: Sequence) -> bool {
        match self.condition.key {
            // An event whose key wasn't recorded may have any key.
            Some(_) if self.has_untracked => true,
            Some(key) => self.core.in_flight.records().may_have_key(key, self.queue.epoch, self.committed),
            // Any newer event changes the stream's last event.
            None => next != self.committed,
        }
    }

    /// Appends encoded events if the condition holds.
    ///
    /// Returns [`PublishError::Full`] if the check must be repeated, because the result depends on
    /// uncommitted events or the queue has no room.
    pub(super) fn send(self, stored: &mut Vec<u8>, ends: &[usize]) -> Result<Sent, PublishError> {
        // In the frame, each event also has its length.
        let bytes = stored.len() + ends.len() * size_of::<u32>();
        if bytes > MAX_APPEND_BYTES {
            return Err(PublishError::TooLarge { bytes, most: MAX_APPEND_BYTES });
        }
        self.compare_with_committed()?;
        let core = self.core;
        let queue = &*self.queue;
        let events = Prepared::new(stored, ends);
        // A closed queue is reported as `Full` too: the next attempt then uses the new queue, or reports the
        // journal's failure.
        let mut appender =
            core.reserve_and_lock(queue, events.encoded(), WhenFull::Fail).or(Err(PublishError::Full))?;
        // The appender holds the queue's lock, so no event can get between this check and the append.
        if self.depends_on_uncommitted(appender.next_sequence()) {
            return Err(PublishError::Full);
        }
        // Without events, the call only checks the condition.
        if ends.is_empty() {
            return Ok(Sent { epoch: queue.epoch, first: None });
        }
        let first = appender.next_sequence();
        let batch = core.add_to_queue(&mut appender, queue.epoch, events);
        // The journal must store all of the events or none.
        batch.join(first..batch.end());
        let no_linger = Duration::ZERO;
        let first = appender.finish(ends.len(), no_linger);
        Ok(Sent { epoch: queue.epoch, first: Some(first) })
    }
}

/// Returns the stream's committed sequence, and makes `in_flight` keep the keys of all events from there on.
/// The keys stay until the `Check` is dropped, even if their events are committed meanwhile.
fn register_check(core: &StreamCore) -> Sequence {
    // Lock `records` before reading `committed`. Otherwise a publisher could drop the needed keys before
    // `begin_check` protects them.
    let mut records = core.in_flight.records();
    let committed = core.signal.committed();
    records.begin_check(committed);
    committed
}

/// Returns the sequence below which events are untracked: a conditional append can't find their keys in
/// `in_flight`, so it must wait until they are committed.
fn end_of_untracked(queue: &Queue, tracked_from: Sequence) -> Sequence {
    // Publishers began to record keys at `tracked_from`. A journal failure may since have lost events, so
    // that the queue continues below `tracked_from`. The new events there are tracked too.
    let tracking_start = tracked_from.min(queue.next_sequence());
    // After a journal failure, the stream gets a new queue, which begins at `queue.base`. A conditional
    // append ignores the keys from before the failure, so the events below `queue.base` are untracked too.
    tracking_start.max(queue.base)
}

impl Drop for Check<'_> {
    fn drop(&mut self) {
        self.core.in_flight.records().end_check(self.committed);
    }
}

impl StreamCore {
    /// Waits briefly for a commit beyond this sequence.
    pub(super) fn wait_to_check_again(&self, committed: Sequence) {
        self.signal.wait_until(Some(Instant::now() + RETRY_INTERVAL), || self.signal.committed() > committed);
    }
}
