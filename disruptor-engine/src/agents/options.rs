//! The options of an agent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::factory::Factory;
use super::output::WhenFull;
use super::routing::Share;
use super::{Agent, Context, MessageType};
use crate::supervise::{Backoff, Retry};

type Filter<M> = dyn Fn(&M) -> bool + Send + Sync;
type DeadLetterHook<M> = dyn Fn(&M, &str) + Send + Sync;

/// An agent with its options, for [`EngineBuilder::agent`](super::EngineBuilder::agent).
#[must_use = "an agent runs when it is added to an engine"]
pub struct AgentOptions<M: MessageType> {
    pub(super) name: String,
    pub(super) factory: Box<dyn Factory<M>>,
    pub(super) accepts: Option<Box<Filter<M>>>,
    pub(super) after: Vec<String>,
    pub(super) workers: Option<usize>,
    pub(super) share: Share<M>,
    pub(super) is_urgent_first: bool,
    pub(super) attempts: u32,
    pub(super) shortest_pause: Duration,
    pub(super) longest_pause: Duration,
    pub(super) messages_per_snapshot: u64,
    pub(super) outbox: (usize, WhenFull),
    pub(super) on_dead_letter: Option<Box<DeadLetterHook<M>>>,
    pub(super) given_up: Vec<Sequence>,
    pub(super) cores: Vec<usize>,
    pub(super) priority: Option<u8>,
}

impl<M: MessageType> fmt::Debug for AgentOptions<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentOptions").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<M: MessageType> AgentOptions<M> {
    /// Creates an agent. The engine calls `make` on the agent's thread, at the start and after each failure.
    ///
    /// The name is also used for the agent's [consumer](crate::Stream::named), so it must not change. It
    /// consists of ASCII letters, digits and `_`, and begins with a letter.
    pub fn new<A: Agent<M> + 'static>(
        name: impl Into<String>,
        make: impl Fn() -> A + Send + Sync + 'static,
    ) -> Self {
        Self {
            name: name.into(),
            factory: Box::new(make),
            accepts: None,
            after: Vec::new(),
            workers: None,
            share: Share::InTurns,
            is_urgent_first: false,
            attempts: 5,
            shortest_pause: Duration::from_millis(10),
            longest_pause: Duration::from_secs(5),
            messages_per_snapshot: 10_000,
            outbox: (1_024, WhenFull::Fail),
            on_dead_letter: None,
            given_up: Vec::new(),
            cores: Vec::new(),
            priority: None,
        }
    }

    /// Creates a stateless agent from a function.
    pub fn stateless(
        name: impl Into<String>,
        handle: impl Fn(&M, &mut Context<'_, M>) -> Result<(), BoxError> + Send + Sync + 'static,
    ) -> Self {
        let handle = Arc::new(handle);
        Self::new(name, move || {
            let handle = Arc::clone(&handle);
            move |message: &M, context: &mut Context<'_, M>| handle(message, context)
        })
    }

    /// Delivers only the messages for which this returns true: `|message| matches!(message,
    /// Market::Order(_))`.
    pub fn accepts(self, accepts: impl Fn(&M) -> bool + Send + Sync + 'static) -> Self {
        Self { accepts: Some(Box::new(accepts)), ..self }
    }

    /// Makes this agent handle each message only after the named agent has handled it. Call this again to
    /// wait for more agents. Messages that the named agent dead-lettered aren't delivered to this agent.
    pub fn after(mut self, agent: impl Into<String>) -> Self {
        self.after.push(agent.into());
        self
    }

    /// Runs `count` instances of the agent, which take the messages round-robin.
    pub fn workers(self, count: usize) -> Self {
        Self { workers: Some(count), share: Share::InTurns, ..self }
    }

    /// Runs `count` instances of the agent. Messages with the same key go to the same instance. If the agent
    /// has state, the number of instances and the keys must not change.
    pub fn workers_by_key(self, count: usize, key: impl Fn(&M) -> u64 + Send + Sync + 'static) -> Self {
        Self { workers: Some(count), share: Share::ByKey(Box::new(key)), ..self }
    }

    /// Runs `count` instances of the agent. The first free instance takes the next message. Use this for a
    /// stateless agent whose processing time varies between messages.
    pub fn workers_by_load(self, count: usize) -> Self {
        Self { workers: Some(count), share: Share::ByLoad, ..self }
    }

    /// Makes the agent handle the messages of [urgent](super::TypedPublisher::urgent) publishers before its
    /// backlog. After eight of them in a row, it handles one message of the backlog.
    ///
    /// Urgent messages keep their order among themselves. They overtake neither a control message for this agent,
    /// nor a message that is being retried. With [`after`](Self::after), they wait until those agents have passed
    /// all earlier messages. A durable engine refuses this option, and so does
    /// [`workers_by_load`](Self::workers_by_load).
    pub fn urgent_first(self) -> Self {
        Self { is_urgent_first: true, ..self }
    }

    /// Sets how many of the agent's outgoing messages are buffered while the ring is full, and what happens
    /// when that buffer is full too. The default is 1,024 messages and [`WhenFull::Fail`].
    pub fn outbox(self, messages: usize, when_full: WhenFull) -> Self {
        Self { outbox: (messages, when_full), ..self }
    }

    /// Calls `hook` with each message that the agent dead-letters, and with the reason. In an in-memory
    /// engine, the hook is the only way to get these messages.
    pub fn on_dead_letter(self, hook: impl Fn(&M, &str) + Send + Sync + 'static) -> Self {
        Self { on_dead_letter: Some(Box::new(hook)), ..self }
    }

    /// Makes the message with this sequence a dead letter without decoding or handling it. Use this to skip a
    /// message at which a durable agent has [halted](crate::AgentStatus::halted). If the message was already
    /// handled, it is only omitted from replays. An in-memory engine ignores this.
    pub fn give_up_on(mut self, message: Sequence) -> Self {
        self.given_up.push(message);
        self
    }

    /// Pins the agent's thread to a core. If the agent has workers, each worker is pinned to one of the
    /// cores. The engine fails to start if pinning fails.
    pub fn cores(self, cores: impl IntoIterator<Item = usize>) -> Self {
        Self { cores: cores.into_iter().collect(), ..self }
    }

    /// Gives the agent's threads a real-time priority, from 1 to 99. The engine fails to start if it can't
    /// set the priority.
    pub fn priority(self, priority: u8) -> Self {
        Self { priority: Some(priority), ..self }
    }

    /// Sets how many times a message may fail before it becomes a dead letter. The default is 5.
    pub fn attempts(self, attempts: u32) -> Self {
        Self { attempts, ..self }
    }

    /// Sets the [`Backoff`] before the agent is restarted. It doubles with each consecutive failure, from
    /// `shortest` up to `longest`. The defaults are 10 ms and 5 s.
    pub fn pauses(self, shortest: Duration, longest: Duration) -> Self {
        Self { shortest_pause: shortest, longest_pause: longest, ..self }
    }

    /// Sets the number of messages between snapshots of the state. The default is 10,000. After a failure, up
    /// to that many messages are replayed.
    pub fn messages_per_snapshot(self, messages: u64) -> Self {
        Self { messages_per_snapshot: messages, ..self }
    }

    pub(super) fn retry(&self) -> Retry {
        Retry::new(self.attempts, Backoff::new(self.shortest_pause, self.longest_pause))
    }
}
