//! The failure of a stage: where and why it happened.

use std::any::Any;
use std::error::Error;
use std::fmt;

use crate::Sequence;
use crate::sync::{Arc, Mutex, lock, thread};

/// Any error that a handler returns.
pub type BoxError = Box<dyn Error + Send + Sync + 'static>;

/// The first failure of a pipeline: which stage failed, at which sequence, on which thread, and why.
///
/// All clones share the same failure, so cloning is cheap.
#[derive(Clone)]
pub struct Failure(Arc<Parts>);

struct Parts {
    stage: &'static str,
    sequence: Sequence,
    thread: String,
    cause: Cause,
}

/// Why a stage failed.
pub enum Cause {
    /// The handler returned this error, and the stage's `on_error` stopped the pipeline.
    Error(BoxError),
    /// The handler panicked.
    Panic(Panic),
}

/// A handler's panic: its message and its payload.
pub struct Panic {
    message: String,
    payload: Mutex<Option<Box<dyn Any + Send>>>,
}

impl Failure {
    pub(crate) fn new(stage: &'static str, sequence: Sequence, cause: Cause) -> Self {
        let thread = thread::current().name().unwrap_or("unnamed").to_owned();
        Self::on_thread(stage, sequence, thread, cause)
    }

    /// Creates the failure of a stage that ran on the named thread. The thread may belong to another process.
    pub(crate) fn on_thread(stage: &'static str, sequence: Sequence, thread: String, cause: Cause) -> Self {
        Self(Arc::new(Parts { stage, sequence, thread, cause }))
    }

    /// The name of the stage that failed.
    #[must_use]
    pub fn stage(&self) -> &'static str {
        self.0.stage
    }

    /// The sequence of the event at which the stage failed. For a slice handler, this is the slice's first
    /// event.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.0.sequence
    }

    /// The name of the thread on which the stage failed.
    #[must_use]
    pub fn thread(&self) -> &str {
        &self.0.thread
    }

    /// Why the stage failed.
    #[must_use]
    pub fn cause(&self) -> &Cause {
        &self.0.cause
    }

    /// True if the handler panicked, false if it returned an error.
    #[must_use]
    pub fn is_panic(&self) -> bool {
        matches!(self.0.cause, Cause::Panic(_))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.is_panic() { "panicked" } else { "failed" };
        write!(f, "stage `{}` {verb} at sequence {}: {}", self.stage(), self.sequence(), self.cause())
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Failure")
            .field("stage", &self.stage())
            .field("sequence", &self.sequence())
            .field("thread", &self.thread())
            .field("cause", self.cause())
            .finish()
    }
}

impl Error for Failure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match &self.0.cause {
            Cause::Error(error) => Some(error.as_ref()),
            Cause::Panic(_) => None,
        }
    }
}

/// Returns a panic's message. `panic!` carries a `String` if it has formatted it, and a `&str` otherwise.
#[must_use]
pub fn panic_text(payload: &(dyn Any + Send)) -> Option<&str> {
    payload.downcast_ref::<String>().map(String::as_str).or_else(|| payload.downcast_ref().copied())
}

impl Cause {
    pub(crate) fn panic(payload: Box<dyn Any + Send>) -> Self {
        let message = panic_text(&*payload).unwrap_or("a panic without a message").to_owned();
        Self::Panic(Panic { message, payload: Mutex::new(Some(payload)) })
    }
}

impl Panic {
    /// The panic's message.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Takes the payload, for [`std::panic::resume_unwind`]. Only the first call returns it.
    pub fn take_payload(&self) -> Option<Box<dyn Any + Send>> {
        lock(&self.payload).take()
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(error) => error.fmt(f),
            Self::Panic(panic) => f.write_str(panic.message()),
        }
    }
}

impl fmt::Debug for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(error) => f.debug_tuple("Error").field(error).finish(),
            Self::Panic(panic) => f.debug_tuple("Panic").field(&panic.message()).finish(),
        }
    }
}

/// An error that a handler returned, as shown to the stage's [`OnError`](crate::OnError) policy.
///
/// A panic is not a `Fault`. It always stops the pipeline, because the handler's state may be corrupt.
#[derive(Debug)]
pub struct Fault<'a> {
    /// The name of the stage.
    pub stage: &'static str,
    /// The sequence of the event that failed. For a slice handler, this is the slice's first event.
    pub sequence: Sequence,
    /// The error that the handler returned.
    pub error: &'a (dyn Error + Send + Sync + 'static),
    /// How many times in a row the handler has failed on this event, including this failure.
    pub tries: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_names_stage_sequence_and_cause() {
        let failure = Failure::new("risk", 41, Cause::Error("limit exceeded".into()));
        assert_eq!(failure.to_string(), "stage `risk` failed at sequence 41: limit exceeded");
        assert_eq!(failure.source().expect("an error has a source").to_string(), "limit exceeded");
        assert!(!failure.is_panic());
    }

    #[test]
    fn panic_keeps_its_message_and_returns_its_payload_once() {
        let failure = Failure::new("risk", 7, Cause::panic(Box::new("went wrong".to_owned())));
        assert_eq!(failure.to_string(), "stage `risk` panicked at sequence 7: went wrong");
        let Cause::Panic(panic) = failure.cause() else { panic!("a panic") };
        let payload = panic.take_payload().expect("the payload");
        assert_eq!(payload.downcast_ref::<String>().map(String::as_str), Some("went wrong"));
        assert!(panic.take_payload().is_none());
    }
}
