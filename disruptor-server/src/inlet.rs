//! Publishes to a pipeline from inside the server. Inputs and the stages of other pipelines use this.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use disruptor_decode::Part;
use disruptor_engine::{CommitError, Message, PublishError, Publisher, Sequence};

/// How long retention must keep the events that an inlet publishes. Stages and inputs store their positions
/// well within this time. If they crash before that, they publish the events again, and the pipeline must
/// still know the ids to detect the duplicates.
const RESEND_TIME: Duration = Duration::from_secs(5);

/// Returns decoded events as messages.
#[inline]
pub(crate) fn messages(part: Part<'_>) -> impl Iterator<Item = Message<'_>> + Clone {
    part.iter()
        .map(move |payload| if part.is_json() { Message::new(payload).json() } else { Message::new(payload) })
}

/// Controls access to a pipeline: any number of publishers, or one at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns {
    /// For a single-producer pipeline, whether a publisher is active.
    is_taken: Option<Arc<AtomicBool>>,
}

impl Turns {
    /// Allows one publisher at a time.
    pub(crate) fn single() -> Self {
        Self { is_taken: Some(Arc::default()) }
    }

    /// Acquires the right to publish until the result is dropped. Returns `None` if another publisher holds
    /// that right.
    pub(crate) fn take(&self) -> Option<Turn> {
        let Some(is_taken) = &self.is_taken else {
            // This pipeline allows any number of publishers, so the turn has nothing to release.
            return Some(Turn(None));
        };
        // Acquire: pairs with the Release in `Turn::drop`, so that the events of the last publisher come
        // first.
        let was_taken = is_taken.swap(true, Ordering::Acquire);
        if was_taken { None } else { Some(Turn(Some(Arc::clone(is_taken)))) }
    }
}

/// The right to publish to a pipeline with a single producer.
#[derive(Debug)]
#[must_use = "others can publish when this is dropped"]
pub struct Turn(Option<Arc<AtomicBool>>);

impl Turn {
    /// Whether the pipeline has a single producer, so that nobody else can publish until this turn is
    /// dropped.
    pub(crate) fn is_exclusive(&self) -> bool {
        self.0.is_some()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(is_taken) = &self.0 {
            // Release: pairs with the Acquire in `Turns::take`.
            is_taken.store(false, Ordering::Release);
        }
    }
}

/// Publishes to a pipeline, taking turns with the pipeline's clients. An inlet doesn't keep the pipeline
/// open.
#[derive(Clone, Debug)]
pub(crate) struct Inlet {
    publisher: Publisher,
    turns: Turns,
}

/// Why events weren't published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum InletError {
    /// Another publisher currently holds the right to publish.
    Busy,
    Refused(PublishError),
    Lost(CommitError),
    /// Another server leads the pipeline, and hasn't confirmed the events.
    Remote {
        reason: String,
        is_lasting: bool,
    },
}

impl fmt::Display for InletError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => f.write_str("another client is publishing, and the pipeline has a single producer"),
            Self::Refused(PublishError::TooLarge { bytes, most }) => {
                write!(
                    f,
                    "the event has {bytes} bytes, and the limit is {most}: raise that pipeline's `max_event`"
                )
            }
            Self::Refused(error) => error.fmt(f),
            Self::Lost(error) => error.fmt(f),
            Self::Remote { reason, .. } => f.write_str(reason),
        }
    }
}

impl InletError {
    /// Whether these events can never be published.
    pub(crate) fn is_lasting(&self) -> bool {
        matches!(
            self,
            Self::Refused(
                PublishError::TooLarge { .. } | PublishError::Field { .. } | PublishError::Encode { .. }
            ) | Self::Remote { is_lasting: true, .. }
        )
    }
}

impl Inlet {
    pub(crate) fn new(publisher: Publisher, turns: Turns) -> Self {
        Self { publisher, turns }
    }

    /// Publishes events with consecutive sequences, and waits until they are on disk. Returns the last
    /// sequence. Messages with a duplicate id are skipped.
    pub(crate) fn publish<'a>(
        &mut self,
        messages: impl IntoIterator<Item = Message<'a>>,
    ) -> Result<Sequence, InletError> {
        let _turn = self.turns.take().ok_or(InletError::Busy)?;
        // If the caller crashes before it has stored its position, it publishes these events again. The
        // stream detects the duplicates only while it still has the originals. So make retention keep the
        // originals for `RESEND_TIME`, which gives the caller time to store its position.
        self.publisher.hold_retention(RESEND_TIME);
        let published = self.publisher.publish_batch(messages);
        // Free the publisher's buffers and its reference to the queue. The inlet may be unused for a long
        // time, and must not keep the queue of an idle pipeline in memory. The next publish attaches again.
        self.publisher.detach();
        published.map_err(InletError::Refused)?.wait().map_err(InletError::Lost)
    }
}
