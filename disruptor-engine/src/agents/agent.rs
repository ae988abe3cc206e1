//! What users implement: an agent, and the context that it gets.

use std::borrow::Cow;
use std::fmt;
use std::time::SystemTime;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::MessageType;
use super::origin::Root;
use super::output::Output;
use super::ring::Notes;
use crate::{Event, PublishError};

/// Handles the messages of an engine, one after the other.
///
/// An agent with state returns it from [`save`](Self::save) and restores it in [`load`](Self::load). After a
/// failure or a restart of the process, the engine recreates the agent, loads the last saved state, and
/// replays the messages that came after that state. The agent must therefore be deterministic. An in-memory
/// engine saves the state after every message, and retries only the message that failed.
///
/// ```
/// use disruptor_engine::{Agent, BoxError, Context};
///
/// /// Counts the messages.
/// #[derive(Default)]
/// struct Count(u64);
///
/// impl Agent<u64> for Count {
///     fn handle(&mut self, _: &u64, _: &mut Context<'_, u64>) -> Result<(), BoxError> {
///         self.0 += 1;
///         Ok(())
///     }
///
///     fn save(&self) -> Option<Vec<u8>> {
///         Some(self.0.to_le_bytes().to_vec())
///     }
///
///     fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
///         self.0 = u64::from_le_bytes(state.try_into()?);
///         Ok(())
///     }
/// }
/// ```
pub trait Agent<M: MessageType> {
    /// Handles a message.
    ///
    /// # Errors
    /// After an error or a panic, the engine restarts the agent and retries the message. If the message fails
    /// [several times](super::AgentOptions::attempts), it becomes a [dead
    /// letter](crate::Stream::dead_letters).
    fn handle(&mut self, message: &M, context: &mut Context<'_, M>) -> Result<(), BoxError>;

    /// Returns the state that results from all messages handled so far, or `None` if the agent has no state.
    /// There is no default, because each failure would silently reset an agent that forgot this method.
    fn save(&self) -> Option<Vec<u8>>;

    /// Restores a state that [`save`](Self::save) returned.
    ///
    /// # Errors
    /// Returns an error if the state can't be read. A durable agent then [halts](crate::AgentStatus::halted).
    fn load(&mut self, state: &[u8]) -> Result<(), BoxError> {
        let _ = state;
        Err(std::io::Error::new(
            std::io::ErrorKind::Unsupported,
            "the agent has a saved state, so it must implement `load`",
        )
        .into())
    }
}

/// A closure is an agent without state. It can't be an `FnMut`, because a failure would reset it.
impl<M: MessageType, F: Fn(&M, &mut Context<'_, M>) -> Result<(), BoxError>> Agent<M> for F {
    fn handle(&mut self, message: &M, context: &mut Context<'_, M>) -> Result<(), BoxError> {
        self(message, context)
    }

    fn save(&self) -> Option<Vec<u8>> {
        None
    }
}

/// The metadata of the current message, and a way to publish more messages.
pub struct Context<'a, M: MessageType> {
    sequence: Sequence,
    input: Input<'a>,
    output: &'a mut Output<M>,
}

#[derive(Clone, Copy, Debug)]
enum Input<'a> {
    /// An in-memory message has no envelope, so its root is in the ring's `Notes`.
    Memory(&'a Notes),
    Durable(Event<'a>),
}

impl<'a, M: MessageType> Context<'a, M> {
    #[inline]
    pub(super) fn in_memory(sequence: Sequence, notes: &'a Notes, output: &'a mut Output<M>) -> Self {
        Self { sequence, input: Input::Memory(notes), output }
    }

    pub(super) fn durable(event: Event<'a>, output: &'a mut Output<M>) -> Self {
        Self { sequence: event.sequence, input: Input::Durable(event), output }
    }

    /// Publishes a message that is caused by the current one.
    ///
    /// If the ring is full, the message waits in the agent's [outbox](super::AgentOptions::outbox). If the
    /// current message is redelivered and the agent repeats this call, no duplicate is published.
    ///
    /// # Errors
    /// Returns a [`PublishError`]. Propagate it with `?`: the engine then retries the current message later.
    pub fn publish(&mut self, message: M) -> Result<(), PublishError> {
        self.publish_when(message, None)
    }

    /// Publishes a message at a later time, even if the process restarts meanwhile. Otherwise like
    /// [`publish`](Self::publish).
    ///
    /// # Errors
    /// Fails like `publish`. An in-memory engine has no timers, so it returns [`PublishError::InMemory`].
    pub fn publish_at(&mut self, due: SystemTime, message: M) -> Result<(), PublishError> {
        self.publish_when(message, Some(due))
    }

    fn publish_when(&mut self, message: M, due: Option<SystemTime>) -> Result<(), PublishError> {
        let root = match &self.input {
            Input::Memory(notes) => Root::Sequence(notes.root(self.sequence)),
            Input::Durable(event) => {
                // The correlation id names the root. An event without one is a root itself.
                event.correlation().map_or(Root::Sequence(self.sequence), |text| Root::Text(text.into()))
            }
        };
        self.output.publish(self.sequence, message, root, due)
    }

    /// Returns the sequence of the message.
    #[must_use]
    pub fn sequence(&self) -> Sequence {
        self.sequence
    }

    /// Returns the time at which the message was published. An in-memory engine returns the current time.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        self.event().map_or_else(SystemTime::now, Event::time)
    }

    /// Returns the id shared by all messages that descend from the same root message. Unless the root has a
    /// [correlation id](crate::Message::correlation), this is the root's sequence.
    #[must_use]
    pub fn correlation(&self) -> Cow<'a, str> {
        match &self.input {
            Input::Memory(notes) => notes.root(self.sequence).to_string().into(),
            Input::Durable(event) => {
                event.correlation().map_or_else(|| self.sequence.to_string().into(), Cow::Borrowed)
            }
        }
    }

    /// Returns the message's event with all fields of its envelope, or `None` if the engine is in memory.
    #[must_use]
    pub fn event(&self) -> Option<&Event<'a>> {
        match &self.input {
            Input::Memory(_) => None,
            Input::Durable(event) => Some(event),
        }
    }

    /// Handles the message, inside a `tracing` span if a subscriber is interested.
    #[cfg(feature = "tracing")]
    #[inline]
    pub(super) fn trace<R>(&mut self, agent: &str, handle: impl FnOnce(&mut Self) -> R) -> R {
        /// An in-memory engine traces a message only if the sequence of its root is a multiple of this. So
        /// a chain of causes is traced whole or not at all.
        const ROOTS_PER_TRACE: Sequence = 64;
        if !tracing::enabled!(tracing::Level::INFO) {
            return handle(self);
        }
        let is_sampled = match &self.input {
            Input::Memory(notes) => notes.root(self.sequence) % ROOTS_PER_TRACE == 0,
            Input::Durable(_) => true,
        };
        if !is_sampled {
            return handle(self);
        }
        let correlation = self.correlation();
        let span = tracing::info_span!("handle", agent, sequence = self.sequence, %correlation);
        span.in_scope(|| handle(self))
    }

    #[cfg(not(feature = "tracing"))]
    #[inline]
    pub(super) fn trace<R>(&mut self, _: &str, handle: impl FnOnce(&mut Self) -> R) -> R {
        handle(self)
    }
}

impl<M: MessageType> fmt::Debug for Context<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("sequence", &self.sequence).finish_non_exhaustive()
    }
}
