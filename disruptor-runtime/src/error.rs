//! The errors of producers, and of starting a pipeline.

use std::fmt;
use std::io;
use std::time::Duration;

use thiserror::Error;

use crate::Sequence;
use crate::failure::{Cause, Failure};
use crate::sync::Arc;

/// The pipeline accepts no more events, because a stage failed or the pipeline was shut down.
///
/// The message gives the reason. After a failure, [`failure`](Self::failure) returns the stage, the sequence
/// and the cause. The error is a single pointer, so returning it is cheap.
#[derive(Clone, Debug)]
pub struct Closed(Arc<Why>);

#[derive(Debug)]
pub(crate) enum Why {
    Failed(Failure),
    /// The poller with this name was dropped.
    PollerDropped(&'static str),
    /// The poller with this name runs in another process.
    Elsewhere(&'static str),
    /// The poller with this name was dropped with `poll: release` in a process that used this ring earlier.
    Released(&'static str),
    /// The poller with this name has already ended, in a process that used this ring earlier.
    EndedEarlier(&'static str),
    /// There are no sequences left.
    NoSequence,
    /// The `Running` was dropped.
    HandleDropped,
    /// A drain was requested.
    Drained,
    Halted,
}

impl Closed {
    pub(crate) fn new(why: Why) -> Self {
        Self(Arc::new(why))
    }

    /// Ranks the reason, so that the most important of several reasons is reported. A stage failure ranks
    /// highest, and a normal drain ranks lowest.
    pub(crate) fn rank(&self) -> u8 {
        match &*self.0 {
            Why::Failed(_) => 2,
            Why::Drained => 0,
            _ => 1,
        }
    }

    /// The failure that closed the pipeline, or `None` if it was closed on purpose.
    #[must_use]
    pub fn failure(&self) -> Option<&Failure> {
        match &*self.0 {
            Why::Failed(failure) => Some(failure),
            _ => None,
        }
    }

    /// The stage that failed, if one did.
    #[must_use]
    pub fn stage(&self) -> Option<&'static str> {
        self.failure().map(Failure::stage)
    }

    /// The sequence at which the stage failed, if one did.
    #[must_use]
    pub fn sequence(&self) -> Option<Sequence> {
        self.failure().map(Failure::sequence)
    }

    /// Why the stage failed, if one did.
    #[must_use]
    pub fn cause(&self) -> Option<&Cause> {
        self.failure().map(Failure::cause)
    }

    /// True if the pipeline was halted. Events that weren't handled before the halt will never be handled.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        matches!(&*self.0, Why::Halted)
    }
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Why::Failed(failure) => write!(f, "the pipeline is closed: {failure}"),
            Why::PollerDropped(poller) => {
                write!(
                    f,
                    "the pipeline is closed: its poller `{poller}` was dropped; keep it while you publish, \
                     or use `poll: release` (`OnDrop::Release`)"
                )
            }
            Why::Elsewhere(poller) => {
                write!(f, "another process has the poller `{poller}`: select it here with `Options::stages`")
            }
            Why::Released(poller) => write!(
                f,
                "the poller `{poller}` was released when an earlier process dropped it, and the ring keeps no \
                 events for it: use a `Tap` for readers that come and go"
            ),
            Why::EndedEarlier(poller) => write!(
                f,
                "the pipeline is closed: its poller `{poller}` has ended in an earlier process; attach again \
                 when there is a new ring"
            ),
            Why::NoSequence => f.write_str(
                "the pipeline is closed: it has used all of its 2^60 sequences; start a new pipeline",
            ),
            Why::HandleDropped => f.write_str(
                "the pipeline is closed: its `Running` was dropped; keep it while you publish, and then call \
                 `join`",
            ),
            Why::Drained => f.write_str("the pipeline is closed: it was told to drain"),
            Why::Halted => f.write_str("the pipeline is closed: it was halted"),
        }
    }
}

/// Exists only to put a hint into a rustc error message.
///
/// If a closure for [`run`](crate::Pipeline::run) uses `?` and ends in `Ok(())`, rustc can't infer the
/// closure's error type. Its error message lists the types into which `?` could convert a [`Closed`]. This
/// module adds a type to that list whose path reads as a hint: `end_the_closure_with::Ok<(), Closed>`.
pub mod end_the_closure_with {
    use std::marker::PhantomData;

