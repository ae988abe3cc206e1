//! Receipts, with which publishers wait for commits and outcomes.
//!
//! A failure of the journal loses the events that weren't synced, and later events get their sequences. So a
//! receipt names its event by the sequence and the epoch of its queue.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::StreamCore;
use crate::CommitError;
use crate::registry::Outcome;

/// The receipt of a published event. It is also a future: `receipt.await` waits until the event is committed.
/// In an in-memory engine, it completes immediately.
#[derive(Clone, Debug)]
#[must_use = "an event is committed when `wait` returns"]
pub struct Receipt {
    /// `None` for an in-memory message, which is final as soon as it is published.
    core: Option<Arc<StreamCore>>,
    epoch: usize,
    sequence: Sequence,
    /// The number of events that the call has published. They end with `sequence`.
    events: usize,
}

impl Receipt {
    /// Returns a receipt that waits for the event `last`, and counts `new_events` events as published.
    #[inline]
    pub(super) fn new(core: &Arc<StreamCore>, epoch: usize, last: Sequence, new_events: usize) -> Self {
        Self { core: Some(Arc::clone(core)), epoch, sequence: last, events: new_events }
    }

    /// Returns the receipt of one publishing call, which has added `events` events from `first_new` on.
    /// `first_new` is `None` if the call has added none.
    #[inline]
    pub(super) fn of_call(
        core: &Arc<StreamCore>,
        epoch: usize,
        first_new: Option<Sequence>,
        events: usize,
        last_duplicate: Option<Sequence>,
    ) -> Self {
        let (last, new_events) = match (first_new, last_duplicate) {
            (Some(first_new), _) => (first_new + events as Sequence - 1, events),
            // All messages were duplicates of earlier events. Wait for the last of those events.
            (None, Some(last_duplicate)) => (last_duplicate, 0),
            // The call had no messages. Use the last committed event, so that the receipt needn't wait.
            (None, None) => (core.signal.committed() - 1, 0),
        };
        Self::new(core, epoch, last, new_events)
    }

    /// Sets `old` to the receipt of `events` new events from `first` on.
    #[inline]
    pub(super) fn replace(
        old: &mut Option<Self>,
        core: &Arc<StreamCore>,
        epoch: usize,
        first: Sequence,
        events: usize,
    ) {
        let last = first + events as Sequence - 1;
        // If `old` belongs to the same stream, update it in place. A new receipt would clone `core`, whose
        // reference count other threads share.
        if let Some(receipt) = old
            && let Some(old_core) = &receipt.core
            && Arc::ptr_eq(old_core, core)
        {
            receipt.epoch = epoch;
            receipt.sequence = last;
            receipt.events = events;
            return;
        }
        *old = Some(Self::new(core, epoch, last, events));
    }

    /// Returns the receipt of a message in an in-memory engine. Such a message counts as committed at once.
    pub(crate) fn in_memory(sequence: Sequence) -> Self {
        Self { core: None, epoch: 0, sequence, events: 1 }
    }

