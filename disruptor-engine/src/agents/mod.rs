//! Agents: handlers that an engine runs on a stream or in memory, and restarts when they fail.

mod agent;
mod alerts;
mod builder;
mod codec;
#[cfg(feature = "config")]
mod configure;
mod control;
mod durable;
mod factory;
mod lanes;
mod memory;
mod message_type;
mod metrics;
mod options;
mod origin;
mod output;
mod places;
#[cfg(feature = "profile")]
mod profile;
mod publisher;
mod resize;
mod ring;
mod routing;
mod settings;
mod shared;
mod start;

use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

pub use crate::health::{AlertLimits, AlertReason};
pub use agent::{Agent, Context};
pub use alerts::Alert;
pub use builder::EngineBuilder;
use codec::Codec;
pub use control::Control;
use lanes::Lanes;
pub use message_type::MessageType;
pub use metrics::Metrics;
pub use options::AgentOptions;
pub use publisher::{Refused, TypedPublisher};
use publisher::{StreamPublisher, Target};
use shared::{Shared, StatusSource};

use crate::supervise::{AgentState, Status};
use crate::{ControlError, Message, Receipt, StopError, Stream};

/// Runs agents on messages of the type `M`, in memory or on a durable stream.
///
/// All agents see the same messages in the same order. Each runs on its own thread. If one returns an error
/// or panics, the engine restarts it while the others keep running. After a restart of the process, every
/// agent of a durable engine resumes where it stopped.
///
/// ```
/// use std::time::Duration;
///
/// use disruptor_engine::{AgentOptions, Context, Engine};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (sender, sums) = std::sync::mpsc::channel();
/// let mut engine = Engine::<u64>::builder()
///     // Publishes the square of each odd number.
///     .agent(AgentOptions::stateless("square", |number: &u64, context: &mut Context<'_, u64>| {
///         if number % 2 == 1 {
///             context.publish(number * number + 1)?;
///         }
///         Ok(())
///     }))
///     .agent(AgentOptions::stateless("print", move |number: &u64, _: &mut Context<'_, u64>| {
///         Ok(sender.send(*number)?)
///     }))
///     .start()?; // in memory; `.durable("numbers")` before it keeps all messages in this directory
///
/// engine.publisher().publish(3)?;
/// assert_eq!(sums.iter().take(2).collect::<Vec<_>>(), [3, 10]);
/// engine.stop(Duration::from_secs(10))?;
/// # Ok(())
/// # }
/// ```
#[must_use = "dropping the engine stops its agents"]
pub struct Engine<M: MessageType> {
    backend: Backend<M>,
    /// Shared by all publishers. It decides which of those that wait for a free slot goes first, and rejects
    /// messages from outside the engine once the engine stops.
    lanes: Arc<Lanes>,
    /// The name of each agent, and the agents directly upstream.
    upstream_by_agent: Vec<(String, Vec<String>)>,
    /// One entry for each worker. An agent that isn't split into workers has one entry.
    workers: Vec<Arc<Shared>>,
    threads: Vec<JoinHandle<()>>,
    /// The alert thread runs until this is dropped.
    alert_thread_guard: Option<Sender<()>>,
    alert_limits: AlertLimits,
}

/// Where an engine keeps its messages.
enum Backend<M: MessageType> {
    Memory(ring::Ring<M>),
    Durable(Stream, Codec<M>),
}

impl<M: MessageType> Backend<M> {
    /// Creates a publisher for an agent or a user.
    fn publisher(&self, lanes: &Arc<Lanes>) -> TypedPublisher<M> {
        let target = match self {
            Self::Memory(ring) => Target::Memory(ring.publisher()),
            Self::Durable(stream, codec) => Target::Durable(StreamPublisher::new(stream.publisher(), *codec)),
        };
        TypedPublisher::new(target, Arc::clone(lanes))
    }

    fn status_source(&self) -> StatusSource {
        match self {
            Self::Memory(ring) => StatusSource::Memory(ring.monitor.clone()),
            Self::Durable(stream, _) => StatusSource::Durable(Arc::clone(stream.core())),
        }
    }
}

