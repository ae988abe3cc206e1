//! The retry policy: when to retry, and when to dead-letter an event.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use disruptor_journal::BoxError;
use disruptor_runtime::__private::panic_text;
use disruptor_runtime::Sequence;

use crate::backoff::Backoff;

/// The cap on the delay before a retry, whatever delay is requested.
const MAX_DELAY: Duration = Duration::from_secs(24 * 3600);

/// Why events can't be handled now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure {
    /// The event can never be handled. It becomes a dead letter at once.
    Event(String),
    /// The event may be at fault. It becomes a dead letter after several attempts.
    Attempt(String),
    /// The event isn't at fault. It is retried without limit, and its batch isn't split.
    Wait(String),
    /// The work done since the position was last stored may be lost. The task restarts at the stored
    /// position.
    Rewind(String),
    /// An operator must intervene, as the message explains. Until then, this is retried like
    /// [`Wait`](Self::Wait).
    Halt(String),
    /// The inner failure, with the minimum delay before the retry.
    RetryAfter(Duration, Box<Self>),
}

impl Failure {
    /// Delays the retry by at least this long, as a `Retry-After` header asks.
    #[must_use]
    pub fn retry_after(self, delay: Duration) -> Self {
        Self::RetryAfter(delay, Box::new(self))
    }

    /// Returns the text for the status and the dead letter.
    #[must_use]
    pub fn reason(&self) -> &str {
        match self {
            Self::Event(reason)
            | Self::Attempt(reason)
            | Self::Wait(reason)
            | Self::Rewind(reason)
            | Self::Halt(reason) => reason,
            Self::RetryAfter(_, failure) => failure.reason(),
        }
    }

    /// Returns the failure without its delay.
    pub(super) fn cause(&self) -> &Self {
        if let Self::RetryAfter(_, failure) = self { failure.cause() } else { self }
    }

    /// Returns the minimum delay before the retry, which is zero unless the failure requests a delay.
    #[must_use]
    pub fn min_delay(&self) -> Duration {
        if let Self::RetryAfter(delay, _) = self { MAX_DELAY.min(*delay) } else { Duration::ZERO }
    }

    /// Whether the event may be the cause, so that the failure can lead to a dead letter.
    #[must_use]
    pub fn blames_event(&self) -> bool {
        matches!(self.cause(), Self::Event(_) | Self::Attempt(_))
    }

    /// Whether no retry can help, so that the event becomes a dead letter at once.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self.cause(), Self::Event(_))
    }
}

/// Converts a stream error into a failure that is retried without limit.
pub(super) fn retried_without_limit(error: impl Display) -> Failure {
    Failure::Wait(error.to_string())
}

/// Runs the user's code, and returns the text of its error or panic.
#[inline]
pub(crate) fn catch<T>(run: impl FnOnce() -> Result<T, BoxError>) -> Result<T, String> {
    catch_panic(run)?.map_err(|error| error.to_string())
}

/// Calls `run`, and returns the text of its panic as an error.
#[inline]
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run))
        .map_err(|panic| format!("panic: {}", panic_text(&*panic).unwrap_or("no message")))
}

/// How many times an event is attempted, and how long to wait between attempts.
#[derive(Clone, Debug)]
pub struct Retry {
    max_attempts: u32,
    backoff: Backoff,
    last_failed_event: Sequence,
    /// How often that event has failed.
    failures: u32,
}

impl Retry {
    /// Creates a policy that dead-letters an event after this many attempts. The backoff is reset after each
    /// success and each dead letter.
    #[must_use]
    pub fn new(attempts: u32, backoff: Backoff) -> Self {
        let no_event = -1;
        Self { max_attempts: attempts, backoff, last_failed_event: no_event, failures: 0 }
    }

    /// Counts a failure at an event. Returns whether the event becomes a dead letter.
    pub fn gives_up(&mut self, failure: &Failure, event: Sequence) -> bool {
        if !failure.blames_event() {
            return false;
        }
        let earlier_failures = if self.last_failed_event == event { self.failures } else { 0 };
        self.last_failed_event = event;
        self.failures = earlier_failures.saturating_add(1);
        failure.is_permanent() || self.failures >= self.max_attempts
    }

    /// Returns how long to wait before the next attempt.
    pub fn delay(&mut self, failure: &Failure) -> Duration {
        self.backoff.next_delay().clamp(failure.min_delay(), MAX_DELAY)
    }

    /// Resets the backoff to its shortest delay. The count of failures needs no reset, because `gives_up`
    /// starts it again when another event fails.
    #[inline]
    pub(crate) fn reset(&mut self) {
        self.backoff.reset();
    }
}
