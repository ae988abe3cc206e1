//! The figures of an engine, for monitoring.

use disruptor_runtime::Sequence;

use super::{Backend, Engine, MessageType};
use crate::supervise::{ProcessUsage, Status};

/// What an engine, its agents and its process do: see [`Engine::metrics`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Metrics {
    /// The number of published messages. For a durable engine, that of all committed ones since its stream
    /// was created.
    pub messages: Sequence,
    /// The number of free slots in the ring of an engine in memory. Publishers wait when there are none.
    pub free_slots: Option<usize>,
    /// Why a durable engine takes no messages at the moment.
    pub unavailable: Option<String>,
    /// The state of each agent.
    pub agents: Vec<Status>,
    /// What the process uses. Only Linux tells.
    pub process: Option<ProcessUsage>,
}

impl<M: MessageType> Engine<M> {
    /// Returns everything that can be seen of the engine. With the feature `serde`, it can be serialised.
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
