//! Publishing messages of the user's own type.

use std::fmt;
use std::sync::Arc;

use disruptor_journal::EncodeBuffer;

use super::MessageType;
use super::codec::Codec;
use super::lanes::{Lane, Lanes};
use super::origin::Origin;
use super::ring::MemoryPublisher;
use crate::room::unless_full;
use crate::{Message, PublishError, Publisher, Receipt};

/// Publishes messages of the type `M` to an engine. Each thread needs its own; clone one to get another.
pub struct TypedPublisher<M: MessageType> {
    target: Target<M>,
    lanes: Arc<Lanes>,
    lane: Lane,
    /// The result of the slow path. If the slow path returned it by value, the compiler would pass every
    /// receipt through memory, which would cost as much as the publish itself.
    slow_result: Option<Result<Receipt, PublishError>>,
}

pub(super) enum Target<M: MessageType> {
    Memory(MemoryPublisher<M>),
    Durable(StreamPublisher<M>),
}

/// A message that wasn't published.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub struct Refused<M> {
    /// The message.
    pub message: M,
    /// Why it wasn't published.
    #[source]
    pub error: PublishError,
}

impl<M: MessageType> TypedPublisher<M> {
    pub(super) fn new(target: Target<M>, lanes: Arc<Lanes>) -> Self {
        Self { target, lanes, lane: Lane::Normal, slow_result: None }
    }

    /// Gives this publisher priority for free slots while the ring is full and other publishers are waiting.
    /// Every ninth slot goes to the other publishers, so that a flood of urgent messages can't starve them.
    ///
    /// Urgent messages overtake those in the ring only for an agent with
    /// [`urgent_first`](super::AgentOptions::urgent_first).
    pub fn urgent(mut self) -> Self {
        self.lanes.note_urgent_publisher();
        self.lane = Lane::Urgent;
        self
    }

    /// Publishes a message. If the ring is full, this waits. With a durable engine, the message is committed
    /// when [`Receipt::wait`] returns.
    ///
    /// # Errors
    /// Returns a [`PublishError`] and publishes nothing.
    #[inline(always)]
    pub fn publish(&mut self, message: M) -> Result<Receipt, PublishError> {
        match &mut self.target {
            Target::Memory(memory) if !self.lanes.are_required() => {
                memory.publish(message).map(Receipt::in_memory).ok_or(PublishError::Closed)
            }
            _ => {
                self.publish_slowly(message);
                self.slow_result.take().expect("just set")
            }
        }
    }

    #[inline(never)]
    fn publish_slowly(&mut self, message: M) {
        self.slow_result = Some(self.publish_in_lane(message, Message::default()));
    }

    /// Publishes a message with the fields of this envelope, such as an [id](Message::id). The payload of the
    /// envelope isn't used.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish). Also returns [`PublishError::InMemory`] if the engine is in
    /// memory.
    pub fn publish_as(&mut self, message: M, envelope: Message<'_>) -> Result<Receipt, PublishError> {
        if self.is_in_memory() {
            return Err(PublishError::InMemory);
        }
        self.publish_in_lane(message, envelope)
    }

    /// Publishes a message from an async task, on any executor. While the ring is full, the task sleeps, and
    /// blocked threads get free slots first. To wait until the message is committed, also await the receipt.
    ///
    /// If the future is dropped before it completes, nothing is published.
    ///
    /// # Errors
    /// Fails like [`publish`](Self::publish).
    pub async fn publish_async(&mut self, message: M) -> Result<Receipt, PublishError> {
        self.publish_in_lane_async(message, Message::default()).await
    }

    /// The async version of [`publish_as`](Self::publish_as).
    ///
    /// # Errors
    /// Fails like [`publish_as`](Self::publish_as).
    pub async fn publish_as_async(
        &mut self,
        message: M,
        envelope: Message<'_>,
    ) -> Result<Receipt, PublishError> {
        if self.is_in_memory() {
            return Err(PublishError::InMemory);
        }
        self.publish_in_lane_async(message, envelope).await
    }

