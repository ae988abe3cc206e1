//! An effect's position, and the follow-up calls that hold it back.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use disruptor_engine::Position;
use disruptor_journal::Sequence;

use crate::base::declaration::{Declaration, effect_stages};
use crate::base::failure::Failure;
use crate::base::relaxed::Flag;
use crate::base::sync::lock;
use crate::handler::follow_up::FollowUpCall;
use crate::stored::cause::Cause;

/// The follow-up calls of an effect that aren't committed yet.
#[derive(Default)]
pub(crate) struct FollowUpQueue {
    pub(crate) calls: VecDeque<FollowUpCall>,
    /// The effect has run for every call below this sequence.
    finished: Sequence,
    /// The cause of the last follow-up that the log has. Earlier ones come from a repeated effect.
    pub(crate) last_logged_cause: Option<Cause>,
}

/// The state that an effect's stage shares with the rest of the service.
#[derive(Default)]
pub(crate) struct EffectPort {
    pub(crate) stage: usize,
    /// The effect has handled every entry below this position.
    pub(crate) stored_position: Option<Position>,
    /// Replaces the stored position in a simulation, or in a process that doesn't own the log.
    unstored_position: AtomicI64,
    /// True on a standby while the leader runs a build without this effect.
    pub(crate) is_unknown_to_leader: Flag,
    /// The effect's last error. The error stops the service only if the stage's `on_error` policy says so.
    pub(crate) error: Mutex<Option<Failure>>,
    pub(crate) queue: Mutex<FollowUpQueue>,
}

impl EffectPort {
    pub(crate) fn new(stage: usize, stored_position: Option<Position>) -> Self {
        Self { stage, stored_position, ..Self::default() }
    }

    /// Returns a port without a stored position for each effect of a service.
    pub(crate) fn unstored<D: Declaration>() -> Arc<[Self]> {
        effect_stages::<D>().map(|stage| Self::new(stage, None)).collect()
    }

    /// Returns the sequence below which the effect has handled every entry.
    pub(crate) fn position(&self) -> Sequence {
        match &self.stored_position {
            Some(position) => position.get(),
            // Relaxed: the position guards no other data.
            None => self.unstored_position.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn are_follow_ups_committed(&self) -> bool {
        lock(&self.queue).calls.is_empty()
    }

    /// Queues new follow-up calls, and notes that the effect has handled every entry below `finished`. The
    /// position advances at most to the entry that caused the oldest queued call.
    pub(crate) fn queue_and_advance(
        &self,
        calls: impl IntoIterator<Item = FollowUpCall>,
        finished: Sequence,
    ) {
        self.change_queue(|queue| {
            queue.calls.extend(calls);
            queue.finished = queue.finished.max(finished);
        });
    }

    /// Changes the queue of follow-up calls, and then moves the effect's position as far as the queue
    /// allows.
    pub(crate) fn change_queue<T>(&self, change: impl FnOnce(&mut FollowUpQueue) -> T) -> T {
        let mut queue = lock(&self.queue);
        let result = change(&mut queue);
        // Stay at the entry for which the effect made the oldest follow-up, so that after a crash the effect
        // handles that entry again, and repeats the follow-up.
        self.advance(queue.calls.front().map_or(queue.finished, |follow_up| follow_up.cause.sequence));
        result
    }

    /// Moves the effect's position forward to `next`. This writes nothing to disk.
    #[inline]
    pub(crate) fn advance(&self, next: Sequence) {
        match &self.stored_position {
            Some(position) => position.advance(next),
            // This is a simulation, or a process that doesn't own the log.
            // Relaxed: the position guards no other data.
            None => _ = self.unstored_position.fetch_max(next, Ordering::Relaxed),
        }
    }
}
