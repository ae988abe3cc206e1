//! Calling and querying services.

mod connect;
mod contract;
mod operate;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use disruptor_api::{Code, Retention};
use disruptor_engine::{ConsumeError, PublishError, Sequence};
use disruptor_service::{CallError, FailureKind};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::body::read_all;
use super::forward::Caller;
use super::problem::{ApiError, OtherResponses};
use super::publish::idempotency_key;
use super::{Access, OnLogged, Path, Query, Shared, find};
use crate::app::App;
use crate::pipelines::Hosted;
use crate::services::{
    Changed, QueryLimits, Replied, RequestError, Responding, ServiceHost, is_log, is_plain_name,
    write_protection,
};

pub(super) use connect::{__path_connect, connect};
pub(super) use contract::{__path_service_contract, service_contract};
pub(super) use operate::*;

const DEFAULT_TIMEOUT_SECONDS: f64 = 20.0;
const MAX_TIMEOUT_SECONDS: f64 = 300.0;

/// How long a request waits for a recovery to end. Most recoveries are short.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);

const SIZE_HELP: &str = "send less data, or raise `max_event` in the definition of the service's pipeline";

/// The options of a call.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct CallOptions {
    /// How long to wait for the reply, in seconds. The default is 20.
    #[param(required = false, minimum = 0, maximum = 300)]
    timeout: Option<f64>,
}

/// The options of a query.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct QueryOptions {
    /// How long to wait for the reply, in seconds. The default is 20.
    #[param(required = false, minimum = 0, maximum = 300)]
    timeout: Option<f64>,
    /// Wait until the state includes the call with this sequence. Use it to read your own writes from a
    /// standby.
    #[param(required = false)]
    after: Option<i64>,
    /// Have a majority confirm that the state includes every call that was answered before, on any server.
    #[param(required = false)]
    linearizable: bool,
}

/// The response to a call or a query.
#[derive(ToSchema)]
#[expect(dead_code, reason = "this is only the schema of `disruptor_api::Reply`, which is generic")]
struct Reply {
    /// For a call, the sequence of its input in the service's log. For a query, the sequence of the last log
    /// entry that the state includes, or -1 if the log is empty.
    sequence: i64,
    /// The service's reply, which can be any JSON value.
    reply: serde_json::Value,
}

/// The header for retrying a call safely.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct CallHeaders {
    /// Makes a call safe to retry: a call with the same key and input gets the first call's response, and has
    /// no second effect, even on a newer build of the service. A call with the same key and a different
    /// input or token name gets 422. Each end user has keys of its own.
    #[param(
        rename = "Idempotency-Key",
        required = false,
        value_type = String,
        min_length = 1,
        max_length = 1000,
        pattern = "^[!-~]+$"
    )]
    idempotency_key: Option<String>,
}

/// Call a service
///
/// The body is one input of the service. The server responds once the input is durable and the service has
/// applied it. After a status of 502 or 504, the call may have been applied: repeat it with the same
/// `Idempotency-Key` to get its reply. After a status of 4xx or 503, this request had no effect.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/call",
    tag = "services",
    params(("pipeline" = String, Path, description = "The name of the service"), CallOptions, CallHeaders),
    request_body(content(
        (Value = "application/json", example = json!({"from": "anna", "to": "ben", "amount": 5})),
        ("application/octet-stream"),
    )),
    responses(
        (status = 200, description = "The input's sequence and the service's reply", body = Reply),
        OtherResponses,
    ),
)]
pub(super) async fn call(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(options): Query<CallOptions>,
    (Extension(caller), access): (Extension<Caller>, Access),
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let options = QueryOptions { timeout: options.timeout, ..QueryOptions::default() };
    respond(&app, (&pipeline, Route::Call), options, (caller, access), &headers, body, &|| ()).await
}

/// Query a service
///
/// A query reads the service's state, and isn't written to the log. On the leader, a query sees every call
/// that was answered before the query was sent. A standby answers from its own replica, which may lag, and so
/// may a leader that was just cut off. `linearizable=true` rules both out.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/query",
    tag = "services",
    params(("pipeline" = String, Path, description = "The name of the service"), QueryOptions),
    request_body(content = Value, example = json!({"account": "ben"})),
    responses(
        (status = 200, description = "The sequence that the state has reached, and the reply", body = Reply),
        OtherResponses,
    ),
)]
pub(super) async fn query(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(options): Query<QueryOptions>,
    (Extension(caller), access): (Extension<Caller>, Access),
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    respond(&app, (&pipeline, Route::Query(None)), options, (caller, access), &headers, body, &|| ()).await
}

