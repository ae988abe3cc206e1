//! A service's status, and the actions of its operator.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::State;
use axum::response::Response;
use disruptor_api::{AtSequence, ResumeChannel, ServicePhase, ServiceStatus, Upgrade};
use disruptor_service::{CallError, Error};

use super::failure::to_http_error;
use super::wait::{RECOVERY_TIMEOUT, wait_for_change};
use crate::app::App;
use crate::http::Shared;
use crate::http::blocking::blocking;
use crate::http::extract::{Path, Payload};
use crate::http::lookup::{find, service_of};
use crate::http::object::parse;
use crate::http::problem::{ApiError, Result, json};
use crate::http::target::Route;
use crate::services::{Action, ServiceHost};
use crate::util::log;

const AT_SEQUENCE: &str = r#"{"sequence": NUMBER}"#;

/// Show the state of a service on this server
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/service",
    tag = "services",
    responses((status = 200, description = "The service's state", body = ServiceStatus)),
)]
pub(in crate::http) async fn service_status(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    Ok(json(&service_of(&*find(&app, &pipeline)?)?.status()))
}

/// Skip the input at which a service has failed
///
/// The input stays in the log, but this recovery and all later replays skip it, on every replica. The
/// sequence must be the sequence in the service's failure.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/skip",
    tag = "services",
    request_body = AtSequence,
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn skip_input(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Payload(body): Payload,
) -> Result<Response> {
    let sequence = parse::<AtSequence>(&body, AT_SEQUENCE)?.sequence;
    operate(&app, &pipeline, Action::Skip(sequence)).await
}

/// Accept that a service has diverged
///
/// The service restarts, and continues although its results differ from the recorded results. The sequence
/// must be the sequence in the service's failure.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/accept-divergence",
    tag = "services",
    request_body = AtSequence,
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn accept_divergence(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Payload(body): Payload,
) -> Result<Response> {
    let sequence = parse::<AtSequence>(&body, AT_SEQUENCE)?.sequence;
    operate(&app, &pipeline, Action::AcceptDivergence(sequence)).await
}

/// Restart a failed service on this server
///
/// The service discards its state in memory, loads its last snapshot, and replays the rest of its log.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/restart",
    tag = "services",
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn restart_service(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    operate(&app, &pipeline, Action::Restart).await
}

/// Take a snapshot of a service's state
///
/// The server responds once the snapshot is stored.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/snapshot",
    tag = "services",
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn take_snapshot(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    operate(&app, &pipeline, Action::Snapshot).await
}

/// Switch a service to a version of its behaviour
///
/// The switch is an entry in the log, so all replicas and replays switch at the same sequence.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/upgrade",
    tag = "services",
    request_body = Upgrade,
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn upgrade_service(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Payload(body): Payload,
) -> Result<Response> {
    let version = parse::<Upgrade>(&body, r#"{"version": NUMBER}"#)?.version;
    operate(&app, &pipeline, Action::Upgrade(version)).await
}

/// Resume a halted channel of a service
///
/// The channel continues with the messages that its receiver hasn't applied. What either end has lost stays lost.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/service/resume-channel",
    tag = "services",
    params(("pipeline" = String, Path, description = "The name of the service that sends")),
    request_body = ResumeChannel,
    responses((status = 200, description = "The service's state afterwards", body = ServiceStatus)),
)]
pub(in crate::http) async fn resume_channel(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Payload(body): Payload,
) -> Result<Response> {
    let target = parse::<ResumeChannel>(&body, r#"{"target": NAME}"#)?.target;
    operate(&app, &pipeline, Action::ResumeChannel(target)).await
}

/// Runs an operator's action, and responds with the service's status afterwards.
async fn operate(app: &App, pipeline: &str, action: Action) -> Result<Response> {
    let service = service_of(&*find(app, pipeline)?)?;
    // An action is displayed in the past tense, as in "took a snapshot", for the log line below.
    let done = action.to_string();
    let is_snapshot = matches!(action, Action::Snapshot);
    let host = Arc::clone(&service);
    let cluster = app.cluster.clone();
    let run = move || match (action, cluster) {
        // This action lets a service continue although its results differ from the recorded ones. Only a
        // leader can record that decision, so the cluster may have to make this server the leader first.
        (Action::AcceptDivergence(sequence), Some(cluster)) => cluster.accept_divergence(&host, sequence),
        (action, _) => host.backend.operate(action),
    };
    // `to_http_error` needs a `Route`, and actions have none. So describe their errors like a query's.
    blocking(run).await?.map_err(|error| match error {
        Error::Unavailable(error) => to_http_error(&service, Route::Query(None), error.into()),
        Error::Failed(error) => to_http_error(&service, Route::Query(None), CallError::Failed(error).into()),
        error => ApiError::conflict(error.to_string()),
    })?;
    log(format_args!("service `{}`: an operator {done}", service.name));
    let status = status_after_recovery(app, &service, is_snapshot).await;
    Ok(json(&status))
}

/// Waits until the service isn't recovering, and returns its status. Stops waiting after `RECOVERY_TIMEOUT`,
/// or when the server stops.
///
/// An operator's action may start a recovery, and only the status after the recovery shows whether the action
/// has worked. `is_snapshot` says that the action was to take a snapshot.
async fn status_after_recovery(app: &App, service: &ServiceHost, is_snapshot: bool) -> ServiceStatus {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        // Listen before reading the status, so that no change in between is missed.
        let changed = service.backend.changed();
        let status = service.backend.status();
        let shown = service.describe(&status);
        // A handover of the leadership closes the log for a moment, which the status shows as a failure. In
        // the response to a snapshot, that would look as if the snapshot had failed, so keep waiting.
        let hides_success = is_snapshot && service.is_in_handover(&status);
        if shown.phase != ServicePhase::Recovering && !hides_success {
            return shown;
        }
        if !wait_for_change(app, changed, deadline).await {
            return service.status();
        }
    }
}
