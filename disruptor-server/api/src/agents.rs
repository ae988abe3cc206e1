//! The agents of a program that embeds the server.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// The state of an agent.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = ShownAgent))]
#[non_exhaustive]
pub struct AgentStatus {
    /// The agent's name. Workers have a numeric suffix, as in `score_2`.
    #[cfg_attr(feature = "describe", schema(example = "risk"))]
    pub name: String,
    /// Whether it is running.
    pub state: AgentState,
    /// The number of messages that the agent hasn't handled yet.
    pub lag: u64,
    /// The number of messages that the agent has handled since it started.
    pub handled: u64,
    /// How many messages the agent handled in the last second.
    pub per_second: u64,
    /// The number of times that the agent has failed.
    pub errors: u64,
    /// The number of times that the agent has restarted.
    pub restarts: u64,
    /// The number of messages that the agent has dead-lettered.
    pub dead: u64,
    /// How long the agent has been handling its current message, in seconds.
    pub busy_for: Option<f64>,
    /// The median latency from publishing a message until this agent handles it, in seconds.
    pub latency: Option<f64>,
    /// The reason for the last failure.
    pub last_error: Option<String>,
}

/// Whether an agent is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema), schema(as = ShownState))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AgentState {
    /// It handles messages, or waits for them.
    #[default]
    Running,
    /// It has been paused.
    Paused,
    /// It has failed, and will be restarted.
    Restarting,
    /// It has stopped.
    Stopped,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}
