//! The agents of the program that embeds the server.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use disruptor_api::{self as api, Code, build};
use disruptor_engine::{AgentState, AgentStatus, ControlError};

use super::Shared;
use super::blocking::blocking;
use super::extract::Path;
use super::problem::{ApiError, Result, json};

/// Converts an agent's status into the API's type. Durations become seconds, and `latency` is the median.
fn status(agent: AgentStatus) -> api::AgentStatus {
    build!(api::AgentStatus {
        name: agent.name,
        state: match agent.state {
            AgentState::Running => api::AgentState::Running,
            AgentState::Paused => api::AgentState::Paused,
            AgentState::Restarting => api::AgentState::Restarting,
            AgentState::Stopped => api::AgentState::Stopped,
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
    })
}

/// List the agents of the program that embeds the server
#[utoipa::path(
    get,
    path = "/api/v1/agents",
    tag = "agents",
    responses((status = 200, description = "The agents, in their order", body = Vec<api::AgentStatus>)),
)]
pub(super) async fn list_agents(State(app): State<Shared>) -> Response {
    let agents = app.observer.embedded().agents().into_iter();
    json(&agents.map(status).collect::<Vec<_>>())
}

/// Restart an agent, keeping its state
///
/// The agent first handles its pending messages.
#[utoipa::path(
    post,
    path = "/api/v1/agents/{agent}/restart",
    tag = "agents",
    responses((status = 202, description = "The agent will be restarted")),
)]
pub(super) async fn restart_agent(
    State(app): State<Shared>,
    Path(agent): Path<String>,
) -> Result<StatusCode> {
    match blocking(move || app.observer.embedded().restart(&agent)).await? {
        Ok(()) => Ok(StatusCode::ACCEPTED),
        Err(ControlError::Unknown { agent, known }) => {
            let help = if known.is_empty() {
                "a program exposes its agents with `Server::builder().agents(engine)`".to_owned()
            } else {
                format!("choose from `{}`", known.join("`, `"))
            };
            let detail = format!("there is no agent `{}`", agent.escape_debug());
            Err(ApiError::not_found(detail).code(Code::AgentNotFound).help(help).known(known))
        }
        Err(ControlError::Publish(error)) => Err(error.into()),
        Err(error) => Err(ApiError::conflict(error.to_string())),
    }
}
