//! Results of a poll, and what its closure may return.

use std::ops::ControlFlow;

use thiserror::Error;

use crate::Sequence;
use crate::error::Closed;
use crate::failure::BoxError;

/// What a poll has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Poll {
    /// This many events were handled. The number is 0 if all available slots were aborted claims, which can
    /// happen only with several producers.
    Handled(usize),
    /// There are events, but the poller's upstream stages haven't handled them yet.
    Gated,
    /// There are no events yet.
    Idle,
}

/// Why a poll has ended early.
#[derive(Debug, Error)]
pub enum PollError {
    /// No more events will arrive, because the poller has handled its whole stream or the pipeline was
    /// halted. The [`Closed`] tells you whether the cause was a failure, a halt, or the normal end of the
    /// stream.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// The pipeline sends no wake-ups, so a task that waits for events would sleep forever.
    #[error(
        "the poller `{poller}` cannot be awaited, as it gets no wake-ups: declare it with `wait: Blocking`; \
         with a builder, call `.wait(Blocking::default())` on the stage or `wake_ups` on the builder"
    )]
    NoWakeUps {
        /// The poller.
        poller: &'static str,
    },
    /// The closure failed on an event. The earlier events count as handled, and the failed event is
    /// redelivered.
    #[error("the poller `{poller}` failed at sequence {sequence}: {error}")]
    Failed {
        /// The poller.
        poller: &'static str,
        /// The event.
        sequence: Sequence,
        /// What the closure returned.
        #[source]
        error: BoxError,
    },
}

/// The return type of a poller's closure. The closure may return `()`, a [`ControlFlow`] that can stop the
/// poll after this event, or a `Result` of either.
pub trait Polled {
    /// Returns whether to continue.
    ///
    /// # Errors
    /// The error that the closure returned.
    fn into_flow(self) -> Result<ControlFlow<()>, BoxError>;
}

impl Polled for () {
    #[inline]
    fn into_flow(self) -> Result<ControlFlow<()>, BoxError> {
        Ok(ControlFlow::Continue(()))
    }
}

impl Polled for ControlFlow<()> {
    #[inline]
    fn into_flow(self) -> Result<Self, BoxError> {
        Ok(self)
    }
}

impl<T: Polled, X: Into<BoxError>> Polled for Result<T, X> {
    #[inline]
    fn into_flow(self) -> Result<ControlFlow<()>, BoxError> {
        self.map_err(Into::into)?.into_flow()
    }
}