    /// Publishes a message if the ring has a free slot.
    ///
    /// # Errors
    /// Returns the message with a [`PublishError`], such as [`PublishError::Full`].
    pub fn try_publish(&mut self, message: M) -> Result<Receipt, Refused<M>> {
        let mut message = Some(message);
        let result = if self.lanes.is_closed() {
            Err(PublishError::Closed)
        } else {
            self.target.try_publish(self.lane, &mut message, Message::default())
        };
        result.map_err(|error| Refused { message: message.expect("it wasn't published"), error })
    }

    /// Publishes several messages, which is faster than publishing them one by one. Returns the receipt of
    /// the last message, or `None` if there are no messages.
    ///
    /// Up to 1,024 messages get consecutive sequences, if the ring is that large. But once the engine has an
    /// urgent publisher, the messages are published one by one, so that other messages can come between them.
    ///
    /// The iterator must not publish to the same engine, because that would deadlock if the ring is full.
    ///
    /// # Errors
    /// Returns a [`PublishError`]. Messages before the error may already have been published.
    pub fn publish_batch(
        &mut self,
        messages: impl IntoIterator<Item = M>,
    ) -> Result<Option<Receipt>, PublishError> {
        let messages = messages.into_iter();
        match &mut self.target {
            Target::Memory(memory) if !self.lanes.are_required() => memory.publish_batch(messages),
            Target::Durable(stream) if !self.lanes.are_required() => stream.publish_batch(messages),
            // The engine has an urgent publisher or is stopping. Publish the messages one by one, so that
            // each waits for its turn, or is refused.
            _ => {
                let mut last = None;
                for message in messages {
                    last = Some(self.publish(message)?);
                }
                Ok(last)
            }
        }
    }

    /// Publishes a message that an agent has produced while it handles the message `origin.cause`.
    ///
    /// Agents don't use the lanes, and never wait for a slot, so this fails if the ring is full. After an
    /// error, `message` is still `Some`.
    pub(super) fn try_publish_output(
        &mut self,
        message: &mut Option<M>,
        origin: &Origin<'_>,
    ) -> Result<Receipt, PublishError> {
        match &mut self.target {
            // Only a durable engine can delay a message.
            Target::Memory(_) if origin.due.is_some() => Err(PublishError::InMemory),
            Target::Memory(memory) => memory.try_publish_with_root(message, &origin.root),
            Target::Durable(stream) => {
                let Origin { agent, cause, index, root, due } = origin;
                // `index` numbers the outputs of one `cause`. If the agent handles `cause` again, this output
                // gets the same id, so the agent can tell that the stream already has the output.
                let id = format!("agent/{agent}/{cause}/{index}");
                let causation = cause.to_string();
                let envelope = Message {
                    id: Some(&id),
                    correlation: Some(&root.text()),
                    causation: Some(&causation),
                    due: *due,
                    ..Message::default()
                };
                stream.try_publish(message.as_ref().expect("it wasn't published"), envelope)
            }
        }
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.target, Target::Memory(_))
    }

    /// Publishes a message from outside the engine, and blocks until a slot is free.
    fn publish_in_lane(&mut self, message: M, envelope: Message<'_>) -> Result<Receipt, PublishError> {
        let Self { target, lanes, lane, .. } = self;
        if !lanes.are_required()
            && let Target::Durable(stream) = target
        {
            // The stream waits for room by itself.
            return stream.publish(&message, envelope);
        }
        let mut message = Some(message);
        lanes.retry_in_turn(*lane, || target.publish_if_room(lanes, *lane, &mut message, envelope))
    }

    /// Publishes a message from outside the engine. The task sleeps until a slot is free.
    async fn publish_in_lane_async(
        &mut self,
        message: M,
        envelope: Message<'_>,
    ) -> Result<Receipt, PublishError> {
        let Self { target, lanes, lane, .. } = self;
        if !lanes.are_required()
            && !lanes.is_closed()
            && let Target::Durable(StreamPublisher { publisher, codec, buffer }) = target
        {
            let payload = (codec.encode)(buffer, &message).map_err(not_encoded)?;
            // The stream waits for room by itself.
            return publisher.publish_async(Message { payload, ..envelope }).await;
        }
        let mut message = Some(message);
        let attempt = || target.publish_if_room(lanes, *lane, &mut message, envelope);
        lanes.retry_in_turn_async(*lane, attempt).await
    }
}

