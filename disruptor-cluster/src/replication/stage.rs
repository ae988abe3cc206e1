//! A replicated stream as a stage of a declared pipeline.

use std::time::{Duration, Instant};

use disruptor_engine::{CommitError, Message, PublishError, Publisher, Sequence, Stream};
use disruptor_journal::{BoxError, Encode, EncodeBuffer};
use disruptor_runtime::{Fatal, Handler, HandlerResult};

/// The delay before a retry when the stream's queue is full.
const RETRY_DELAY: Duration = Duration::from_micros(100);

/// A stage that publishes a pipeline's events to a stream. Downstream stages see a batch once the stream has
/// committed it, according to its [`Consistency`](super::Consistency).
///
/// Every error is [`Fatal`], so the pipeline stops when this node no longer leads.
/// [The crate's documentation](crate) has a complete program.
#[derive(Debug)]
pub struct Replicate {
    publisher: Publisher,
    /// The maximum number of events that the stream accepts at once.
    ring: usize,
    /// How long a batch may take from its first attempt to publish until its commit.
    limit: Duration,
    buffer: EncodeBuffer,
    /// The encoded events of the batch, and the end of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// The pipeline's sequence after the last buffered event. A retry redelivers earlier events.
    next: Sequence,
}

impl Replicate {
    /// Creates the stage for a stream that this node [leads](super::Host::lead).
    #[must_use]
    pub fn new(stream: &Stream) -> Self {
        Self {
            publisher: stream.publisher(),
            ring: stream.ring_size(),
            limit: Duration::from_secs(30),
            buffer: EncodeBuffer::new(),
            bytes: Vec::new(),
            ends: Vec::new(),
            next: 0,
        }
    }

    /// Sets how long events may wait for their commit before the stage fails. The default is 30 s.
    #[must_use]
    pub fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// Returns a stage that replicates only the field passed as its argument, so that other stages can write
    /// other fields concurrently: `replicate(&raw, end_of_batch) = replicate.into_stage();`.
    pub fn into_stage<T: Encode + ?Sized>(mut self) -> impl FnMut(&T, bool) -> Result<(), Fatal> + Send {
        // Unlike `on_event`, this closure needn't detect redelivered events. Every error is fatal, so a batch
        // is never retried.
        move |event: &T, end_of_batch| {
            self.add_event(event)?;
            self.commit_if_due(end_of_batch)
        }
    }

    fn add_event(&mut self, event: &(impl Encode + ?Sized)) -> Result<(), Fatal> {
        self.bytes.extend_from_slice(self.buffer.encode(event).map_err(Fatal::new)?);
        self.ends.push(self.bytes.len());
        Ok(())
    }

    /// Commits the buffered events at the end of the pipeline's batch, or earlier if the buffer is full.
    fn commit_if_due(&mut self, end_of_batch: bool) -> Result<(), Fatal> {
        // The stream accepts at most `self.ring` events at once.
        if end_of_batch || self.ends.len() == self.ring { self.commit().map_err(Fatal::new) } else { Ok(()) }
    }

    /// Publishes the buffered events, and waits until they are committed.
    fn commit(&mut self) -> Result<(), BoxError> {
        let start = Instant::now();
        let receipt = loop {
            // Each event begins where the previous one ends.
            let begins = std::iter::once(&0_usize).chain(&self.ends);
            let messages = begins.zip(&self.ends).map(|(begin, end)| Message::new(&self.bytes[*begin..*end]));
            match self.publisher.try_publish_batch(messages) {
                Ok(receipt) => break receipt,
                Err(PublishError::Full) if start.elapsed() >= self.limit => return Err(self.timeout_error()),
                Err(PublishError::Full) => std::thread::sleep(RETRY_DELAY),
                Err(error) => return Err(error.into()),
            }
        };
        self.bytes.clear();
        self.ends.clear();
        match receipt.wait_within(self.limit.saturating_sub(start.elapsed())) {
            Ok(_) => Ok(()),
            Err(CommitError::Timeout) => Err(self.timeout_error()),
            Err(error) => Err(error.into()),
        }
    }

    fn timeout_error(&self) -> BoxError {
        let limit = self.limit;
        let text = format!(
            "events weren't committed in {limit:?}, but may still be committed later: see `problem` in the \
             replication status"
        );
        text.into()
    }
}

impl<E: Encode> Handler<E> for Replicate {
    fn on_start(&mut self) {
        // A new pipeline starts at sequence 0, and a failed pipeline may have left events in the buffer.
        self.next = 0;
        self.bytes.clear();
        self.ends.clear();
    }

    fn on_event(&mut self, event: &E, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        // A retried batch is delivered again from its start. The events below `next` are already buffered or
        // published, and must not be published twice.
        if sequence >= self.next {
            self.add_event(event)?;
            self.next = sequence + 1;
        }
        Ok(self.commit_if_due(end_of_batch)?)
    }
}
