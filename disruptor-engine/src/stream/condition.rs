//! Conditional appends.
//!
//! A check has two steps. First it finds the last committed event in the index, without blocking other
//! publishers. Then it locks the queue, and appends its events unless an
//! [uncommitted event](super::in_flight) affects the condition. In that case the check is repeated after the
//! commit, so a conflict always names a committed event.
//!
//! A queue's *epoch* counts how often the journal has been reopened after a failure. Each reopening creates a
//! new queue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::StreamCore;
use super::inlet::{Inlet, Prepared, Sent};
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

/// A condition, with the committed state that it is compared with.
pub(super) struct Check<'a> {
    core: &'a StreamCore,
    queue: Arc<Queue>,
    condition: Condition<'a>,
    /// The check has looked at the events below this sequence.
    committed: Sequence,
    /// The last committed event of the condition's key, or else of the stream.
    actual: Option<Sequence>,
    /// The oldest retained sequence, if the condition has a key.
    first_retained: Sequence,
    /// Whether uncommitted events were published before their keys were tracked.
    has_untracked: bool,
}

impl<'a> Check<'a> {
    /// Begins the check of a condition, by finding the last committed event of its key, or else of the
    /// stream. `send` completes the check.
    pub(super) fn begin(
        core: &'a StreamCore,
        inlet: &mut Inlet,
        condition: Condition<'a>,
    ) -> Result<Self, PublishError> {
        let queue = Arc::clone(inlet.open_queue(core)?);
        // `send` must see the keys of uncommitted events, so make publishers record them. They begin to do so
        // at the stream's first conditional append. `tracked_from` is the first sequence that they cover.
        let tracked_from = core.in_flight.track(|| queue.next_sequence());
        // Start any sync that a publisher has delayed, because the check may have to wait for that commit.
        core.hurry();
        // Read the committed sequence, and keep the keys of all later events until the `Check` is dropped.
        let committed = register_check(core);
        // If the key of an uncommitted event is unknown, a condition with a key must wait for that commit.
        let has_untracked = committed < end_of_untracked(&queue, tracked_from);
        // This is the last committed event. For a condition with a key, `look_up` replaces it below.
        let actual = if committed > 0 { Some(committed - 1) } else { None };
        // Build the `Check` first, so that dropping it undoes `register_check` if the lookup fails.
        let mut check = Self { core, queue, condition, committed, actual, first_retained: 0, has_untracked };
        if let Some(key) = condition.key {
            check.look_up(key)?;
        }
        Ok(check)
    }

    /// Sets `actual` to the last committed event of this key, and notes how far back the stream reaches.
    fn look_up(&mut self, key: &str) -> Result<(), PublishError> {
        // Ask the key index for the key's last event below `committed`.
        let count = 1;
        let found = self.core.find_last(key, self.committed, count);
        let found = found.map_err(|error| PublishError::Unavailable { reason: error.to_string() })?;
        self.actual = found.sequence;
        self.first_retained = found.first_retained;
        Ok(())
    }

    /// Adapts the condition for a retry, if the request's earlier attempt has stored some of its events.
    /// Those events would make the original condition fail. So the condition expects `last` instead, which is
    /// the last of them. `None` changes nothing.
    pub(super) fn continuing(mut self, last: Option<Sequence>) -> Self {
        self.condition.last = last.or(self.condition.last);
        self
    }

    /// Checks that the condition holds for the committed events.
    fn compare_with_committed(&self) -> Result<(), PublishError> {
        if self.expects_uncommitted() {
            // `Full` makes the caller repeat the check.
            return Err(PublishError::Full);
        }
        if self.depends_on_removed() {
            return Err(PublishError::HistoryRemoved { first: self.first_retained });
        }
        if self.actual != self.condition.last {
            return Err(PublishError::Conflict { actual: self.actual });
        }
        Ok(())
    }

    /// Whether the event that the condition expects is published, but wasn't committed when the check began.
    fn expects_uncommitted(&self) -> bool {
        let Some(expected) = self.condition.last else { return false };
        (self.committed..self.queue.next_sequence()).contains(&expected)
    }