    use super::Closed;

    /// Reads like the expression `Ok::<(), Closed>(())`.
    #[derive(Debug)]
    pub struct Ok<T, E>(PhantomData<(T, E)>);

    impl From<Closed> for Ok<(), Closed> {
        fn from(_: Closed) -> Self {
            Self(PhantomData)
        }
    }
}

impl std::error::Error for Closed {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.failure().map(|failure| failure as _)
    }
}

/// Why [`try_publish`](crate::Producer::try_publish) published nothing.
#[derive(Clone, Debug, Error)]
pub enum TryPublishError {
    /// The ring has no free slot. Nothing was written.
    #[error(
        "the ring is full, as its slowest stage has not freed a slot yet: try again later, or enlarge the \
         ring"
    )]
    Full,
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Why [`publish_batch`](crate::Producer::publish_batch) published nothing.
#[derive(Clone, Debug, Error)]
pub enum BatchError {
    /// The batch is larger than the ring.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Why [`try_publish_batch`](crate::Producer::try_publish_batch) published nothing.
#[derive(Clone, Debug, Error)]
pub enum TryBatchError {
    /// The batch is larger than the ring.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    /// The ring has too few free slots. Nothing was written.
    #[error("the ring has too few free slots for this batch: try again later, or publish a smaller batch")]
    Full,
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
}

impl From<TryPublishError> for TryBatchError {
    fn from(error: TryPublishError) -> Self {
        match error {
            TryPublishError::Full => Self::Full,
            TryPublishError::Closed(closed) => Self::Closed(closed),
        }
    }
}

/// Why [`publish_within`](crate::Producer::publish_within) published nothing.
#[derive(Clone, Debug, Error)]
pub enum TimedPublishError {
    /// No slot became free in time. Nothing was written.
    #[error(
        "no slot became free in {waited:?}: find the slow stage with `monitor().stages()`, or enlarge the \
         ring"
    )]
    Timeout {
        /// How long the producer waited.
        waited: Duration,
    },
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
}

/// Why [`publish_batch_within`](crate::Producer::publish_batch_within) published nothing.
#[derive(Clone, Debug, Error)]
pub enum TimedBatchError {
    /// The batch is larger than the ring.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    /// Too few slots became free in time. Nothing was written.
    #[error(
        "too few slots became free in {waited:?}: find the slow stage with `monitor().stages()`, enlarge the \
         ring, or publish smaller batches"
    )]
    Timeout {
        /// How long the producer waited.
        waited: Duration,
    },
    /// The pipeline accepts no more events.
    #[error(transparent)]
    Closed(#[from] Closed),
}

impl From<TimedPublishError> for TimedBatchError {
    fn from(error: TimedPublishError) -> Self {
        match error {
            TimedPublishError::Timeout { waited } => Self::Timeout { waited },
            TimedPublishError::Closed(closed) => Self::Closed(closed),
        }
    }
}

/// A claim of more slots than the ring has, which can never succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "a claim of {requested} slots is larger than the ring, which has {ring}: publish in batches of at most \
     {ring}"
)]
pub struct TooLarge {
    /// The number of slots that were requested.
    pub requested: usize,
    /// The number of slots in the ring.
    pub ring: usize,
}

/// A stage or a poller failed because its own thread published into the full ring. That thread would have to
/// free a slot itself, so it would wait forever.
///
/// This error is the [`Cause::Error`] of the [`Failure`]; retrieve it with `downcast_ref::<OwnRing>()`. To
/// avoid it, use [`try_publish`](crate::Producer::try_publish) on that thread, or send the events to a second
/// pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "its thread publishes into its own ring, whose {ring} slots are full, and would wait for itself forever: \
     use `try_publish` there, a larger ring, or a second pipeline; if the thread drives a poller, poll before \
     the ring is full"
)]
pub struct OwnRing {
    /// The number of slots in the ring.
    pub ring: usize,
}

/// A thread published through a clone of the producer while it was writing an event, and the ring was full
/// behind that event. The thread would have to finish the event first, so it would wait forever.
///
/// This error is the [`Cause::Error`] of a [`Failure`] whose stage is `producer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "a thread publishes while it writes this event, and the ring's {ring} slots are full behind it, so it \
     would wait for itself forever: publish after the closure has returned, or use `try_publish` in it"
)]
pub struct NestedPublish {
    /// The number of slots in the ring.
    pub ring: usize,
}

