//! Stores a supervisor's position and its task's state, and restores them.
//!
//! A snapshot records its sequence, which is at most the stored position. The events between the snapshot and
//! the position are replayed. A replay doesn't move the position back, so these events aren't counted or
//! passed downstream a second time.
//!
//! A checkpoint has three steps, and a crash may follow any of them:
//!
//! 1. The task syncs its effects. A crash now only delivers the events again.
//! 2. The position is stored with its counts. A crash now replays more events, from the older snapshot.
//! 3. The snapshot is saved. Only then may retention remove the events that it includes.
//!
//! The exception is the first snapshot of a task that seemed stateless, which is saved before its position. A
//! restart that finds a snapshot ahead of the position therefore moves the position up to it.
//!
//! A state that can't be restored halts the task, because going on without it would give wrong results.

use std::io;
use std::time::Instant;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::retry::retried_without_limit;
use super::state::Mark;
use super::{Failure, Supervisor, Task, catch};
use crate::error::Error;

fn is_unsupported(error: &BoxError) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::Unsupported)
}

impl<T: Task> Supervisor<T> {
    /// Sets the number of events between the snapshots of a stateful task. The default is 10,000.
    #[must_use]
    pub fn events_per_snapshot(mut self, events: u64) -> Self {
        self.snapshots.interval_events = events;
        self
    }

    /// Starts the task. A task with state loads its snapshot, and the consumer rewinds to the snapshot's
    /// sequence.
    pub(super) fn start(&mut self) -> Result<(), Failure> {
        // Forget the events that the task had in progress before a restart. They are read again.
        self.window = Default::default();
        let starts_stateful = self.task.start(self.handled.position)?;
        // This is `None` for a stateless task, which has nothing to replay.

        // Load a snapshot even if `starts_stateful` is false: a task with an empty state can seem stateless.
        let replay_from = match self.named.load_snapshot() {
            Ok(Some((replay_from, state))) => {
                self.restore_from_snapshot(replay_from, &state, starts_stateful)?
            }
            Ok(None) => self.restore_without_snapshot(starts_stateful)?,
            Err(Error::Damaged { reason, .. }) => return Err(self.snapshot_error(reason, starts_stateful)),
            Err(other) => return Err(retried_without_limit(other)),
        };
        self.consumer.next = replay_from.unwrap_or(self.handled.position);
        self.snapshots.restart_at(self.consumer.next);
        // A task that has loaded a snapshot has state, even if it has started stateless.
        self.has_state = Some(replay_from.is_some());
        self.progress.set_starting(false);
        Ok(())
    }

    /// Loads a snapshot's `state` into the task. The state includes the events below `replay_from`.
    ///
    /// Returns `replay_from`, or `None` if the task is stateless and ignores the snapshot.
    fn restore_from_snapshot(
        &mut self,
        replay_from: Sequence,
        state: &[u8],
        starts_stateful: bool,
    ) -> Result<Option<Sequence>, Failure> {
        let Mark { position, counts } = self.handled;
        self.progress.set_replay_lag(position - replay_from);
        // A task that has no state now, and doesn't implement `load`, ignores the snapshot.
        let is_loaded = catch(|| match self.task.load(state) {
            Err(error) if !starts_stateful && is_unsupported(&error) => Ok(false),
            loaded => loaded.map(|()| true),
        });
        if !is_loaded.map_err(|reason| self.snapshot_error(&reason, starts_stateful))? {
            self.progress.set_replay_lag(0);
            return Ok(None);
        }
        if replay_from > position {
            // The snapshot is ahead, for example after a crash between saving the first snapshot and storing
            // the position. So move the position up to the snapshot. The `counts` of handled events must add
            // up to the position, and `fit` adjusts them.
            self.set_position(Mark { position: replay_from, counts: counts.fit(replay_from) });
        }
        Ok(Some(replay_from))
    }

    /// Prepares the replay for a task that has no snapshot, and returns the first event to replay. A stateful
    /// task replays every event that it has ever received. A stateless one replays nothing, and gets `None`.
    fn restore_without_snapshot(&mut self, starts_stateful: bool) -> Result<Option<Sequence>, Failure> {
        if !starts_stateful {
            self.progress.set_replay_lag(0);
            return Ok(None);
        }
        let first_received = self.first_received();
        self.progress.set_replay_lag(self.handled.position - first_received);
        let first_retained = self.first_retained()?;
        if first_retained > first_received {
            return Err(self.gap_error(first_received, first_retained));
        }
        // Save the task's initial, empty state, to protect the events that the replay needs: retention keeps
        // all events after a snapshot.
        self.save_snapshot(first_received)?;
        Ok(Some(first_received))
    }

    /// Returns the sequence of the first event that the task ever received.
    fn first_received(&self) -> Sequence {
        // `expired` counts the events that the task never got: those before its starting point, and those
        // that retention removed unread. If events 0 to 4 have expired, the count is 5, the next sequence.
        self.handled.counts.expired.cast_signed()
    }

    fn first_retained(&self) -> Result<Sequence, Failure> {
        self.consumer.core.first_sequence().map_err(retried_without_limit)
    }

