//! A supervisor and its position. `step` has its loop.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use disruptor_runtime::Sequence;

use super::state::{Batch, Mark, Snapshots, Window};
use super::{Progress, Retry, Task};
use crate::consumer::{Consumer, Stopper};
use crate::registry::Named;

/// Runs a [`Task`] on the events of a named consumer.
///
/// A supervisor has no thread of its own. Call [`run`](Self::run) on a thread that you provide, or schedule
/// its [steps](Self::step) yourself.
pub struct Supervisor<T> {
    pub(super) task: T,
    /// The consumer's next sequence normally equals the position. It is lower during a replay, and higher
    /// during a batch or while the window has events.
    pub(super) consumer: Consumer,
    pub(super) named: Arc<Named>,
    pub(super) progress: Arc<Progress>,
    pub(super) retry: Retry,
    pub(super) stopper: Stopper,
    /// Whether the task has state, or `None` if the task has yet to be started.
    pub(super) has_state: Option<bool>,
    /// The position in memory, with its counts.
    pub(super) handled: Mark,
    /// The position and the counts that were last written to disk.
    pub(super) stored: Mark,
    pub(super) stored_at: Instant,
    pub(super) snapshots: Snapshots,
    pub(super) batch: Batch,
    pub(super) window: Window,
    /// Each of these events is handled in a batch of its own, to find the event that fails.
    pub(super) isolated: Range<Sequence>,
    /// While the task is paused, the event that it waits for.
    pub(super) awaited: Option<Sequence>,
    pub(super) is_retrying: bool,
    /// The task counts as halted until it has started and is past this event.
    pub(super) halted_at: Option<Sequence>,
}

impl<T> fmt::Debug for Supervisor<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("name", &self.named.name).finish_non_exhaustive()
    }
}

impl<T: Task> Supervisor<T> {
    /// Creates a supervisor that resumes at the consumer's position, and reports to `progress`.
    ///
    /// # Panics
    /// Panics if the consumer has no name.
    pub fn new(task: T, mut consumer: Consumer, retry: Retry, progress: Arc<Progress>) -> Self {
        // By default, reading an event marks the previous one as handled. Turn that off, because the
        // supervisor moves and stores the position itself.
        consumer.confirm_by_hand();
        // `named` is the stream's record of this consumer. It has the position, and counts how many events
        // before the position were passed on, filtered out, and so on.
        let named = consumer.named.clone().expect("create the consumer with `Stream::named`");
        let (position, counts) = named.position_and_counts().expect("a consumer that reads has a position");
        Self {
            task,
            stopper: consumer.stopper(),
            consumer,
            named,
            progress,
            retry,
            has_state: None,
            handled: Mark { position, counts },
            stored: Mark { position, counts },
            stored_at: Instant::now(),
            snapshots: Snapshots::default(),
            batch: Batch::default(),
            window: Window::default(),
            isolated: 0..0,
            awaited: None,
            is_retrying: false,
            halted_at: None,
        }
    }

    /// Sets the position and its counts in memory, and wakes everything that is waiting for the position,
    /// such as downstream consumers. This writes nothing to disk.
    #[inline]
    pub(super) fn set_position(&mut self, to: Mark) {
        self.handled = to;
        self.named.advance(to.position, to.counts);
        self.consumer.core.announce_position(&self.named, to.position);
    }
}
