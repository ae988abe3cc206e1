//! The agents of the program that the server belongs to.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use disruptor_engine::{AgentState, AgentStatus, ControlError};
use serde::Serialize;
use utoipa::ToSchema;

use super::manage::blocking;
use super::problem::{Failure, OtherResponses, json};
use super::{Path, Shared};

/// Whether an agent takes messages.
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum ShownState {
    /// It handles messages, or waits for them.
    Running,
    /// It was told to pause.
    Paused,
    /// It has failed, and will be created anew.
    Restarting,
    /// It has ended.
    Stopped,
}

/// The state of an agent.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ShownAgent {
    /// The agent's name. Workers have a number after it, as in `score_2`.
    #[schema(example = "risk")]
    name: String,
    /// Whether it takes messages.
    state: ShownState,
    /// The number of messages that it hasn't handled yet.
    lag: u64,
    /// The number of messages that it has handled since its start.
    handled: u64,
    /// How many messages it handled in the last second.
    per_second: u64,
    /// How often it has failed.
    errors: u64,
    /// How often it was created anew.
    restarts: u64,
    /// The number of messages that it gave up on.
    dead: u64,
    /// How long it has been handling its present message, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    busy_for: Option<f64>,
    /// The time in which half of the messages reached it, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    latency: Option<f64>,
    /// The reason of its last failure.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
}

impl From<AgentStatus> for ShownAgent {
    fn from(agent: AgentStatus) -> Self {
        Self {
            name: agent.name,
            state: match agent.state {
                AgentState::Running => ShownState::Running,
                AgentState::Paused => ShownState::Paused,
                AgentState::Restarting => ShownState::Restarting,
                AgentState::Stopped => ShownState::Stopped,
            },
            lag: agent.lag,
            handled: agent.handled,
            per_second: agent.per_second,
            errors: agent.errors,
            restarts: agent.restarts,
            dead: agent.dead,
            busy_for: agent.busy_for.as_ref().map(Duration::as_secs_f64),
            latency: agent.latency.map(|latency| latency.p50.as_secs_f64()),
            last_error: agent.last_error,
        }
    }
}

/// List the agents of the program that the server belongs to
#[utoipa::path(
    get,
    path = "/api/v1/agents",
    tag = "agents",
    responses(
        (status = 200, description = "The agents, in their order", body = Vec<ShownAgent>),
        OtherResponses,
    ),
)]
pub(super) async fn list_agents(State(app): State<Shared>) -> Response {
    let agents = app.observer.engines.agents().into_iter();
    json(StatusCode::OK, &agents.map(ShownAgent::from).collect::<Vec<_>>())
}

/// Create an agent anew, with its state
///
/// The agent first handles the messages that it has.
#[utoipa::path(
    post,
    path = "/api/v1/agents/{agent}/restart",
    tag = "agents",
    params(("agent" = String, Path, description = "The name of the agent")),
    responses(
        (status = 202, description = "It will be created anew"),
        OtherResponses,
    ),
)]
pub(super) async fn restart_agent(
    State(app): State<Shared>,
    Path(agent): Path<String>,
) -> Result<StatusCode, Failure> {
    match blocking(move || app.observer.engines.restart(&agent)).await? {
        Ok(()) => Ok(StatusCode::ACCEPTED),
        Err(ControlError::Unknown { agent, known }) => {
            let help = if known.is_empty() {
                "a program shows its agents with `Server::builder().agents(engine)`".to_owned()
            } else {
                format!("choose from `{}`", known.join("`, `"))
            };
            let detail = format!("there is no agent `{}`", agent.escape_debug());
            Err(Failure::new(StatusCode::NOT_FOUND, detail).help(help))
        }
        Err(ControlError::Publish(error)) => Err(error.into()),
        Err(error) => Err(Failure::new(StatusCode::CONFLICT, error.to_string())),
    }
}
