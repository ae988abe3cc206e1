//! What a supervisor runs.

use std::time::Duration;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::Failure;
use crate::envelope::Event;
use crate::registry::Outcome;

/// What a task decides about an event.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Taken {
    /// Downstream consumers receive the event.
    Passed,
    /// The task's filter drops the event. Nothing is stored, because downstream tasks apply the same filter
    /// again.
    Filtered,
    /// The event is withheld from downstream consumers, and the reason is stored.
    Rejected(String),
    /// The event isn't meant for this task, and doesn't count toward the batch size.
    Skipped,
    /// The batch ends before this event, and the event is redelivered.
    Deferred,
}

/// What a task wants to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Plan {
    /// Take a batch of at most this many events.
    Batch(usize),
    /// Take events without waiting for earlier events to finish, up to this many beyond the position. The
    /// task must be stateless, and must always return this plan. It [reports](Task::poll) when each event is
    /// finished.
    Window(usize),
    /// Take no events. Ask again when the event with this sequence is committed.
    Pause(Sequence),
    /// Save the state, and start again.
    Restart,
    /// Save the state, and end.
    End,
}

/// What has happened to an event that a task has taken into its [window](Plan::Window).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Report {
    /// The event is handled.
    Handled(Sequence),
    /// The event becomes a dead letter, for this reason.
    Dead(Sequence, String),
    /// An attempt has failed for this reason, and the task will retry.
    Failed(String),
}

/// Handles the events of a stream in batches: [`begin`](Self::begin), [`take`](Self::take) for each event,
/// then [`finish`](Self::finish). If any of them fails or panics, the batch is retried.
///
/// Each method that can fail returns a [`Failure`], which says how to retry.
pub trait Task {
    /// Creates the user's handler with an empty state, replacing any earlier handler. `position` is the first
    /// event that isn't handled yet. Returns whether the handler has state, which the supervisor then
    /// restores.
    fn start(&mut self, position: Sequence) -> Result<bool, Failure>;

    /// Whether the last failure has left the handler unusable. After a panic, the handler is always
    /// restarted.
    fn needs_restart(&self) -> bool;

    /// Returns a snapshot of the state, or `None` if only a replay can rebuild it.
    fn save(&self) -> Option<Vec<u8>>;

    /// Restores a snapshot. An error halts the task. However, a stateless task may return
    /// [`Unsupported`](std::io::ErrorKind::Unsupported) to ignore the snapshot.
    fn load(&mut self, snapshot: &[u8]) -> Result<(), BoxError>;

    /// Begins a batch, or returns another plan, such as a pause.
    fn begin(&mut self) -> Result<Plan, Failure>;

    /// Takes an event into the batch. In a replay, the event was handled before and only rebuilds the state.
    fn take(&mut self, event: Event<'_>, is_replay: bool) -> Result<Taken, Failure>;

    /// Whether the batch must end after the last event that was read.
    fn is_full(&self) -> bool;

    /// Completes the batch. Returns the events that `take` reported as passed, but that were ultimately
    /// rejected or dead-lettered.
    fn finish(&mut self) -> Result<Vec<(Sequence, Outcome)>, Failure> {
        Ok(Vec::new())
    }

    /// Starts the work on the events in the [window](Plan::Window), and returns what has happened since the
    /// last call. This must not block.
    fn poll(&mut self) -> Vec<Report> {
        Vec::new()
    }

    /// Whether [`poll`](Self::poll) has something to report. When this turns true, the task must call
    /// [`Stopper::wake`](crate::Stopper::wake).
    fn has_reports(&self) -> bool {
        false
    }

    /// Empties the [window](Plan::Window) before the supervisor stops, and returns the last reports.
    ///
    /// Events may be left unfinished. The task later resumes at the first of them, and gets every event from
    /// there on again.
    fn drain(&mut self) -> Vec<Report> {
        Vec::new()
    }

    /// Called when the event that has just failed became a dead letter.
    fn gave_up(&mut self, _reason: &str) {}

    /// Returns how soon [`begin`](Self::begin) must be called again if no event arrives.
    fn wake_within(&self) -> Option<Duration> {
        None
    }

    /// Whether the position must be stored before the next batch.
    fn must_store(&self) -> bool;

    /// Makes the effects of all finished batches durable, before their position is stored.
    fn sync(&mut self) -> Result<(), Failure>;

    /// Called once this position is stored.
    fn stored(&mut self, position: Sequence);
}
