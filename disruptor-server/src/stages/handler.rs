//! What a running stage implements.

use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::memory::Account;
use disruptor_engine::supervise::{Backoff, Progress, Retry};
pub(crate) use disruptor_engine::supervise::{Failure, Report, Taken};
use disruptor_engine::{BoxError, Event, Outcome, Sequence, Stopper};

use super::view::View;

/// Stands for the last event while there is none yet. It is below every sequence.
pub(super) const NO_EVENT: Sequence = -1;

/// A stage that handles events in batches.
pub(crate) trait Handler: Send {
    /// Returns the maximum number of events in a batch.
    fn batch(&self) -> usize {
        1
    }

    /// Returns the handler's window: how many events beyond the stage's position it may work on concurrently.
    /// Returns `None` if the handler works on batches instead.
    ///
    /// Only a handler with a window implements `poll`, `has_reports`, `wake_within` and `drain`.
    fn window(&self) -> Option<usize> {
        None
    }

    /// Starts the work on the events that the handler has taken, and returns what has happened since the last
    /// call. This must not block. Only a handler with a [window](Self::window) implements it.
    fn poll(&mut self) -> Vec<Report> {
        Vec::new()
    }

    /// Whether `poll` has something to report. When this turns true, the handler must call `Stopper::wake`.
    fn has_reports(&self) -> bool {
        false
    }

    /// Returns how soon `poll` must run again, even if no event arrives.
    fn wake_within(&self) -> Option<Duration> {
        None
    }

    /// Finishes or abandons the events that the handler has taken, before the stage stops. Returns the last
    /// reports. The first unfinished event and all later events are redelivered when the stage resumes. Only
    /// a handler with a [window](Self::window) implements this.
    fn drain(&mut self) -> Vec<Report> {
        Vec::new()
    }

    /// Whether the batch is large enough already.
    fn is_full(&self) -> bool {
        false
    }

    /// Returns the handler's own filters, so that they can be limited and stopped.
    fn own_filters(&mut self) -> &mut [View] {
        &mut []
    }

    /// Whether the handler copies the events of a batch. The copies count against the memory budget.
    fn copies_events(&self) -> bool {
        true
    }

    /// Frees the memory of the last batch, which has finished or failed.
    fn release(&mut self) {
        // Beginning a batch discards the contents of the last one.
        self.begin();
    }

    /// Begins a batch. If the previous batch failed, its events are redelivered.
    fn begin(&mut self) {}

    /// Adds an event to the batch.
    fn take(&mut self, event: &Event<'_>) -> Result<Taken, Failure>;

    /// Completes the batch. Its events count as handled afterwards.
    fn finish(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Returns the events of the batch that [`finish`](Self::finish) rejected or dead-lettered. Downstream
    /// stages don't get them.
    fn take_refused(&mut self) -> Vec<(Sequence, Outcome)> {
        Vec::new()
    }

    /// Makes the effects of all handled events durable. The position is stored afterwards.
    fn sync(&mut self) -> Result<(), Failure> {
        Ok(())
    }

    /// Whether the position must be stored before the next batch.
    fn must_store(&self) -> bool {
        false
    }

    /// Called once the position is stored.
    fn stored(&mut self) {}

    /// Whether a new handler must restore the previous handler's state, from a snapshot or by a replay.
    fn has_state(&self) -> bool {
        false
    }

    /// Returns a snapshot of the state, if the handler can take one.
    fn save(&self) -> Option<Vec<u8>> {
        None
    }

    /// Restores a snapshot.
    fn load(&mut self, _snapshot: &[u8]) -> Result<(), BoxError> {
        Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "this kind of stage has no state").into())
    }
}

/// What a handler with a [window](Handler::window) needs from the stage that runs it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) stopper: Stopper,
    pub(crate) progress: Arc<Progress>,
    pub(crate) account: Account,
}

type Make = dyn Fn(Link) -> Result<Box<dyn Handler>, Failure> + Send + Sync;

/// The delay before the first retry.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// How a stage is created and retried.
#[derive(Clone, derive_more::Debug)]
pub(crate) struct Recipe {
    /// Creates the handler, on the stage's thread.
    #[debug(skip)]
    pub(crate) make: Arc<Make>,
    /// How many times an event may fail before it becomes a dead letter.
    pub(crate) attempts: u32,
    pub(crate) longest_pause: Duration,
}

impl Recipe {
    /// Returns a recipe with five attempts and a backoff of at most 10 s, for a handler that needs no `Link`.
    pub(super) fn new<H: Handler + 'static>(
        make: impl Fn() -> Result<H, Failure> + Send + Sync + 'static,
    ) -> Self {
        Self {
            make: Arc::new(move |_| Ok(Box::new(make()?))),
            attempts: 5,
            longest_pause: Duration::from_secs(10),
        }
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(FIRST_BACKOFF, self.longest_pause)
    }

    pub(crate) fn retry(&self) -> Retry {
        Retry::new(self.attempts, self.backoff())
    }
}
