//! Collects the agents and the options of an engine.

use std::fmt;
use std::path::PathBuf;

use disruptor_journal::{Decode, Encode};
use disruptor_runtime::wait::Wait;

use super::alerts::{Alert, Hook};
use super::codec::Codec;
use super::options::AgentOptions;
use super::places::{Cores, Places};
use super::{AlertLimits, MessageType, ring};
use crate::{Options, Stream};

/// Collects the agents of an [`Engine`](crate::Engine).
#[must_use = "an engine runs after `start`"]
pub struct EngineBuilder<M: MessageType> {
    pub(super) agents: Vec<AgentOptions<M>>,
    pub(super) ring: Option<usize>,
    /// The settings for the ring of an in-memory engine, as closures that are applied to the ring's builder
    /// when the engine starts.
    pub(super) memory_ring_settings: Vec<ring::Configure<M>>,
    pub(super) durable: Option<(Log, Codec<M>)>,
    pub(super) stream_options: Options,
    pub(super) alerts: Option<(AlertLimits, Hook)>,
    /// The cores and the priority for agents that have none of their own.
    pub(super) places: Places,
    #[cfg(feature = "config")]
    pub(super) config: Option<crate::config::EngineConfig>,
}

/// The stream of a durable engine.
pub(super) enum Log {
    Directory(PathBuf),
    Open(Stream),
}

impl<M: MessageType> fmt::Debug for EngineBuilder<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineBuilder").field("agents", &self.agents).finish_non_exhaustive()
    }
}

impl<M: MessageType> EngineBuilder<M> {
    pub(super) fn new() -> Self {
        Self {
            agents: Vec::new(),
            ring: None,
            memory_ring_settings: Vec::new(),
            durable: None,
            stream_options: Options::new(),
            alerts: None,
            places: Places::default(),
            #[cfg(feature = "config")]
            config: None,
        }
    }

    /// Adds an agent. In a durable engine, a new agent starts at the oldest retained message.
    pub fn agent(mut self, agent: AgentOptions<M>) -> Self {
        self.agents.push(agent);
        self
    }

    /// Stores the messages in a stream in this directory. An existing stream is reopened. By default the
    /// engine runs in memory, which is faster but loses all messages and agent state when the engine stops.
    pub fn durable(self, directory: impl Into<PathBuf>) -> Self
    where
        M: Encode + Decode,
    {
        Self { durable: Some((Log::Directory(directory.into()), Codec::new())), ..self }
    }

    /// Runs durable agents on a stream that is already open, such as the outputs of a service. The stream
    /// keeps its options, so [`stream`](Self::stream) and [`ring`](Self::ring) have no effect, and no agent
    /// may use [`after`](AgentOptions::after).
    pub fn on(self, stream: Stream) -> Self
    where
        M: Encode + Decode,
    {
        Self { durable: Some((Log::Open(stream), Codec::new())), ..self }
    }

    /// Sets the options of a durable engine's stream. The engine sets the [`order`](Options::order) option
    /// itself.
    pub fn stream(self, stream: Options) -> Self {
        Self { stream_options: stream, ..self }
    }

    /// Sets the number of slots in the ring, a power of two. The default is 8,192. Publishers block when that
    /// many messages are waiting for the slowest agent or for the disk.
    pub fn ring(self, slots: usize) -> Self {
        Self { ring: Some(slots), ..self }
    }

    /// Sets the wait strategy for the agents and publishers of an in-memory engine. The default is
    /// [`PhasedBackoff`](disruptor_runtime::wait::PhasedBackoff).
    pub fn wait<W: Wait + Clone>(mut self, wait: W) -> Self {
        self.memory_ring_settings.push(Box::new(move |builder| {
            builder.wait(wait.clone()).producer_wait(wait.clone());
        }));
        self
    }

    /// Pins agents to these cores, in the order in which the agents were added. Agents that have their own
    /// [cores](AgentOptions::cores) are skipped.
    pub fn cores(mut self, cores: impl IntoIterator<Item = usize>) -> Self {
        self.places.cores = Cores::List(cores.into_iter().collect());
        self
    }

    /// Chooses cores for the agents that have none of their own; see
    /// [`Pipeline::auto_cores`](disruptor_runtime::Pipeline::auto_cores).
    pub fn auto_cores(mut self) -> Self {
        self.places.cores = Cores::Auto;
        self
    }

    /// Sets the real-time priority of all agents that have no [priority](AgentOptions::priority) of their
    /// own.
    pub fn priority(mut self, priority: u8) -> Self {
        self.places.priority = Some(priority);
        self
    }

    /// Requests huge pages for the ring of an in-memory engine. If the OS has none, the engine starts without
    /// them.
    pub fn huge_pages(mut self, wanted: bool) -> Self {
        self.memory_ring_settings.push(Box::new(move |builder| {
            builder.huge_pages(wanted);
        }));
        self
    }

    /// Calls `hook` when an agent is stuck, falls behind or keeps failing. The hook runs on its own thread,
    /// and is called once for each problem unless the problem clears and recurs.
    ///
    /// `.on_alert(AlertLimits::default(), |alert| eprintln!("{alert}"))`
    pub fn on_alert(self, limits: AlertLimits, hook: impl FnMut(&Alert) + Send + 'static) -> Self {
        Self { alerts: Some((limits, Box::new(hook))), ..self }
    }
}