    /// Returns the event's sequence. It is final once the event is committed.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Whether this call published the event. It is false if an event with the same id already existed.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.events > 0
    }

    /// Returns how many of this receipt's events are committed. Skipped duplicates don't count.
    ///
    /// If the receipt of a batch [is lost](Self::is_lost), this many of its first events are stored, and the
    /// others aren't.
    #[must_use]
    pub fn committed_events(&self) -> usize {
        let Some(core) = &self.core else { return self.events };
        let events_end = self.sequence + 1;
        // The difference is negative if the commits have gone beyond `events_end`. That counts as 0.
        let uncommitted = usize::try_from(events_end - self.committed_end(core)).unwrap_or(0);
        self.events.saturating_sub(uncommitted)
    }

    /// Returns the sequence below which this receipt's events are committed, and not lost.
    fn committed_end(&self, core: &StreamCore) -> Sequence {
        let committed = core.signal.committed();
        // A journal failure can lose events. New events then reuse their sequences, and raise `committed`.
        // The loss is recorded before the reuse, so reading `lost_from` second always finds it.
        core.signal.lost_from(self.epoch).map_or(committed, |first_lost| first_lost.min(committed))
    }

    /// Whether the event was lost in a journal failure. If so, its sequence may have been reused for another
    /// event.
    #[must_use]
    #[inline]
    pub fn is_lost(&self) -> bool {
        self.lost_from().is_some_and(|lost| lost <= self.sequence)
    }

    /// Returns the first sequence that was lost, if the journal that took this event has failed since.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn lost_from(&self) -> Option<Sequence> {
        self.core.as_ref()?.signal.lost_from(self.epoch)
    }

    /// Whether the journal was reopened between the two events. If so, the earlier one may be lost even
    /// though the later one is committed.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn is_of_other_journal(&self, other: &Self) -> bool {
        self.epoch != other.epoch
    }

    /// Waits until the event is committed, and returns its sequence.
    ///
    /// # Errors
    /// Returns a [`CommitError`] if the event won't be committed.
    pub fn wait(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.wait_for(|| self.result(core))
    }

    /// Like [`wait`](Self::wait), but doesn't wait for a broken disk to be repaired.
    ///
    /// # Errors
    /// Fails like [`committed_unless_broken`](Self::committed_unless_broken).
    pub fn wait_unless_broken(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.wait_for(|| self.result_unless_broken(core))
    }

    /// Waits until the event is committed, for at most `limit`.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait). Also returns [`CommitError::Timeout`] if `limit` passes first.
    pub fn wait_within(&self, limit: Duration) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal
            .wait(Instant::now().checked_add(limit), || self.result(core))
            .unwrap_or(Err(CommitError::Timeout))
    }

    /// Waits until a named consumer has handled the event, and returns the outcome.
    ///
    /// Returns `None` once `limit` has passed, which is also what happens if the consumer doesn't exist. Also
    /// returns `None` if the event won't be committed, or if the engine is in memory.
    #[must_use]
    pub fn outcome(&self, consumer: &str, limit: Duration) -> Option<Outcome> {
        let deadline = Instant::now().checked_add(limit);
        self.wait_within(limit).ok()?;
        let core = self.core.as_ref()?;
        core.signal.wait(deadline, || core.consumers.outcome(consumer, self.sequence))
    }

    /// Waits in an async task until the event is committed. `receipt.await` does the same, but consumes the
    /// receipt.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait).
    pub async fn committed(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.wait_for_commit_async(self.sequence, || self.result(core)).await
    }

    /// Like [`committed`](Self::committed), but doesn't wait for a broken disk to be repaired.
    ///
    /// # Errors
    /// Also returns [`CommitError::Timeout`] if the journal has failed, and can't be opened to find out
    /// whether the event is stored.
    pub async fn committed_unless_broken(&self) -> Result<Sequence, CommitError> {
        let Some(core) = &self.core else { return Ok(self.sequence) };
        core.signal.wait_for_commit_async(self.sequence, || self.result_unless_broken(core)).await
    }

    /// Waits in an async task until a named consumer has handled the event, and returns the outcome. Apply
    /// your own timeout: if there is no such consumer, this never completes.
    ///
    /// # Errors
    /// Fails like [`wait`](Self::wait). An in-memory engine records no outcomes, so it returns
    /// [`CommitError::Closed`].
    pub async fn outcome_async(&self, consumer: &str) -> Result<Outcome, CommitError> {
        let core = self.core.as_ref().ok_or(CommitError::Closed)?;
        self.committed().await?;
        let handled = || match core.consumers.outcome(consumer, self.sequence) {
            Some(outcome) => Some(Ok(outcome)),
            None if core.signal.has_ended() => Some(Err(CommitError::Closed)),
            None => None,
        };
        core.signal.wait_async(handled).await
    }

    /// Like [`result`](Self::result), but returns `Timeout` instead of `None` while the stream is in doubt.
    fn result_unless_broken(&self, core: &StreamCore) -> Option<Result<Sequence, CommitError>> {
        match self.result(core) {
            None if core.signal.is_in_doubt() => Some(Err(CommitError::Timeout)),
            result => result,
        }
    }

    /// Returns the event's sequence once it is committed, or an error if it never will be. Returns `None`
    /// while the event may still be committed.
    fn result(&self, core: &StreamCore) -> Option<Result<Sequence, CommitError>> {
        // Read whether the stream has ended before reading the committed sequence. In the other order, a last
        // commit between the two reads would be missed, and its event reported as `Closed`.
        let ended = core.signal.has_ended();
        let is_committed = core.signal.committed() > self.sequence;
        // A journal failure can lose the event. A new event then reuses its sequence, and may have made
        // `is_committed` true. The loss is recorded before the reuse, so checking afterwards always finds it.
        if core.signal.is_lost(self.epoch, self.sequence) {
            return Some(Err(CommitError::Lost));
        }
        if is_committed {
            return Some(Ok(self.sequence));
        }
        // The caller is waiting, so sync now, even if a publisher has allowed a delay (`Publisher::linger`).
        core.hurry();
        if ended { Some(Err(CommitError::Closed)) } else { None }
    }
}

impl IntoFuture for Receipt {
    type Output = Result<Sequence, CommitError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.committed().await })
    }
}
