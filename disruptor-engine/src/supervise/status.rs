//! The status of an agent or a stage.

use std::time::Duration;

use disruptor_runtime::Sequence;

use super::{Latency, LatencyHistogram, ThreadUsage};
use crate::registry::Counts;

/// Whether an agent or a stage takes events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum AgentState {
    /// The agent or stage is handling events, or waiting for them.
    Running,
    /// A [control message](crate::Control::Pause) has paused the agent or stage.
    Paused,
    /// The agent or stage has failed, and will retry after a backoff.
    Restarting,
    /// The thread of the agent or stage has exited.
    Stopped,
}

/// The status of an agent, as [`Engine::agents`](crate::Engine::agents) returns it, or of a server's stage.
///
/// All numbers except `position` and `counts` are reset to zero when the agent or stage is started.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Status {
    /// The name of the agent or stage, and of its thread. A worker's name ends with a number, as in
    /// `score_2`.
    pub name: String,
    /// Whether the agent or stage is running.
    pub state: AgentState,
    /// Every event below this sequence has been handled.
    pub position: u64,
    /// The outcomes of the events below `position`. An in-memory engine keeps no counts.
    pub counts: Counts,
    /// The number of committed events that still have to be handled or replayed.
    pub lag: u64,
    /// The number of events that it has handled and passed downstream. For an agent, this includes replayed
    /// events.
    pub handled: u64,
    /// The number of events that this agent or stage has itself filtered out or rejected.
    pub withheld: u64,
    /// The number of events handled per second, averaged over the last second or longer.
    pub per_second: u64,
    /// The sequence of the event that it is handling.
    pub message: Option<Sequence>,
    /// How long the current event or batch has been running. A long time means that the agent or stage is
    /// stuck.
    pub busy_for: Option<Duration>,
    /// The time since the start of its last completed batch.
    pub idle_for: Option<Duration>,
    /// The number of failures.
    pub errors: u64,
    /// The number of times that it has resumed after a failure.
    pub restarts: u64,
    /// The number of events that it has dead-lettered.
    pub dead: u64,
    /// The reason of its last failure.
    pub last_error: Option<String>,
    /// Why the agent or stage can't continue until an operator intervenes, and how to fix the problem.
    pub halted: Option<String>,
    /// The number of messages in an agent's [outbox](crate::AgentOptions::outbox).
    pub outbox: usize,
    /// The number of messages that an agent published and that were dropped, because its outbox was full.
    pub dropped: u64,
    /// The percentiles of `histogram`.
    pub latency: Option<Latency>,
    /// The latency that was measured last.
    pub last_latency: Option<Duration>,
    /// The time from publishing an event until an agent gets it, or until a stage has handled it.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub histogram: LatencyHistogram,
    /// The resource usage of an agent's thread. Only available on Linux.
    pub thread: Option<ThreadUsage>,
}
