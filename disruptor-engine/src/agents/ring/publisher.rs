//! Publishing to an in-memory engine.

use std::sync::Arc;
use std::time::Duration;

use disruptor_runtime::dynamic::{DynamicProducer, Many};
use disruptor_runtime::{BatchError, Sequence, TryBatchError, TryPublishError};

use super::notes::Notes;
use crate::agents::MessageType;
use crate::agents::control::Control;
use crate::agents::origin::Root;
use crate::{PublishError, Receipt};

/// The minimum time between two samples in a busy stream.
const SAMPLE_PAUSE: Duration = Duration::from_millis(1);

/// The maximum number of messages from one sample to the next.
const MAX_MESSAGES_PER_SAMPLE: u32 = 1 << 14;

/// Larger batches are published in parts of this size.
const MAX_BATCH_MESSAGES: usize = 1_024;

/// Publishes to the ring of an in-memory engine.
pub(crate) struct MemoryPublisher<M: MessageType> {
    producer: DynamicProducer<M, Many>,
    notes: Arc<Notes>,
    /// The number of messages from one sample to the next. In a slow stream, every message is sampled.
    messages_per_sample: u32,
    /// How many more messages are published before the next sample.
    messages_until_sample: u32,
    last_sample_time: Duration,
}

impl<M: MessageType> MemoryPublisher<M> {
    pub(super) fn new(producer: DynamicProducer<M, Many>, notes: Arc<Notes>) -> Self {
        let last_sample_time = Duration::ZERO;
        Self { producer, notes, messages_per_sample: 1, messages_until_sample: 0, last_sample_time }
    }

    /// Publishes a message, and returns its sequence, or `None` if the engine has stopped.
    #[inline(always)]
    pub(crate) fn publish(&mut self, message: M) -> Option<Sequence> {
        if self.messages_until_sample == 0 {
            return self.publish_sample(message);
        }
        self.messages_until_sample -= 1;
        self.producer.publish(|slot| *slot = message).ok()
    }

    #[cold]
    fn publish_sample(&mut self, message: M) -> Option<Sequence> {
        self.publish_messages(1, std::iter::once(message)).ok()?.map(|last| last.sequence())
    }

    /// Publishes the messages in parts that fit into the ring, and returns the receipt of the last message,
    /// or `None` if there are no messages.
    pub(crate) fn publish_batch(
        &mut self,
        messages: impl Iterator<Item = M>,
    ) -> Result<Option<Receipt>, PublishError> {
        let max_part_length = MAX_BATCH_MESSAGES.min(self.producer.ring_size());
        // `fuse` is needed because the loop below may call `next` again after the iterator has ended.
        let mut messages = messages.fuse();
        // If the number of messages is known and fits into one part, they needn't be collected first.
        let (min_length, max_length) = messages.size_hint();
        if max_length == Some(min_length) && min_length <= max_part_length {
            return self.publish_messages(min_length, messages);
        }
        let mut last_receipt = None;
        loop {
            let part: Vec<M> = messages.by_ref().take(max_part_length).collect();
            if part.is_empty() {
                return Ok(last_receipt);
            }
            last_receipt = self.publish_messages(part.len(), part.into_iter())?;
        }
    }

    /// Publishes `count` messages, which fit into the ring, and returns the receipt of the last one. If a
    /// sample is due, this also records when the first one was published.
    #[inline]
    fn publish_messages(
        &mut self,
        count: usize,
        mut messages: impl Iterator<Item = M>,
    ) -> Result<Option<Receipt>, PublishError> {
        let sample_time = self.count_towards_sample(count);
        let mut claim = self.producer.claim(count).map_err(|error| match error {
            BatchError::Closed(_) => PublishError::Closed,
            BatchError::TooLarge(_) => unreachable!("the batch fits into the ring"),
        })?;
        for slot in claim.iter_mut() {
            // If this panics, nothing is published.
            *slot = messages.next().expect("the iterator has as many messages as its `size_hint` says");
        }
        if let Some(time) = sample_time
            && !claim.is_empty()
        {
            self.notes.add_sample(claim.sequences().start, time);
        }
        let sequences = claim.publish();
        Ok((!sequences.is_empty()).then(|| Receipt::in_memory(sequences.end - 1)))
    }