/// Whether a worker is behind, is handling a message, or has outputs left to publish.
fn has_work(worker: &Status) -> bool {
    worker.lag > 0 || worker.message.is_some() || worker.outbox > 0
}

impl<M: MessageType> Engine<M> {
    /// Creates a builder, to which you add the agents.
    pub fn builder() -> EngineBuilder<M> {
        EngineBuilder::new()
    }

    fn new(backend: Backend<M>, agents: &[AgentOptions<M>]) -> Self {
        let with_upstream =
            |agent: &AgentOptions<M>| (agent.settings.name.clone(), agent.settings.after.clone());
        Self {
            backend,
            lanes: Arc::default(),
            upstream_by_agent: agents.iter().map(with_upstream).collect(),
            workers: Vec::new(),
            threads: Vec::new(),
            alert_thread_guard: None,
            alert_limits: AlertLimits::default(),
        }
    }

    /// Creates a publisher. Each thread needs its own.
    #[must_use]
    pub fn publisher(&self) -> TypedPublisher<M> {
        self.backend.publisher(&self.lanes)
    }

    /// Returns the stream that the agents read, or `None` if the engine is in memory.
    #[must_use]
    pub fn stream(&self) -> Option<&Stream> {
        match &self.backend {
            Backend::Memory(_) => None,
            Backend::Durable(stream, _) => Some(stream),
        }
    }

    /// Returns the state of each agent.
    #[must_use]
    pub fn agents(&self) -> Vec<Status> {
        self.backend.status_source().statuses(&self.workers)
    }

