//! The options of an agent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use disruptor_journal::BoxError;
use disruptor_runtime::Sequence;

use super::factory::Factory;
use super::settings::{Settings, Share};
use super::{Agent, Context, MessageType};
use crate::WhenFull;

/// An agent with its options, for [`EngineBuilder::agent`](super::EngineBuilder::agent).
#[must_use = "an agent runs when it is added to an engine"]
pub struct AgentOptions<M: MessageType> {
    pub(super) settings: Settings<M>,
    pub(super) factory: Arc<dyn Factory<M>>,
}

impl<M: MessageType> fmt::Debug for AgentOptions<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgentOptions").field("name", &self.settings.name).finish_non_exhaustive()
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
        Self { settings: Settings::new(name.into()), factory: Arc::new(make) }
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
    pub fn accepts(mut self, accepts: impl Fn(&M) -> bool + Send + Sync + 'static) -> Self {
        self.settings.accepts = Some(Box::new(accepts));
        self
    }

    /// Makes this agent handle each message only after the named agent has handled it. Call this again to
    /// wait for more agents. Messages that the named agent dead-lettered aren't delivered to this agent.
    pub fn after(mut self, agent: impl Into<String>) -> Self {
        self.settings.after.push(agent.into());
        self
    }

    /// Runs `count` instances of the agent, which take the messages round-robin.
    pub fn workers(mut self, count: usize) -> Self {
        self.settings.workers = Some(count);
        self.settings.share = Share::InTurns;
        self
    }

    /// Runs `count` instances of the agent. Messages with the same key go to the same instance. If the agent
    /// has state, the number of instances and the keys must not change.
    pub fn workers_by_key(mut self, count: usize, key: impl Fn(&M) -> u64 + Send + Sync + 'static) -> Self {
        self.settings.workers = Some(count);
        self.settings.share = Share::ByKey(Box::new(key));
        self
    }

    /// Runs `count` instances of the agent. The first free instance takes the next message. Use this for a
    /// stateless agent whose processing time varies between messages.
    pub fn workers_by_load(mut self, count: usize) -> Self {
        self.settings.workers = Some(count);
        self.settings.share = Share::ByLoad;
        self
    }

    /// Makes the agent handle the messages of [urgent](super::TypedPublisher::urgent) publishers before its
    /// backlog. After eight urgent messages in a row, the agent handles one message of the backlog.
    ///
    /// Urgent messages keep their order among themselves. An urgent message also waits:
    ///
    /// - for an earlier control message to this agent, such as a pause
    /// - for an earlier message that is being retried
    /// - until the agents named in [`after`](Self::after) have passed all earlier messages
    ///
    /// This option can't be combined with a durable engine, or with
    /// [`workers_by_load`](Self::workers_by_load).
    pub fn urgent_first(mut self) -> Self {
        self.settings.is_urgent_first = true;
        self
    }

    /// Sets how many of the agent's outgoing messages are buffered while the ring is full, and what happens
    /// when that buffer is full too. The default is 1,024 messages and [`WhenFull::Fail`].
    pub fn outbox(mut self, messages: usize, when_full: WhenFull) -> Self {
        self.settings.outbox_messages = messages;
        self.settings.when_full = when_full;
        self
    }

    /// Calls `hook` with each message that the agent dead-letters, and with the reason. In an in-memory
    /// engine, the hook is the only way to get these messages.
    pub fn on_dead_letter(mut self, hook: impl Fn(&M, &str) + Send + Sync + 'static) -> Self {
        self.settings.on_dead_letter = Some(Box::new(hook));
        self
    }

    /// Makes the message with this sequence a dead letter without decoding or handling it. Use this to skip a
    /// message at which a durable agent has [halted](crate::AgentStatus::halted).
    ///
    /// If the agent has already handled the message, the message doesn't become a dead letter, but replays
    /// skip it. An in-memory engine ignores this option.
    pub fn give_up_on(mut self, message: Sequence) -> Self {
        self.settings.given_up.push(message);
        self
    }

    /// Pins the agent's thread to a core. If the agent has workers, each worker is pinned to one of the
    /// cores. The engine fails to start if pinning fails.
    pub fn cores(mut self, cores: impl IntoIterator<Item = usize>) -> Self {
        self.settings.cores = cores.into_iter().collect();
        self
    }

    /// Gives the agent's threads a real-time priority, from 1 to 99. The engine fails to start if it can't
    /// set the priority.
    pub fn priority(mut self, priority: u8) -> Self {
        self.settings.priority = Some(priority);
        self
    }

    /// Sets how many times a message may fail before it becomes a dead letter. The default is 5.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.settings.attempts = attempts;
        self
    }

    /// Sets the [`Backoff`](crate::supervise::Backoff) before the agent is restarted. It doubles with each
    /// consecutive failure, from `shortest` up to `longest`. The defaults are 10 ms and 5 s.
    pub fn pauses(mut self, shortest: Duration, longest: Duration) -> Self {
        self.settings.shortest_pause = shortest;
        self.settings.longest_pause = longest;
        self
    }

    /// Sets the number of messages between a durable agent's snapshots. The default is 10,000. After a
    /// failure, up to that many messages are replayed.
    pub fn messages_per_snapshot(mut self, messages: u64) -> Self {
        self.settings.messages_per_snapshot = messages;
        self
    }
}
