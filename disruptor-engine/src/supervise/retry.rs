//! The retry policy: when to try again, and when to give up on an event.

use std::time::Duration;

/// Why events can't be handled now.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure {
    /// The event can never be handled. It becomes a dead letter at once.
    Event(String),
    /// The event may be at fault. It becomes a dead letter after several attempts.
    Attempt(String),
    /// The event isn't at fault. It is retried without limit, and its batch stays whole.
    Wait(String),
    /// What was done since the position was stored may be lost. The task restarts at that position.
    Rewind(String),
    /// The inner failure, with the shortest delay before the retry.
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
            Self::Event(reason) | Self::Attempt(reason) | Self::Wait(reason) | Self::Rewind(reason) => reason,
            Self::RetryAfter(_, failure) => failure.reason(),
        }
    }
}