    /// Whether all agents have handled all messages, including those that they have published themselves.
    /// Timers that aren't due don't count.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        match &self.backend {
            Backend::Memory(ring) => ring.is_idle(&self.workers),
            Backend::Durable(stream, _) => {
                let end = stream.next_sequence();
                // An agent may have published during the check, so make sure that the stream hasn't grown.
                stream.committed() == end && self.are_agents_done() && stream.next_sequence() == end
            }
        }
    }

    /// Whether all agents have started, and have nothing left to handle or to publish.
    fn are_agents_done(&self) -> bool {
        // The lag of an agent that is starting doesn't yet include the messages that it must replay.
        !self.workers.iter().any(|worker| worker.progress.is_starting())
            && !self.agents().iter().any(has_work)
    }

    /// Tells an agent, with all its workers, to pause, resume, drain or reload.
    ///
    /// The command is ordered with the other messages, so it takes effect after all messages that were
    /// published before it. The exception is [`Control::Resume`] in an in-memory engine, which takes effect
    /// immediately.
    ///
    /// A durable agent stays paused across a restart of the process. In an in-memory engine, a paused agent's
    /// messages stay in the ring, so publishers block once the ring is full.
    ///
    /// # Errors
    /// Returns a [`ControlError`].
    pub fn control(&self, agent: &str, control: Control) -> Result<Receipt, ControlError> {
        if !self.upstream_by_agent.iter().any(|(name, _)| name == agent) {
            let known = self.upstream_by_agent.iter().map(|(name, _)| name.clone()).collect();
            return Err(ControlError::Unknown { agent: agent.to_owned(), known });
        }
        // A drained agent stays stopped until the engine restarts, so it can't be reloaded.
        if control == Control::Reload && self.is_agent_drained(agent) {
            return Err(ControlError::Drained { agent: agent.to_owned() });
        }
        match &self.backend {
            Backend::Durable(stream, _) => {
                let text = control.text(agent);
                Ok(stream.publisher().publish(Message::new(&text).kind(control::KIND))?)
            }
            Backend::Memory(ring) => self.control_in_memory(ring, agent, control),
        }
    }

    /// Whether all workers of this agent have stopped, although the engine hasn't told them to stop. That is
    /// the state in which `Control::Drain` leaves them.
    fn is_agent_drained(&self, agent: &str) -> bool {
        let mut workers = self.workers.iter().filter(|worker| worker.agent == agent);
        workers.all(|worker| worker.progress.state() == AgentState::Stopped && !worker.is_told_to_stop())
    }

    /// Passes a command to an agent of an in-memory engine.
    fn control_in_memory(
        &self,
        ring: &ring::Ring<M>,
        agent: &str,
        control: Control,
    ) -> Result<Receipt, ControlError> {
        // A paused agent doesn't read the ring, so its workers are resumed directly.
        if control == Control::Resume {
            let next_sequence = ring.monitor.published();
            for worker in self.workers.iter().filter(|worker| worker.agent == agent) {
                worker.end_pauses_before(next_sequence);
            }
            // No control message is published, so the receipt is that of the last message.
            return Ok(Receipt::in_memory(next_sequence - 1));
        }
        // Refuse to drain an agent that has downstream agents. They would go on to receive messages that the
        // drained agent hasn't handled.
        if control == Control::Drain
            && let Some((later, _)) =
                self.upstream_by_agent.iter().find(|(_, upstream)| upstream.iter().any(|name| name == agent))
        {
            return Err(ControlError::HasLater { agent: agent.to_owned(), later: later.to_owned() });
        }
        Ok(ring.publisher().publish_control(agent, control)?)
    }

    /// Stops all agents, and waits up to `limit` for them. Publishers get
    /// [`Closed`](crate::PublishError::Closed) from now on.
    ///
    /// In-memory agents first handle all pending messages. Durable agents stop after the messages that they
    /// are handling, and resume at the next start.
    ///
    /// # Errors
    /// Returns a [`StopError`] that lists the agents that are still busy. You can call `stop` again. If you
    /// drop the engine instead, those agents can no longer write anything.
    pub fn stop(&mut self, limit: Duration) -> Result<(), StopError> {
        // A `limit` that overflows means no deadline.
        let deadline = Instant::now().checked_add(limit);
        // Reject messages from outside the engine. The agents may still publish.
        self.lanes.close();
        if let Backend::Memory(ring) = &self.backend
            && !ring.drain(&self.workers, deadline)
        {
            return Err(self.stop_timeout_error());
        }
        self.tell_to_stop();
        if !self.workers.iter().all(|worker| worker.wait_until_stopped(deadline)) {
            return Err(self.stop_timeout_error());
        }
        self.alert_thread_guard = None;
        for thread in self.threads.drain(..) {
            // Panics in an agent are caught, so the thread has exited normally.
            let _ = thread.join();
        }
        Ok(())
    }

    /// Returns the error of a stop that has timed out, with the agents that still have work.
    fn stop_timeout_error(&self) -> StopError {
        let is_busy = |agent: &Status| has_work(agent) && agent.state != AgentState::Stopped;
        StopError { agents: self.agents().into_iter().filter(is_busy).map(|agent| agent.name).collect() }
    }

    /// Tells all agents to stop, and doesn't wait for them.
    fn tell_to_stop(&self) {
        for worker in &self.workers {
            worker.tell_to_stop();
        }
        if let Backend::Memory(ring) = &self.backend {
            // A worker that waits for a message waits in the ring, so halt the ring to wake it.
            ring.monitor.halt();
        }
    }
}

impl<M: MessageType> fmt::Debug for Engine<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("agents", &self.agents()).finish_non_exhaustive()
    }
}

/// Tells the agents to stop, but doesn't wait for them, because an agent may be stuck.
impl<M: MessageType> Drop for Engine<M> {
    fn drop(&mut self) {
        // If an earlier `stop` has timed out, some workers were told to stop but are still running. Look for
        // them before `tell_to_stop` below, after which every running worker would match.
        let has_outlived_stop =
            |worker: &Arc<Shared>| worker.is_told_to_stop() && worker.progress.state() != AgentState::Stopped;
        if let Backend::Durable(stream, _) = &self.backend
            && self.workers.iter().any(has_outlived_stop)
        {
            // Those workers must not write once the engine is gone. After `revoke`, every write to the
            // consumers' files fails as soon as the stream is closed.
            stream.core().consumers.fence.revoke();
        }
        self.tell_to_stop();
    }
}