    /// Returns the `Failure::Halt` for a snapshot that can't be loaded. Its text tells the operator what to
    /// do.
    fn snapshot_error(&self, reason: &str, starts_stateful: bool) -> Failure {
        let path = self.named.snapshot_path();
        let snapshot_end = self.named.state_end().unwrap_or(0);
        // If the operator removes the snapshot, a task that starts stateful replays every event that it has
        // ever received. That works only if the stream still has all of those events.
        let first_received = self.first_received();
        let can_rebuild =
            starts_stateful && self.first_retained().is_ok_and(|oldest| oldest <= first_received);
        let alternative = if can_rebuild {
            format!("move {} away to rebuild the state from the log", path.display())
        } else {
            format!("restore {} from a backup, or {}", path.display(), self.start_over_advice())
        };
        Failure::Halt(format!(
            "the snapshot before event {snapshot_end} can't be loaded: {reason}; run a build that can load \
             it, or {alternative}"
        ))
    }

    /// Returns the `Failure::Halt` for a task whose state needs the events from `wanted` on, although
    /// retention has removed those below `first`.
    pub(super) fn gap_error(&self, wanted: Sequence, first: Sequence) -> Failure {
        Failure::Halt(format!(
            "the state needs events {wanted} to {}, which retention has removed; restore {} from a \
             backup, or {}",
            first - 1,
            self.named.snapshot_path().display(),
            self.start_over_advice()
        ))
    }

    pub(super) fn replay_error(&self, sequence: Sequence, reason: &str) -> String {
        format!(
            "event {sequence} is part of the state, but fails in the replay: {reason}; run a build that can \
             handle it, or {}",
            self.start_over_advice()
        )
    }

    fn start_over_advice(&self) -> String {
        format!("rename `{}` to start over with an empty state at the oldest event", self.named.name)
    }

    /// Returns the time by which the position must be stored, or `None` if it hasn't moved since it was last
    /// stored.
    pub(super) fn store_deadline(&self) -> Option<Instant> {
        let interval = self.consumer.core.options.position_interval;
        if self.handled.position == self.stored.position {
            None
        } else {
            self.stored_at.checked_add(interval)
        }
    }

    /// Saves a snapshot if enough events have passed since the last one. Stores the position if its interval
    /// has elapsed, or if the task asks for that.
    #[inline]
    pub(super) fn checkpoint_if_due(&mut self, now: Instant) -> Result<(), Failure> {
        self.snapshot_if_newly_stateful()?;
        if self.is_stateful() && self.snapshots.is_due(self.consumer.next) {
            self.checkpoint()?;
        }
        let has_interval_elapsed = || self.store_deadline().is_some_and(|deadline| deadline <= now);
        if self.task.must_store() || has_interval_elapsed() {
            self.store_position()?;
        }
        Ok(())
    }

    /// Saves the first snapshot of a task that seemed stateless, if the task has a state by now. A task seems
    /// stateless while `Task::save` returns `None`, as it may for an empty state.
    #[inline]
    fn snapshot_if_newly_stateful(&mut self) -> Result<(), Failure> {
        if self.has_state == Some(false) && self.task.save().is_some() {
            let next = self.consumer.next;
            // First make the task's side effects durable. A restart resumes after this snapshot, so it
            // wouldn't repeat a side effect that was lost.
            self.task.sync()?;
            // Unlike later snapshots, this one is saved before the position. In the other order, a crash in
            // between would leave no snapshot at all, and the restarted task would seem stateless.
            self.save_snapshot(next)?;
            self.has_state = Some(true);
            self.snapshots.restart_at(next);
            self.store_position()?;
        }
        Ok(())
    }

    /// Stores the position, and then a snapshot if the state has changed.
    pub(super) fn checkpoint(&mut self) -> Result<(), Failure> {
        self.snapshot_if_newly_stateful()?;
        self.store_position()?;
        let next = self.consumer.next;
        if self.is_stateful() && next != self.snapshots.last_end {
            // The snapshot will include the events below `next`, so the stored position must have reached
            // `next`. It may be lower only while `window` has events that the task hasn't finished.
            assert!(
                next <= self.stored.position || !self.window.is_empty(),
                "a snapshot is saved only after its position"
            );
            self.save_snapshot(next)?;
            self.snapshots.restart_at(next);
        }
        Ok(())
    }

    /// Saves the task's state as the snapshot of the events below `next`. Does nothing if the task returns no
    /// state.
    fn save_snapshot(&self, next: Sequence) -> Result<(), Failure> {
        let Some(state) = self.task.save() else { return Ok(()) };
        self.named.save_snapshot(next, &state).map_err(retried_without_limit)?;
        // A restart replays only the events after this snapshot, so retention may be able to remove more.
        self.consumer.core.update_retention();
        Ok(())
    }

    /// Makes the task's side effects durable, and then writes the position to disk.
    pub(super) fn store_position(&mut self) -> Result<(), Failure> {
        // With `must_store`, a started task can ask for this even if the position hasn't moved.
        if self.handled.position != self.stored.position || (self.is_started() && self.task.must_store()) {
            self.task.sync()?;
            self.consumer.store().map_err(retried_without_limit)?;
            self.stored = self.handled;
            self.stored_at = Instant::now();
            self.task.stored(self.stored.position);
        }
        Ok(())
    }
}