/// Run a named query of a service
///
/// This works like a query without a name. The service's status lists the names. A query without parameters
/// needs no body.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/query/{name}",
    tag = "services",
    params(
        ("pipeline" = String, Path, description = "The name of the service"),
        ("name" = String, Path, description = "The name of the query"),
        QueryOptions,
    ),
    request_body(content = Value, example = json!({"account": "ben"})),
    responses(
        (status = 200, description = "The sequence that the state has reached, and the reply", body = Reply),
        OtherResponses,
    ),
)]
pub(super) async fn named_query(
    State(app): State<Shared>,
    Path((pipeline, name)): Path<(String, String)>,
    Query(options): Query<QueryOptions>,
    (Extension(caller), access): (Extension<Caller>, Access),
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    respond(&app, (&pipeline, Route::Query(Some(&name))), options, (caller, access), &headers, body, &|| ())
        .await
}

/// The routes that clients of a service use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route<'a> {
    Call,
    /// A query, with its name if it has one.
    Query(Option<&'a str>),
}

/// Returns the service and the route from the target of a request, or `None` if the target isn't a plain call
/// or query.
pub(super) fn find_route(target: &str) -> Option<(&str, Route<'_>)> {
    let (name, route) = match target.strip_prefix("/api/v1/disruptor/")?.split_once('/')? {
        (name, "call") => (name, Route::Call),
        (name, "query") => (name, Route::Query(None)),
        (name, rest) => {
            (name, Route::Query(Some(rest.strip_prefix("query/").filter(|it| is_plain_name(it))?)))
        }
    };
    is_plain_name(name).then_some((name, route))
}