    /// Whether the condition can't be checked, because retention may have removed the key's last event.
    /// Always false for a condition without a key, whose `first_retained` stays 0.
    fn depends_on_removed(&self) -> bool {
        let asks_only_for_retained = self.condition.ignores_removed && self.condition.last.is_none();
        if asks_only_for_retained {
            return false;
        }
        // If the key has no retained event, its last event may be among the removed ones.
        self.actual.is_none() && self.first_retained > 0
    }

    /// Whether an event that the check hasn't looked at may change the result. The queue must be locked, and
    /// `next` is its next sequence.
    fn depends_on_uncommitted(&self, next: Sequence) -> bool {
        match self.condition.key {
            // An event whose key wasn't recorded may have any key.
            Some(_) if self.has_untracked => true,
            // Look for this key among the events that were published from the sequence `committed` on.
            Some(key) => self.core.in_flight.records().has_key(key, self.queue.epoch, self.committed),
            // Any newer event changes the stream's last event.
            None => next != self.committed,
        }
    }

    /// Appends encoded events if the condition holds. `stored` has their bytes, and `ends` has the offset at
    /// which each one ends.
    ///
    /// Returns [`PublishError::Full`] if the check must be repeated, because the result depends on
    /// uncommitted events or the queue has no room.
    pub(super) fn send(self, stored: &mut Vec<u8>, ends: &[usize]) -> Result<Sent, PublishError> {
        check_size(stored, ends)?;
        self.compare_with_committed()?;
        let core = self.core;
        let queue = &*self.queue;
        let waits = false;
        let events = Prepared::new(stored, ends);
        // Reserve the events' memory, and lock the queue. A closed queue is reported as `Full` too: the next
        // attempt then uses the new queue, or reports the journal's failure.
        let mut appender = core.make_room_for(queue, events.encoded(), waits).or(Err(PublishError::Full))?;
        // The appender holds the queue's lock, so no event can get between this check and the append.
        if self.depends_on_uncommitted(appender.next_sequence()) {
            return Err(PublishError::Full);
        }
        // Without events, the call only checks the condition.
        if ends.is_empty() {
            return Ok(Sent { epoch: queue.epoch, first: None });
        }
        let is_atomic = true;
        core.fill(&mut appender, queue.epoch, events, is_atomic);
        // Publish the events, and unlock the queue. The zero duration means that their sync doesn't linger.
        let first = appender.finish(ends.len(), Duration::ZERO);
        Ok(Sent { epoch: queue.epoch, first: Some(first) })
    }
}

/// Returns the committed sequence. The keys of the events from there on stay recorded until the `Check` is
/// dropped, even if these events are committed meanwhile.
fn register_check(core: &StreamCore) -> Sequence {
    // Lock first, so that no publisher can drop these keys between the read and `begin_check`.
    let mut records = core.in_flight.records();
    let committed = core.signal.committed();
    records.begin_check(committed);
    committed
}

/// Returns the sequence below which a check can't see the keys of uncommitted events. The check must wait
/// until the events below it are committed. Publishers have recorded the keys from `tracked_from` on.
fn end_of_untracked(queue: &Queue, tracked_from: Sequence) -> Sequence {
    // The keys of the events below `tracked_from` weren't recorded. A journal failure may have lost some of
    // these events, so count only those that exist.
    let unrecorded_end = tracked_from.min(queue.next_sequence());
    // A check also ignores the keys that were recorded for an earlier queue, before a journal failure. Those
    // events lie below `base`, the first sequence of this queue.
    unrecorded_end.max(queue.base)
}

/// Fails if the encoded events are too large for one frame of the journal.
fn check_size(stored: &[u8], ends: &[usize]) -> Result<(), PublishError> {
    // In the frame, each event also has its length.
    let bytes = stored.len() + ends.len() * size_of::<u32>();
    if bytes > MAX_APPEND_BYTES {
        return Err(PublishError::TooLarge { bytes, most: MAX_APPEND_BYTES });
    }
    Ok(())
}

impl Drop for Check<'_> {
    fn drop(&mut self) {
        // Undo `register_check`, so that the keys that were kept for this check may be dropped.
        self.core.in_flight.records().end_check(self.committed);
    }
}

impl StreamCore {
    /// Waits briefly for a commit beyond this sequence.
    pub(super) fn wait_to_check_again(&self, committed: Sequence) {
        self.signal.wait_until(Some(Instant::now() + RETRY_INTERVAL), || self.signal.committed() > committed);
    }
}
