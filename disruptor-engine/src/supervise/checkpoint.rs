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
//!
//! In `Supervisor`, `handled` is the position in memory, and `stored` is the position on the disk. Each has
//! *counts*: how many of the earlier events were passed, filtered, expired and so on. `consumer.next` is the
//! next event to read, which is below the position during a replay. The function `wait` doesn't block: it
//! turns an error into a `Failure` that is retried without limit.

use std::io;
use std::time::Instant;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::retry::wait;
use super::state::Mark;
use super::{Failure, Supervisor, Task, catch};
use crate::error::Error;

/// What a task has done with the state in its snapshot.
#[derive(PartialEq, Eq)]
enum Load {
    Loaded,
    /// The task has started without state, and doesn't support snapshots.
    Ignored,
}

/// Whether an error from `Task::load` says that the task doesn't support snapshots.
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
        // Forget the events that an earlier handler had in progress. They are read again.
        self.window = Default::default();
        let reports_state = self.task.start(self.handled.position)?;
        // This is `None` for a stateless task, which has nothing to replay.
        let replay_from = self.restore(reports_state)?;
        self.consumer.next = replay_from.unwrap_or(self.handled.position);
        // Count the events until the next snapshot from here.
        self.snapshots.restart_at(self.consumer.next);
        // A task that has loaded a snapshot has state, even if it has reported none.
        self.has_state = Some(replay_from.is_some());
        self.progress.set_starting(false);
        Ok(())
    }

    /// Loads the task's snapshot, if there is one. Returns the event at which the replay must begin, or
    /// `None` if the task is stateless. `reports_state` is the result of `Task::start`.
    fn restore(&mut self, reports_state: bool) -> Result<Option<Sequence>, Failure> {
        match self.named.load_snapshot() {
            // Load the snapshot even if the task reports no state. The task has just started, so it might
            // have a state that is still empty.
            Ok(Some((replay_from, state))) => self.restore_from_snapshot(replay_from, &state, reports_state),
            Ok(None) => self.restore_without_snapshot(reports_state),
            Err(Error::Damaged { reason, .. }) => Err(self.snapshot_error(reason, reports_state)),
            Err(other) => Err(wait(other)),
        }
    }

    /// Like `restore`, for a snapshot whose `state` includes the events below `replay_from`.
    fn restore_from_snapshot(
        &mut self,
        replay_from: Sequence,
        state: &[u8],
        reports_state: bool,
    ) -> Result<Option<Sequence>, Failure> {
        let Mark { position, counts } = self.handled;
        // The status shows the events to replay as lag. A negative number counts as 0.
        self.progress.set_replaying(position - replay_from);
        if self.load_state(state, reports_state)? == Load::Ignored {
            self.progress.set_replaying(0);
            return Ok(None);
        }
        if replay_from > position {
            // Move the position up to the snapshot. A task's first snapshot, for example, is saved before the
            // position, and the previous run may have stopped in between. The counts must add up to the
            // position, so `fit` adds the events in between as `uncounted`.
            self.advance(Mark { position: replay_from, counts: counts.fit(replay_from) });
        }
        Ok(Some(replay_from))
    }

    /// Like `restore`, if there is no snapshot. A task with state then replays every event that it has ever
    /// received.
    fn restore_without_snapshot(&mut self, reports_state: bool) -> Result<Option<Sequence>, Failure> {
        if !reports_state {
            self.progress.set_replaying(0);
            return Ok(None);
        }
        let first_received = self.origin();
        self.progress.set_replaying(self.handled.position - first_received);
        let first_retained = self.first_event()?;
        if first_retained > first_received {
            return Err(self.gap_error(first_received, first_retained));
        }
        // Save the task's initial, empty state, to protect the events that the replay needs: retention keeps
        // all events after a snapshot.
        self.save_snapshot(first_received)?;
        Ok(Some(first_received))
    }

    /// Passes a snapshot's state to the task. `reports_state` is the result of `Task::start`.
    fn load_state(&mut self, state: &[u8], reports_state: bool) -> Result<Load, Failure> {
        let result = catch(|| match self.task.load(state) {
            Ok(()) => Ok(Load::Loaded),
            // Only a task with state has to support snapshots.
            Err(error) if !reports_state && is_unsupported(&error) => Ok(Load::Ignored),
            Err(error) => Err(error),
        });
        result.map_err(|reason| self.snapshot_error(&reason, reports_state))
    }

    /// Returns the first event that the task ever received. All events before it count as `expired`, whether
    /// retention had removed them or the consumer began after them. Sequences start at 0, so that count is
    /// also the event's sequence.
    fn origin(&self) -> Sequence {
        self.handled.counts.expired.cast_signed()
    }

    /// Returns the oldest event that the stream still has.
    fn first_event(&self) -> Result<Sequence, Failure> {
        self.consumer.core.first_sequence().map_err(wait)
    }

    /// Returns the `Failure::Halt` for a snapshot that can't be loaded. Its text tells the operator what to
    /// do. `reports_state` is the result of `Task::start`. Without a snapshot, only a task that reports state
    /// rebuilds it from the log.
    fn snapshot_error(&self, reason: &str, reports_state: bool) -> Failure {
        let path = self.named.snapshot_path();
        let next = self.named.snapshot().unwrap_or(0);
        let has_all_events = || self.first_event().is_ok_and(|first| first <= self.origin());
        let otherwise = if reports_state && has_all_events() {
            format!("move {} away to rebuild the state from the log", path.display())
        } else {
            format!("restore {} from a backup, or {}", path.display(), self.start_over())
        };
        Failure::Halt(format!(
            "the snapshot before event {next} can't be loaded: {reason}; run a build that can load it, or \
             {otherwise}"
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
            self.start_over()
        ))
    }

    pub(super) fn replay_error(&self, sequence: Sequence, reason: &str) -> String {
        format!(
            "event {sequence} is part of the state, but fails in the replay: {reason}; run a build that can \
             handle it, or {}",
            self.start_over()
        )
    }

    /// Returns the advice, for an error message, on how to discard the task's state and start again.
    fn start_over(&self) -> String {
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
        if self.has_state == Some(true) && self.snapshots.is_due(self.consumer.next) {
            self.checkpoint()?;
        }
        if self.task.must_store() || self.store_deadline().is_some_and(|deadline| deadline <= now) {
            self.store()?;
        }
        Ok(())
    }

    /// Checks whether a task that seemed stateless has a state by now, and if so saves its first snapshot. A
    /// task can seem stateless because `Task::save` may return `None` while the state is empty.
    ///
    /// Unlike other snapshots, the first one is saved before the position is stored. Otherwise a crash in
    /// between would make the task appear stateless after the restart.
    #[inline]
    fn snapshot_if_newly_stateful(&mut self) -> Result<(), Failure> {
        let seemed_stateless = self.has_state == Some(false);
        if seemed_stateless && self.task.save().is_some() {
            let next = self.consumer.next;
            // As in every checkpoint, the effects must be durable first. A restart resumes after this
            // snapshot, and doesn't repeat them.
            self.task.sync()?;
            self.save_snapshot(next)?;
            self.has_state = Some(true);
            self.snapshots.restart_at(next);
            self.store()?;
        }
        Ok(())
    }

    /// Stores the position, and then a snapshot if the state has changed.
    pub(super) fn checkpoint(&mut self) -> Result<(), Failure> {
        self.snapshot_if_newly_stateful()?;
        self.store()?;
        let next = self.consumer.next;
        let is_snapshot_outdated = next != self.snapshots.next;
        if self.has_state == Some(true) && is_snapshot_outdated {
            // A snapshot must not be ahead of the stored position. The exception is a task that works on
            // several events at a time: its position stays behind `next` while it has unfinished events in
            // `window`.
            let is_position_stored = next <= self.stored.position;
            assert!(
                is_position_stored || !self.window.is_empty(),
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
        self.named.save_snapshot(next, &state).map_err(wait)?;
        // A restart replays only the events after this snapshot, so retention may be able to remove more.
        self.consumer.core.update_retention();
        Ok(())
    }

    /// Stores the position, once the task's effects up to that position are durable.
    pub(super) fn store(&mut self) -> Result<(), Failure> {
        let has_moved = self.handled.position != self.stored.position;
        // `has_state` is `None` until the task is started.
        let is_started = self.has_state.is_some();
        // A started task can demand a store although its position hasn't moved.
        if has_moved || (is_started && self.task.must_store()) {
            self.task.sync()?;
            self.consumer.store().map_err(wait)?;
            self.stored = self.handled;
            self.stored_at = Instant::now();
            self.task.stored(self.stored.position);
        }
        Ok(())
    }
}