/// Why a pipeline didn't start. None of its threads is left running, and no event was handled.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum SpawnError {
    /// A stage names a core that doesn't exist on this machine or is offline.
    #[error(
        "stage `{stage}` cannot be pinned to core {core}: the cores of this machine are {}",
        list(.cores)
    )]
    NoSuchCore {
        /// The stage's name.
        stage: &'static str,
        /// The core that the stage names.
        core: usize,
        /// The cores of this machine.
        cores: Vec<usize>,
    },
    /// The `cores` setting lists too few cores. It must list one core for each thread that has no `core`
    /// setting.
    #[error(
        "`cores` is [{}], but {threads} threads need a core each: name more cores, or fuse stages (`a + b`)",
        list(.cores)
    )]
    TooFewCores {
        /// The number of threads to pin.
        threads: usize,
        /// The cores that the setting names.
        cores: Vec<usize>,
    },
    /// The OS refused to pin a stage's thread to its core.
    #[error(
        "the system refused to pin stage `{stage}` to core {core}: check which cores this process may use \
         (`taskset -cp $$`, the container's cpuset)"
    )]
    PinRefused {
        /// The stage's name.
        stage: &'static str,
        /// The core that the stage names.
        core: usize,
    },
    /// The pipeline has pollers, which this call can't return.
    #[error(
        "the pipeline has pollers ({}): start it with `spawn_with_pollers`, which returns them",
        stages.join(", ")
    )]
    Pollers {
        /// The names of the pollers.
        stages: Vec<String>,
    },
    /// The real-time priority for the pipeline's threads is outside of the valid range.
    #[error("there is no real-time priority {priority}: choose 1 to 99")]
    NoSuchPriority {
        /// The requested priority.
        priority: u8,
    },
    /// The stack size for the stages' threads is too small for any stage, or too large for any machine.
    #[error("a stage cannot have a stack of {bytes} bytes: choose 65536 to 1099511627776")]
    StackSize {
        /// The requested size in bytes.
        bytes: usize,
    },
    /// A stage's batch limit is 0, or larger than the ring.
    #[error("stage `{stage}` has `batch: {batch}`: choose 1 to {ring}, the size of the ring")]
    BatchLimit {
        /// The stage's name.
        stage: &'static str,
        /// The requested limit.
        batch: usize,
        /// The number of slots in the ring.
        ring: usize,
    },
    /// The name for a stage's thread contains a NUL character, which the OS doesn't allow.
    #[error("stage `{stage}` cannot have the thread name {name:?}: remove the NUL character")]
    ThreadName {
        /// The stage's name.
        stage: &'static str,
        /// The requested name.
        name: String,
    },
    /// The stage's handler is [`Elsewhere`](crate::Elsewhere), but the pipeline was started as a
    /// single-process pipeline.
    #[error(
        "stage `{stage}` runs `Elsewhere`: start the pipeline with `create` or `attach` of the crate \
         `disruptor-ipc`, or give the stage a handler"
    )]
    Elsewhere {
        /// The stage's name.
        stage: &'static str,
    },
    /// Some stages of a thread run in this process, and others in another.
    #[error(
        "`{}` share a thread, so they run in one process: select all of them for this process, or none",
        stages.join(" + ")
    )]
    SplitThread {
        /// The stages of the thread.
        stages: Vec<String>,
    },
    /// A stage of a shared ring changes events, but has no list. After its death, nobody would know that an
    /// event may be half written.
    #[error("`{stage}` changes events in a shared ring, so it needs a list: declare `{stage}(&mut *);`")]
    UnlistedWriter {
        /// The stage's name.
        stage: &'static str,
    },
    /// The OS couldn't start a stage's thread.
    #[error("the system could not start a thread for stage `{stage}`: {source}")]
    Thread {
        /// The stage's name.
        stage: &'static str,
        /// The OS error.
        source: io::Error,
    },
}

fn list(cores: &[usize]) -> String {
    cores.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Why [`run`](crate::Pipeline::run) returns no handlers.
#[derive(Debug, Error)]
pub enum RunError {
    /// The pipeline didn't start.
    #[error(transparent)]
    Spawn(#[from] SpawnError),
    /// A stage failed.
    #[error(transparent)]
    Failed(#[from] Failure),
}