/// Responds to a call or a query. `on_logged` runs once a call has its place in the log.
pub(super) async fn respond(
    app: &App,
    (name, route): (&str, Route<'_>),
    options: QueryOptions,
    (caller, access): (Caller, Access),
    headers: &HeaderMap,
    body: Body,
    on_logged: OnLogged<'_>,
) -> Result<Response, ApiError> {
    let (service, max_bytes) = {
        let hosted = find(app, name)?;
        (service_of(&hosted)?, hosted.pipeline.stream().max_event_bytes())
    };
    let timeout = check_timeout(options.timeout.unwrap_or(DEFAULT_TIMEOUT_SECONDS))?;
    let id = if route == Route::Call { idempotency_key(headers)? } else { None };
    let (body, _memory) = read_all(app, name, caller, headers, body).await.map_err(|failure| {
        if failure.has_code(Code::TooLarge) { failure.help(SIZE_HELP) } else { failure }
    })?;
    check_size(&body, max_bytes)?;
    let body = decode(body, headers)?;
    let (arrived, identity) = (Instant::now(), access.caller());
    let replied = match route {
        Route::Call if body.is_empty() => return Err(no_input()),
        Route::Call => {
            let call = || service.backend.call(&body, id, identity.as_ref(), arrived);
            match send_patiently(app, &service, (arrived, timeout), call).await {
                Ok(responding) => {
                    on_logged();
                    wait_for_reply(responding, arrived + timeout).await
                }
                Err(error) => Err(error),
            }
        }
        Route::Query(name) => {
            let mut limits = QueryLimits { after: options.after.unwrap_or(-1), timeout, arrived };
            if options.linearizable {
                limits.after = limits.after.max(read_index(app, &service, limits).await?);
            }
            run_query(app, &service, (name, identity.as_ref()), &body, limits).await
        }
    };
    let mut response = Response::new(replied.map_err(|error| failure(&service, route, error))?.text.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Tries once to log a call that has passed all checks of its request, with the default timeout. `may_call` is
/// asked last. The future returns the body of the response.
pub(super) fn try_call(
    app: &App,
    name: &str,
    (body, id): (&[u8], Option<&str>),
    identity: Option<&disruptor_service::Caller>,
    arrived: Instant,
    may_call: &dyn Fn() -> bool,
) -> Option<impl Future<Output = Result<Vec<u8>, ApiError>> + use<>> {
    let hosted = app.pipelines.get(name)?;
    let fits = body.len() <= hosted.pipeline.stream().max_event_bytes();
    let service = Arc::clone(hosted.pipeline.service().filter(|_| fits && may_call())?);
    let responding = service.backend.call(body, id, identity, arrived).ok()?;
    Some(async move {
        let replied =
            wait_for_reply(responding, arrived + Duration::from_secs_f64(DEFAULT_TIMEOUT_SECONDS)).await;
        replied.map(|replied| replied.text).map_err(|error| failure(&service, Route::Call, error))
    })
}

async fn wait_for_reply(responding: Responding, deadline: Instant) -> Result<Replied, RequestError> {
    let replied = tokio::time::timeout_at(deadline.into(), responding).await;
    replied.unwrap_or(Err(CallError::Timeout.into()))
}

/// Returns the sequence that a linearizable query waits for.
async fn read_index(app: &App, service: &ServiceHost, limits: QueryLimits) -> Result<i64, ApiError> {
    let Some(cluster) = &app.cluster else { return Ok(-1) };
    let reading =
        tokio::time::timeout_at((limits.arrived + limits.timeout).into(), cluster.read_index(&service.name));
    match reading.await {
        Ok(Ok(sequence)) => Ok(sequence),
        Ok(Err(error)) if cluster.is_raft() => Err(ApiError::later(error.to_string())),
        Ok(Err(error)) => Err(ApiError::new(StatusCode::CONFLICT, error.to_string())),
        Err(_) => Err(ApiError::later("no majority has confirmed the leader within the timeout")),
    }
}

/// A query applies its own timeout, and its error says what it was waiting for.
async fn run_query(
    app: &App,
    service: &ServiceHost,
    (name, identity): (Option<&str>, Option<&disruptor_service::Caller>),
    body: &[u8],
    limits: QueryLimits,
) -> Result<Replied, RequestError> {
    let query = || service.backend.query(name, body, identity, limits);
    let mut responding = send_patiently(app, service, (limits.arrived, limits.timeout), query).await?;
    if limits.after >= 0 {
        let mut stops = app.stops();
        tokio::select! {
            biased;
            replied = &mut responding => return replied,
            _ = stops.wait_for(|stops| *stops) => {}
        }
        if service.status().processed <= limits.after {
            return Err(RequestError::Stopping);
        }
    }
    responding.await
}

/// Repeats `send` after each change of the service, while the service is busy or recovering.
async fn send_patiently<T>(
    app: &App,
    service: &ServiceHost,
    (arrived, timeout): (Instant, Duration),
    send: impl Fn() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    // Most requests succeed at once, so only a second attempt listens for changes.
    let mut changed = None;
    loop {
        let (patience, error) = match send() {
            Err(error @ RequestError::Service(CallError::Busy)) => (timeout, error),
            Err(error @ RequestError::Service(CallError::Recovering)) => {
                (timeout.min(RECOVERY_TIMEOUT), error)
            }
            sent => return sent,
        };
        if let Some(changed) = changed
            && !Box::pin(wait_for_change(app, changed, arrived + patience)).await
        {
            return Err(error);
        }
        changed = Some(service.backend.changed());
    }
}

/// Returns false if the deadline passes first, or the server stops.
async fn wait_for_change(app: &App, changed: Changed, deadline: Instant) -> bool {
    let mut stops = app.stops();
    Instant::now() < deadline
        && tokio::select! {
            biased;
            _ = stops.wait_for(|stops| *stops) => false,
            () = changed => true,
            () = tokio::time::sleep_until(deadline.into()) => false,
        }
}

fn check_timeout(seconds: f64) -> Result<Duration, ApiError> {
    if !(0.0..=MAX_TIMEOUT_SECONDS).contains(&seconds) {
        let detail = format!("`timeout` must be from 0 to {MAX_TIMEOUT_SECONDS} seconds");
        return Err(ApiError::bad_request(detail).code(Code::InvalidParameter));
    }
    Ok(Duration::from_secs_f64(seconds))
}

/// Call this before parsing, because parsed values need memory that the budget doesn't cover.
fn check_size(body: &[u8], max_bytes: usize) -> Result<(), ApiError> {
    if body.len() > max_bytes {
        let detail = format!("the request has {} bytes, and the service accepts {max_bytes}", body.len());
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail).help(SIZE_HELP));
    }
    Ok(())
}

fn no_input() -> ApiError {
    let failure = ApiError::bad_request("the request has no body").code(Code::InvalidInput);
    failure.help("send the service's input as the body")
}

/// Converts a text body to UTF-8 without a byte order mark. Binary bodies are returned unchanged.
fn decode(body: Bytes, headers: &HeaderMap) -> Result<Bytes, ApiError> {
    let media = headers.get(CONTENT_TYPE).and_then(|media| media.to_str().ok()).unwrap_or_default();
    let media = media.split(';').next().unwrap_or_default().trim();
    // Treat the content type of HTML forms as text, because `curl -d` sends it by default.
    let is_text = matches!(media, "application/json" | "" | "application/x-www-form-urlencoded") || {
        let media = media.to_ascii_lowercase();
        media.starts_with("text/") || media.contains("json")
    };
    if !is_text {
        return Ok(body);
    }
    disruptor_decode::to_utf8(body).map_err(|error| {
        ApiError::bad_request(format!("the body isn't readable text: {}", error.text))
            .code(Code::InvalidInput)
            .help("send UTF-8, declare any compression in Content-Encoding, or send binary data as application/octet-stream")
    })
}

/// Explains why a pipeline begins after the event that a reader wants. Retention is the only possible cause,
/// unless the pipeline holds a service's outputs, which can begin at a snapshot.
pub(super) fn gone(app: &App, hosted: &Hosted, wanted: Sequence, first: Sequence) -> ApiError {
    let definition = hosted.pipeline.spec();
    let is_outputs = definition.service.is_some() && !is_log(definition);
    let is_clustered = app.cluster.is_some();
    let cause = match definition.retention.unwrap_or_default() {
        Retention::All if is_outputs => "this server started from a snapshot",
        _ if is_outputs && is_clustered => "of retention, or because this server started from a snapshot",
        _ => return ConsumeError::Gone { wanted, first }.into(),
    };
    let detail =
        format!("output {wanted} isn't on this server: its outputs begin at {first} because {cause}");
    let elsewhere = if is_clustered { "read from another server, or " } else { "" };
    ApiError::gone(detail, first).help(format!("{elsewhere}skip the earlier outputs with ?from={first}"))
}

/// Returns the service whose log this pipeline is.
pub(super) fn service_of(hosted: &Hosted) -> Result<Arc<ServiceHost>, ApiError> {
    hosted.pipeline.service().cloned().ok_or_else(|| {
        let name = hosted.pipeline.spec().name.as_str();
        let (detail, help) = match hosted.pipeline.spec().service.as_deref() {
            Some(service) if service == name => (
                format!("this server has the log of `{name}`, but doesn't run the service"),
                "send the request to the program that declares the service".to_owned(),
            ),
            Some(service) => (
                format!("`{name}` holds the outputs of a service"),
                format!("send the request to the service `{service}`"),
            ),
            None => (
                format!("the pipeline `{name}` isn't a service"),
                format!("publish events to it with POST /api/v1/disruptor/{name}/events"),
            ),
        };
        ApiError::new(StatusCode::NOT_FOUND, detail).code(Code::NotService).help(help)
    })
}

/// Returns the pipeline with this name. Fails if only a service may write to the pipeline.
pub(super) fn find_writable(app: &App, name: &str) -> Result<Arc<Hosted>, ApiError> {
    let hosted = find(app, name)?;
    match write_protection(hosted.pipeline.spec()) {
        Some(problem) => Err(owned(problem.text).help(problem.help.unwrap_or_default())),
        None => Ok(hosted),
    }
}

/// Refuses to delete a pipeline that one of this program's services needs.
pub(super) fn check_deletion(app: &App, name: &str) -> Result<(), ApiError> {
    let kinds = app.pipelines.kinds();
    let Some(service) = kinds.services.owner_of(name) else { return Ok(()) };
    let help =
        "stop the program, and delete the pipeline through `disruptor serve` on the same data directory";
    Err(owned(format!("the running service `{}` needs the pipeline `{name}`", service.name)).help(help))
}

/// Refuses to start or stop the stages of a service's log, because only the service controls them.
pub(super) fn check_switch(hosted: &Hosted) -> Result<(), ApiError> {
    let Some(service) = hosted.pipeline.service() else { return Ok(()) };
    let detail =
        format!("the stages of the service `{}` can't be started or stopped separately", service.name);
    Err(owned(detail).help(format!("restart the service with `disruptor service restart {}`", service.name)))
}

/// Refuses to add a copy of a dead letter to the outputs of a replicated service.
pub(super) fn check_resend(app: &App, hosted: &Hosted) -> Result<(), ApiError> {
    let service = hosted.pipeline.spec().service.as_deref();
    if service.zip(app.cluster.as_ref()).is_some_and(|(service, cluster)| cluster.has(service)) {
        let detail = "a resent output would make the sequences on this server differ from the other replicas";
        return Err(
            owned(detail.to_owned()).help("deliver the event yourself, and then dismiss the dead letter")
        );
    }
    Ok(())
}

fn owned(detail: String) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, detail).code(Code::OwnedByService)
}

