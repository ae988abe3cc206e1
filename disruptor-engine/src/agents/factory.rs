//! Creates agents, without erasing their type on the hot path.

use disruptor_journal::BoxError;

use super::memory::{End, Setup, handle_messages};
use super::ring::AgentPoller;
use super::{Agent, MessageType};

/// Creates agents of one type.
pub(super) trait Factory<M: MessageType>: Send + Sync {
    /// Creates an agent for a durable engine, which calls it through the trait object.
    fn make(&self) -> Box<dyn Agent<M>>;

    /// Creates an agent, and feeds it in-memory messages. The loop knows the agent's type, so the compiler
    /// can inline the handler.
    fn handle_in_memory(&self, setup: &mut Setup<M>, poller: &mut AgentPoller<M>) -> Result<End, BoxError>;
}

impl<M: MessageType, A: Agent<M> + 'static, F: Fn() -> A + Send + Sync> Factory<M> for F {
    fn make(&self) -> Box<dyn Agent<M>> {
        Box::new(self())
    }

    fn handle_in_memory(&self, setup: &mut Setup<M>, poller: &mut AgentPoller<M>) -> Result<End, BoxError> {
        handle_messages(setup, self(), poller)
    }
}
