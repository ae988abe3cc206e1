//! Health, metrics and version.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use disruptor_api::{Health, HealthStatus, PipelineState, Version, build};

use super::Shared;
use super::access::Access;
use super::extract::Path;
use super::lookup::{find, is_replicated};
use super::problem::{ApiError, Result, json, json_with_status};
use crate::observe::{CLUSTER, HttpMetrics};

/// Check the health of the server and all its pipelines
///
/// Needs no token. The status code says whether all pipelines take events on this server; the field `status`
/// has the level of the worst alert. A replicated pipeline may be without a leader for three seconds.
#[utoipa::path(
    get,
    path = "/health",
    tag = "server",
    responses(
        (status = 200, description = "All pipelines accept events", body = Health),
        (status = 503, description = "Some don't", body = Health),
    ),
)]
pub(super) async fn health(State(app): State<Shared>, access: Access) -> Response {
    let policy = app.settings();
    // A scoped token sees only the names of its own pipelines. Its holder must not learn other names by
    // omitting the token. So if any token is scoped, a caller without a token sees no names.
    let hides_all_names = access.grant.is_none() && policy.has_scopes();
    let may_see = |name: &str| !hides_all_names && access.allows(&app, name);
    let mut problems = BTreeMap::new();
    for (name, outage) in app.outages().0 {
        // Anyone can call this route, so the reason is shown only if the server requires no tokens at all.
        let (name, text) = if policy.tokens.is_empty() {
            (name, outage.reason)
        } else if name == CLUSTER {
            // `CLUSTER` is a placeholder for all replicated pipelines while their names are unknown, so it
            // reveals no name.
            (name, "see the alerts".to_owned())
        } else if may_see(&name) {
            // The pipeline's own health route includes the reason, and requires a token.
            (name, "see the health of the pipeline".to_owned())
        } else {
            ("(hidden)".to_owned(), "send a token that covers these pipelines to see their names".to_owned())
        };
        problems.insert(name, text);
    }
    let status = if problems.is_empty() { app.observer.worst_alert_level() } else { HealthStatus::Critical };
    respond(problems, status)
}

/// Check that the server is alive
///
/// Needs no token. It succeeds even if no pipeline works, because a restart brings back neither a majority nor
/// disk space. Use it as a liveness probe, and `/health/ready` as a readiness probe.
#[utoipa::path(
    get,
    path = "/health/live",
    tag = "server",
    responses((status = 204, description = "The server responds")),
)]
pub(super) async fn live() -> StatusCode {
    StatusCode::NO_CONTENT
}

/// Check that the server can serve
///
/// Needs no token. Use it for a load balancer, and as a readiness probe. It fails while the server catches up
/// after its start, reaches no majority of its cluster, or has a disk that doesn't respond. A failed pipeline
/// or a full disk doesn't make it fail.
#[utoipa::path(
    get,
    path = "/health/ready",
    tag = "server",
    responses((status = 200, description = "Clients can be sent to the server")),
)]
pub(super) async fn ready(State(app): State<Shared>) -> Result<StatusCode> {
    check_ready(&app)
}

/// Some load balancers take no status but 200 for success.
pub(super) fn check_ready(app: &Shared) -> Result<StatusCode> {
    let reason = app.observer.why_not_ready(app.started.elapsed());
    reason.map_or(Ok(StatusCode::OK), |reason| {
        Err(ApiError::later(reason).help("ask another server, and see the alerts"))
    })
}

fn respond(problems: BTreeMap<String, String>, status: HealthStatus) -> Response {
    let code = if problems.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json_with_status(code, &build!(Health { healthy: problems.is_empty(), problems, status }))
}

/// Check the health of a pipeline
///
/// A pipeline is healthy if it accepts events and its stages run, on this server or on its leader.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/health",
    tag = "pipelines",
    responses(
        (status = 200, description = "It works", body = Health),
        (status = 503, description = "It doesn't", body = Health),
    ),
)]
pub(super) async fn pipeline_health(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    let (state, problem) = state_and_problem(&app, &pipeline)?;
    // The alerts are evaluated only periodically, so raise the status if the current state is worse than they
    // show.
    let status = match (state, app.observer.worst_alert_level_of(&pipeline)) {
        (PipelineState::Unavailable, _) => HealthStatus::Critical,
        (PipelineState::Stopped, HealthStatus::Ok) => HealthStatus::Warning,
        (_, status) => status,
    };
    let mut problems = BTreeMap::new();
    if let Some(problem) = problem {
        problems.insert(pipeline, problem);
    } else if state == PipelineState::Stopped {
        problems.insert(pipeline, "its stages are stopped".to_owned());
    }
    Ok(respond(problems, status))
}

/// Returns the state of a pipeline, and its problem if it has one. If a served and an embedded pipeline have
/// this name, the served one counts.
fn state_and_problem(app: &Shared, name: &str) -> Result<(PipelineState, Option<String>)> {
    let outage = app.outages().0.remove(name);
    let embedded = app.observer.embedded_status(name);
    let served = find(app, name);
    if let Some(outage) = outage {
        return Ok((PipelineState::Unavailable, Some(outage.reason)));
    }
    match (served, embedded) {
        (Ok(hosted), _) => Ok((hosted.pipeline.report().state, None)),
        (Err(_), Some(status)) => Ok((status.state, status.problem)),
        // A replica is briefly closed during a handover. That isn't an outage, so it counts as running.
        (Err(_), None) if is_replicated(app, name) => Ok((PipelineState::Running, None)),
        (Err(absence), None) => Err(absence),
    }
}

/// Show the version
#[utoipa::path(
    get,
    path = "/api/v1/version",
    tag = "server",
    responses((status = 200, description = "The version", body = Version)),
)]
pub(super) async fn version() -> Response {
    json(&build!(Version { version: env!("CARGO_PKG_VERSION").into(), api: "v1".into() }))
}

/// Show the metrics of the server and all pipelines
///
/// The response is in the Prometheus text format.
#[utoipa::path(
    get,
    path = "/metrics",
    tag = "server",
    responses((status = 200, description = "The metrics", body = String, content_type = "text/plain")),
)]
pub(super) async fn metrics(State(app): State<Shared>, access: Access) -> Response {
    if access.is_scoped() {
        return text_response(app.observer.metrics_of(&|name| access.allows(&app, name)));
    }
    let counters = &app.counters;
    // Relaxed: the counters are only for monitoring.
    text_response(app.observer.metrics(HttpMetrics {
        uptime: app.started.elapsed(),
        refused_connections: counters.refused_connections.load(Ordering::Relaxed),
        memory: crate::memory::status(&app.memory),
        refused_for_memory: counters.refused_for_memory.load(Ordering::Relaxed),
        responses: std::array::from_fn(|class| counters.responses_by_class[class].load(Ordering::Relaxed)),
    }))
}

/// Show the metrics of a pipeline
///
/// The response is in the Prometheus text format.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/metrics",
    tag = "pipelines",
    responses((status = 200, description = "The metrics", body = String, content_type = "text/plain")),
)]
pub(super) async fn pipeline_metrics(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    if app.observer.embedded_status(&pipeline).is_none() {
        find(&app, &pipeline)?;
    }
    Ok(text_response(app.observer.metrics_of(&|name| name == pipeline)))
}

fn text_response(text: String) -> Response {
    ([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response()
}