fn no_query(service: &ServiceHost, route: Route<'_>) -> ApiError {
    let (name, known) = (&service.name, service.backend.query_names());
    let (code, lack) = match route {
        Route::Query(Some(query)) => (Code::NotFound, format!("no query `{}`", query.escape_debug())),
        _ if known.is_empty() => (Code::NotService, "no queries".to_owned()),
        _ => (Code::NotService, "only named queries".to_owned()),
    };
    let help = if known.is_empty() {
        "the service's program can add queries with `Served::named_query`".to_owned()
    } else {
        format!("use POST /api/v1/disruptor/{name}/query/NAME with one of `{}`", known.join("`, `"))
    };
    ApiError::new(StatusCode::NOT_FOUND, format!("the service `{name}` has {lack}"))
        .code(code)
        .help(help)
        .known(known)
}

/// Converts an error to a response. Clients retry a 503 even without an idempotency key, so a call that may
/// have been applied never gets that status.
fn failure(service: &ServiceHost, route: Route<'_>, error: RequestError) -> ApiError {
    let internal = |detail: String| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, detail);
    let error = match error {
        RequestError::Service(error) => error,
        RequestError::Invalid(detail) => return ApiError::bad_request(detail).code(Code::InvalidInput),
        RequestError::Stopping => return ApiError::later("the server is stopping"),
        RequestError::NoQuery => return no_query(service, route),
        RequestError::Reply(sequence, error) => {
            return internal(format!(
                "the service replied at sequence {sequence}, but not with JSON or postcard: {error}"
            ));
        }
    };
    let unknown = |reason: &str| {
        ApiError::new(StatusCode::GATEWAY_TIMEOUT, format!("the call may have been applied: {reason}"))
            .code(Code::OutcomeUnknown)
            .help("repeat the call with the same Idempotency-Key to get its reply")
    };
    let unprocessable =
        |code, detail: String| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, detail).code(code);
    match error {
        CallError::Timeout if route == Route::Call => unknown("no reply arrived before the timeout"),
        CallError::Interrupted { reason } if route == Route::Call => unknown(&reason),
        CallError::Timeout => {
            ApiError::new(StatusCode::GATEWAY_TIMEOUT, "no reply arrived before the timeout")
        }
        CallError::Interrupted { reason } => {
            ApiError::later(format!("the request was interrupted: {reason}"))
        }
        CallError::Recovering => match service.outage() {
            Some(reason) => ApiError::later(reason).code(Code::ServiceRecovering),
            None => ApiError::later(format!(
                "the service hasn't caught up: it has only applied the log entries before sequence {}",
                service.status().processed
            )),
        },
        CallError::Closed => {
            ApiError::later(service.outage().unwrap_or_else(|| "the service is restarting".into()))
        }
        CallError::Busy => ApiError::later("the service has too many calls in flight").code(Code::RingFull),
        error @ CallError::ChannelFull { .. } => ApiError::later(error.to_string()),
        CallError::NotLeader => PublishError::Standby.into(),
        CallError::Failed(failure) => {
            let described = service.describe_failure(&failure);
            let failed =
                ApiError::new(StatusCode::SERVICE_UNAVAILABLE, described.reason).help(described.help);
            // The service recovers from a storage failure automatically, so tell the client to retry.
            if failure.kind == FailureKind::Storage {
                failed.retry(Duration::from_secs(1))
            } else {
                failed.code(Code::ServiceFailed)
            }
        }
        CallError::IdReused { sequence } => {
            let detail = format!(
                "the Idempotency-Key belongs to call {sequence}, which has a different input or caller"
            );
            let help = "that call was accepted, so don't send it again with a new key: repeat its body to \
                        get its reply, and use a new key only for an additional call";
            unprocessable(Code::IdempotencyKeyReused, detail).help(help)
        }
        CallError::Skipped { sequence } => unprocessable(
            Code::CallSkipped,
            format!("this call was skipped at sequence {sequence}, by an operator or because of its output"),
        )
        .help("use a new Idempotency-Key to send the input again"),
        CallError::Invalid { reason } => ApiError::bad_request(reason).code(Code::InvalidInput),
        CallError::SessionClosed => {
            ApiError::new(StatusCode::GONE, "the session is closed, so the call has no effect")
                .code(Code::SessionClosed)
                .help("connect as a new client")
        }
        error @ CallError::TooManySessions { .. } => {
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()).retry(Duration::from_secs(1))
        }
        error @ CallError::HistoryLost { .. } => ApiError::new(StatusCode::CONFLICT, error.to_string())
            .code(Code::HistoryLost)
            .help("query the service to learn which of your calls it has, and connect as a new client"),
        CallError::Publish(error) => error.into(),
        error => internal(error.to_string()),
    }
}