    /// Counts messages before they are published. Returns the current time if a sample is due among them.
    #[inline]
    fn count_towards_sample(&mut self, messages: usize) -> Option<Duration> {
        if messages > self.messages_until_sample as usize {
            return Some(self.begin_sample());
        }
        self.messages_until_sample -= messages as u32;
        None
    }

    /// Publishes without waiting, and takes the message out of its `Option` only if it is published.
    pub(crate) fn try_publish(&mut self, message: &mut Option<M>) -> Result<Receipt, PublishError> {
        let write = |slot: &mut M| *slot = message.take().expect("it is published once");
        match self.producer.try_publish(write) {
            Ok(sequence) => Ok(Receipt::in_memory(sequence)),
            Err(TryPublishError::Full) => Err(PublishError::Full),
            Err(TryPublishError::Closed(_)) => Err(PublishError::Closed),
        }
    }

    /// Like [`try_publish`](Self::try_publish), but also records the message's `root`.
    pub(crate) fn try_publish_with_root(
        &mut self,
        message: &mut Option<M>,
        root: &Root<'_>,
    ) -> Result<Receipt, PublishError> {
        // `notes` can store only a sequence. A `root` that is a correlation id isn't recorded.
        let Root::Sequence(root) = root else { return self.try_publish(message) };
        self.try_publish_noted(message, |notes, sequence| notes.add_root(sequence, *root))
    }

    /// Like [`try_publish`](Self::try_publish), for a message that may overtake an agent's backlog.
    pub(crate) fn try_publish_urgent(&mut self, message: &mut Option<M>) -> Result<Receipt, PublishError> {
        self.try_publish_noted(message, Notes::add_urgent)
    }

    fn try_publish_noted(
        &mut self,
        message: &mut Option<M>,
        add_note: impl FnOnce(&Notes, Sequence),
    ) -> Result<Receipt, PublishError> {
        let mut claim = self.producer.try_claim(1).map_err(|error| match error {
            TryBatchError::Full => PublishError::Full,
            _ => PublishError::Closed,
        })?;
        let slot = claim.get_mut(0).expect("it has one");
        *slot = message.take().expect("it is published once");
        // Add the metadata before publishing, so that an agent that sees the message also finds it.
        add_note(&self.notes, claim.sequences().start);
        Ok(Receipt::in_memory(claim.publish().start))
    }

    /// Publishes a command for an agent, such as `Pause`. The command takes a sequence, so that it has a
    /// definite place among the messages.
    pub(crate) fn publish_control(&mut self, agent: &str, control: Control) -> Result<Receipt, PublishError> {
        let claim = self.producer.claim(1).map_err(|_| PublishError::Closed)?;
        // The command is stored beside the ring, in `notes`, and the claimed slot isn't written. Agents find
        // the sequence in `notes`, and so know to ignore the slot's contents.
        self.notes.add_control(claim.sequences().start, agent, control);
        Ok(Receipt::in_memory(claim.publish().start))
    }

    /// Returns the current time for a latency sample, and schedules the next sample.
    fn begin_sample(&mut self) -> Duration {
        let now = self.notes.started.elapsed();
        // Aim for about one sample per `SAMPLE_PAUSE` in a busy stream.
        let is_too_soon = now.saturating_sub(self.last_sample_time) < SAMPLE_PAUSE;
        let adapted = if is_too_soon { self.messages_per_sample * 2 } else { self.messages_per_sample / 2 };
        self.messages_per_sample = adapted.clamp(1, MAX_MESSAGES_PER_SAMPLE);
        self.messages_until_sample = self.messages_per_sample - 1;
        self.last_sample_time = now;
        now
    }
}

impl<M: MessageType> Clone for MemoryPublisher<M> {
    fn clone(&self) -> Self {
        Self::new(self.producer.clone(), Arc::clone(&self.notes))
    }
}
