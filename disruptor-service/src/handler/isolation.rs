//! Lets the program that hosts a service trace a crash of the process to a handler, and keep that handler
//! from crashing the process again.

use std::fmt;
use std::sync::Arc;

use disruptor_journal::Sequence;

use super::abort;
use crate::base::failure::FailureKind;
use crate::base::sync::catch_panic;

/// Remembers across restarts where a service has crashed the process. The server implements this trait for
/// the services that it hosts. See [`Service::isolate`](crate::Service::isolate).
pub trait Isolation: fmt::Debug + Send + Sync {
    /// The current thread is about to run a handler for the entry with this sequence, or to save a state if
    /// `sequence` is `None`. `handler` is an id that stays the same across restarts and builds.
    ///
    /// # Errors
    /// Returns why the handler must not run. The service treats the error like a panic of that handler.
    fn enter(&self, handler: u64, sequence: Option<Sequence>) -> Result<(), String>;

    /// The handler on the current thread has returned or panicked.
    fn leave(&self);

    /// A recovery is about to start.
    ///
    /// # Errors
    /// Returns why the recovery must not start. The service then fails with [`FailureKind::Crash`].
    fn begin_recovery(&self) -> Result<(), String>;

    /// The recovery has finished or failed. The service may call this method repeatedly.
    fn end_recovery(&self);

    /// An operator has restarted the service, so everything may run again.
    fn allow_all(&self);

    /// An operator has requested a snapshot, so the states may be saved again.
    fn allow_snapshots(&self);
}

/// Runs the user's code for one stage.
#[derive(Clone)]
pub(crate) struct Guard {
    isolation: Option<Arc<dyn Isolation>>,
    /// The id of the stage's handler, which is a hash of the stage's name.
    handler_id: u64,
}

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

/// One step of the FNV-1a hash. The ids of handlers are stored, so the hash must never change.
fn mix(hash: u64, value: u64) -> u64 {
    (hash ^ value).wrapping_mul(0x100_0000_01b3)
}

impl Guard {
    pub(crate) fn new(isolation: Option<Arc<dyn Isolation>>, stage: &str) -> Self {
        Self { isolation, handler_id: stage.bytes().map(u64::from).fold(FNV_OFFSET_BASIS, mix) }
    }

    /// Runs a handler for an input, a timer or an effect. `kind` says which of these it is. Returns an error
    /// if the handler panics, or if the [`Isolation`], which traces crashes, doesn't let it run.
    #[inline(always)]
    pub(crate) fn run<T>(
        &self,
        sequence: Sequence,
        kind: FailureKind,
        call: impl FnOnce() -> T,
    ) -> Result<T, String> {
        // Each timer gets its own handler id, because several timers and an input can share a sequence, and
        // an operator can skip each of them separately.
        let handler = match kind {
            FailureKind::Timer(timer_id) => mix(self.handler_id, timer_id),
            _ => self.handler_id,
        };
        // With `panic = "abort"`, a panic can't be caught. Note `sequence`, so that the panic hook prints it.
        self.isolate(handler, Some(sequence), || abort::with_sequence_noted(sequence, kind, call))
    }

    /// Runs code that copies, saves or checks a state for snapshots. Returns an error if that code panics, or
    /// if the [`Isolation`] doesn't let it run.
    pub(crate) fn run_snapshot_code<T>(&self, call: impl FnOnce() -> T) -> Result<T, String> {
        // The `Isolation` blames a crash of the process on the id that was running. Invert the bits of
        // `handler_id` to get a separate id, so that a crash while saving isn't blamed on the handler.
        let saving_id = !self.handler_id;
        self.isolate(saving_id, None, call)
    }

    /// Runs `call`, and turns a panic into an error. `handler` is the id of the code that `call` runs. `at`
    /// is the sequence that it handles, or `None` for snapshot code.
    #[inline(always)]
    fn isolate<T>(&self, handler: u64, at: Option<Sequence>, call: impl FnOnce() -> T) -> Result<T, String> {
        // Tell the `Isolation` what is about to run, so that it can trace a crash of the process to
        // `handler`. It may return an error, to keep `call` from running.
        if let Some(isolation) = &self.isolation {
            isolation.enter(handler, at)?;
        }
        let result = catch_panic(call);
        if let Some(isolation) = &self.isolation {
            isolation.leave();
        }
        result
    }
}