impl<M: MessageType> Target<M> {
    /// Tries to publish a message from outside the engine. Returns `None` if the ring is full.
    fn publish_if_room(
        &mut self,
        lanes: &Lanes,
        lane: Lane,
        message: &mut Option<M>,
        envelope: Message<'_>,
    ) -> Option<Result<Receipt, PublishError>> {
        if lanes.is_closed() {
            return Some(Err(PublishError::Closed));
        }
        unless_full(self.try_publish(lane, message, envelope))
    }

    /// Publishes without waiting. After an error, the message is still in its `Option`. Only an engine in
    /// memory uses `lane`, and only a durable engine uses `envelope`.
    fn try_publish(
        &mut self,
        lane: Lane,
        message: &mut Option<M>,
        envelope: Message<'_>,
    ) -> Result<Receipt, PublishError> {
        match self {
            Self::Memory(memory) if lane == Lane::Urgent => memory.try_publish_urgent(message),
            Self::Memory(memory) => memory.try_publish(message),
            Self::Durable(stream) => {
                stream.try_publish(message.as_ref().expect("it wasn't published"), envelope)
            }
        }
    }
}

impl<M: MessageType> Clone for TypedPublisher<M> {
    fn clone(&self) -> Self {
        let target = match &self.target {
            Target::Memory(memory) => Target::Memory(memory.clone()),
            Target::Durable(stream) => Target::Durable(stream.clone()),
        };
        Self { target, lanes: Arc::clone(&self.lanes), lane: self.lane, slow_result: None }
    }
}

impl<M: MessageType> fmt::Debug for TypedPublisher<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TypedPublisher").field("lane", &self.lane).finish_non_exhaustive()
    }
}

/// Publishes encoded messages to a stream.
pub(super) struct StreamPublisher<M> {
    publisher: Publisher,
    codec: Codec<M>,
    buffer: EncodeBuffer,
}

impl<M> StreamPublisher<M> {
    pub(super) fn new(publisher: Publisher, codec: Codec<M>) -> Self {
        Self { publisher, codec, buffer: EncodeBuffer::new() }
    }

    fn publish(&mut self, message: &M, envelope: Message<'_>) -> Result<Receipt, PublishError> {
        let payload = (self.codec.encode)(&mut self.buffer, message).map_err(not_encoded)?;
        self.publisher.publish(Message { payload, ..envelope })
    }

    fn try_publish(&mut self, message: &M, envelope: Message<'_>) -> Result<Receipt, PublishError> {
        let payload = (self.codec.encode)(&mut self.buffer, message).map_err(not_encoded)?;
        self.publisher.try_publish(Message { payload, ..envelope })
    }

    fn publish_batch(&mut self, messages: impl Iterator<Item = M>) -> Result<Option<Receipt>, PublishError> {
        // The stream needs all payloads at once, but each encoding overwrites `self.buffer`. So copy them
        // into `bytes`, and note where each one ends.
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for message in messages {
            let payload = (self.codec.encode)(&mut self.buffer, &message).map_err(not_encoded)?;
            bytes.extend_from_slice(payload);
            ends.push(bytes.len());
        }
        if ends.is_empty() {
            return Ok(None);
        }
        let starts = [0].into_iter().chain(ends.iter().copied());
        let payloads = starts.zip(&ends).map(|(start, end)| Message::new(&bytes[start..*end]));
        self.publisher.publish_batch(payloads).map(Some)
    }
}

fn not_encoded(error: disruptor_journal::BoxError) -> PublishError {
    PublishError::Encode { reason: error.to_string() }
}

impl<M> Clone for StreamPublisher<M> {
    fn clone(&self) -> Self {
        Self::new(self.publisher.clone(), self.codec)
    }
}
