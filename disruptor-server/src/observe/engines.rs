//! The engines of the program that the server belongs to.

use std::fmt;
use std::sync::Arc;

use disruptor_engine::{AgentStatus, Control, ControlError, Engine, MessageType};

/// An engine, whatever the type of its messages is.
trait Agents: Send + Sync {
    fn list(&self) -> Vec<AgentStatus>;
    fn restart(&self, agent: &str) -> Result<(), ControlError>;
}

impl<M: MessageType> Agents for Engine<M> {
    fn list(&self) -> Vec<AgentStatus> {
        self.agents()
    }

    fn restart(&self, agent: &str) -> Result<(), ControlError> {
        self.control(agent, Control::Reload).map(drop)
    }
}

/// The engines whose agents the server shows.
#[derive(Clone, Default)]
pub(crate) struct Engines(Vec<Arc<dyn Agents>>);

impl Engines {
    pub(crate) fn add<M: MessageType>(&mut self, engine: Arc<Engine<M>>) {
        self.0.push(engine);
    }

    pub(crate) fn agents(&self) -> Vec<AgentStatus> {
        self.0.iter().flat_map(|engine| engine.list()).collect()
    }

    /// Restarts an agent of the first engine that has it.
    pub(crate) fn restart(&self, agent: &str) -> Result<(), ControlError> {
        let mut all = Vec::new();
        for engine in &self.0 {
            match engine.restart(agent) {
                Err(ControlError::Unknown { known, .. }) => all.extend(known),
                result => return result,
            }
        }
        Err(ControlError::Unknown { agent: agent.to_owned(), known: all })
    }
}

impl fmt::Debug for Engines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engines").field("count", &self.0.len()).finish()
    }
}
