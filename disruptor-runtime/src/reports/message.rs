//! A report that is queued for the `tracing` subscriber.

use std::time::Duration;

use tracing::dispatcher::{WeakDispatch, with_default};

use crate::Sequence;
use crate::failure::{Failure, Fault};
use crate::panics::quietly;

use crate::snapshot::FailureSnapshot;

/// A report with copies of all its data, so that it keeps nothing of the pipeline alive.
#[derive(Debug)]
pub(super) struct Message {
    pub(super) pipeline: &'static str,
    pub(super) subscriber: Option<WeakDispatch>,
    pub(super) content: Content,
}

#[derive(Debug)]
pub(super) enum Content {
    Started { threads: usize, ring: usize, warnings: Vec<String> },
    Failed(FailureSnapshot),
    Skipped { error: StageError, events: u64 },
    Withheld { error: StageError, events: u64 },
    Rewound { error: StageError, times: u64, tries: u32, pause: Duration },
    Dropped { dropped: u64 },
    Draining,
    Halting,
    Waiting { waited: Duration },
    Ended,
}

#[derive(Debug)]
pub(super) struct StageError {
    stage: &'static str,
    sequence: Sequence,
    text: String,
}

impl StageError {
    pub(super) fn of(fault: &Fault<'_>) -> Self {
        let text = quietly(|| fault.error.to_string())
            .unwrap_or_else(|| "an error whose text could not be read".into());
        Self { stage: fault.stage, sequence: fault.sequence, text }
    }
}

impl Content {
    pub(super) fn failed(failure: &Failure) -> Self {
        Self::Failed(quietly(|| FailureSnapshot::of(failure)).unwrap_or_else(|| FailureSnapshot {
            stage: failure.stage().to_owned(),
            sequence: failure.sequence(),
            thread: failure.thread().to_owned(),
            panic: failure.is_panic(),
            cause: "an error whose text could not be read".to_owned(),
        }))
    }
}

impl Message {
    /// Sends the message to the pipeline's subscriber, or to the global subscriber if the pipeline's
    /// subscriber no longer exists.
    pub(super) fn deliver(&self) {
        self.with_subscriber(|| self.emit());
    }

    /// Tells this message's subscriber how many messages were dropped because the queue was full. The count
    /// covers all pipelines of the process.
    pub(super) fn deliver_loss(&self, lost: u64) {
        self.with_subscriber(|| {
            tracing::warn!(target: "disruptor_pipeline", lost, "reports lost, since the subscriber was slow");
        });
    }

    fn with_subscriber(&self, call: impl FnOnce()) {
        quietly(|| match self.subscriber.as_ref().and_then(WeakDispatch::upgrade) {
            Some(subscriber) => with_default(&subscriber, call),
            None => call(),
        });
    }

    fn emit(&self) {
        macro_rules! emit {
            ($level:ident, $($rest:tt)*) => {
                tracing::$level!(target: "disruptor_pipeline", pipeline = %self.pipeline, $($rest)*)
            };
        }
        match &self.content {
            Content::Started { threads, ring, warnings } => {
                emit!(info, threads, ring, "pipeline started");
                for warning in warnings {
                    emit!(warn, %warning, "a setting was not applied");
                }
            }
            Content::Failed(FailureSnapshot { stage, sequence, thread, panic, cause }) => {
                emit!(error, %stage, sequence, %thread, panic, %cause, "stage failed");
            }
            Content::Skipped { error: StageError { stage, sequence, text }, events } => {
                emit!(warn, %stage, sequence, events, error = %text, "events skipped");
            }
            Content::Withheld { error: StageError { stage, sequence, text }, events } => {
                emit!(warn, %stage, sequence, events, error = %text, "events withheld");
            }
            Content::Rewound { error: StageError { stage, sequence, text }, times, tries, pause } => {
                emit!(warn, %stage, sequence, tries, times, ?pause, error = %text, "batch rewound");
            }
            Content::Dropped { dropped } => emit!(warn, dropped, "events dropped, since the ring was full"),
            Content::Draining => emit!(info, "pipeline is closed and draining"),
            Content::Halting => emit!(info, "pipeline is halted"),
            Content::Waiting { waited } => {
                emit!(warn, ?waited, "`join` is waiting for idle producers to be dropped");
            }
            Content::Ended => emit!(info, "pipeline ended"),
        }
    }
}
