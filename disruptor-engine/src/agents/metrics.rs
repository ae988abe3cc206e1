//! The metrics of an engine.

use disruptor_runtime::Sequence;

use super::{Backend, Engine, MessageType};
use crate::supervise::{ProcessUsage, Status};

/// The metrics of an engine, its agents and its process: see [`Engine::metrics`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Metrics {
    /// The number of published messages. A durable engine counts all messages committed since its stream was
    /// created.
    pub messages: Sequence,
    /// The number of free slots in the ring of an in-memory engine. Publishers block when no slot is free.
    pub free_slots: Option<usize>,
    /// Why a durable engine currently rejects messages.
    pub unavailable: Option<String>,
    /// The state of each agent.
    pub agents: Vec<Status>,
    /// The resource usage of the process. Only available on Linux.
    pub process: Option<ProcessUsage>,
}

impl<M: MessageType> Engine<M> {
    /// Returns all metrics of the engine. With the feature `serde`, they can be serialised.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        let (free_slots, unavailable) = match &self.backend {
            Backend::Memory(ring) => (Some(ring.monitor.free_slots()), None),
            Backend::Durable(stream, _) => (None, stream.unavailable()),
        };
        Metrics {
            messages: self.published(),
            free_slots,
            unavailable,
            agents: self.agents(),
            process: ProcessUsage::now(),
        }
    }
}
