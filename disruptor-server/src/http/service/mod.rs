//! Calling and querying services.

mod connect;
mod contract;
mod failure;
mod input;
mod operate;
mod partitions;
mod routed;
mod wait;

use std::time::{Duration, Instant};

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use disruptor_api::Code;
use disruptor_cluster::Turn;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::Shared;
use super::access::{Access, ClientAddress};
use super::body::{COPIES, FREE_BYTES, read_all};
use super::extract::{Path, Query};
use super::idempotency::idempotency_key;
use super::lookup::{find, service_of};
use super::problem::{ApiError, Result};
use super::target::{Route, Target};
use crate::app::App;
use crate::services::{Answers, QueryLimits, ServiceHost};
use failure::to_http_error;
use input::{DEFAULT_TIMEOUT_SECONDS, SIZE_HELP, check_size, check_timeout, decode, no_input};
use routed::{Call, json_response};
use wait::{read_index, run_queries, send_with_retries};

pub(super) use connect::{__path_connect, connect};
pub(super) use contract::{__path_service_contract, service_contract};
pub(super) use operate::*;
pub(super) use partitions::{__path_list_partitions, list_partitions};
pub(super) use routed::Routed;

/// The options of a call.
#[derive(Clone, Copy, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct CallOptions {
    /// How long to wait for the reply, in seconds. The default is 20.
    #[param(minimum = 0, maximum = 300)]
    timeout: Option<f64>,
}

/// The options of a query.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct QueryOptions {
    /// How long to wait for the reply, in seconds. The default is 20.
    #[param(minimum = 0, maximum = 300)]
    timeout: Option<f64>,
    /// Wait until the state includes the call with this sequence, instead of asking a majority.
    after: Option<i64>,
    /// Answer from this server's state, which may lag. That needs no leader.
    stale: bool,
    /// Have a majority confirm that the state includes every call that was answered before, on any server.
    /// That is the default without `after` and `stale`.
    linearizable: Option<bool>,
    /// In a service with partitions, ask the one that has this key. Without it, `reply` is an array with the
    /// reply of each partition, and `sequence` is -1.
    key: Option<String>,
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
    params(CallOptions, CallHeaders),
    request_body(content(
        (Value = "application/json", example = json!({"from": "anna", "to": "ben", "amount": 5})),
        ("application/octet-stream"),
    )),
    responses((status = 200, description = "The input's sequence and the service's reply", body = Reply)),
)]
pub(super) async fn call(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(options): Query<CallOptions>,
    Extension(client_address): Extension<ClientAddress>,
    access: Access,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    // `Request` takes a query's options for calls too. A call has only the timeout.
    let options = QueryOptions { timeout: options.timeout, ..QueryOptions::default() };
    let target = Target { service: &pipeline, route: Route::Call };
    respond(&app, Request { target, options, client_address, access, headers: &headers }, body).await
}

/// Query a service
///
/// A query reads the service's state, and isn't written to the log. On any server, it sees every call that
/// was answered before the query was sent.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/query",
    tag = "services",
    params(QueryOptions),
    request_body(content = Value, example = json!({"account": "ben"})),
    responses(
        (status = 200, description = "The sequence that the state has reached, and the reply", body = Reply),
    ),
)]
pub(super) async fn query(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(options): Query<QueryOptions>,
    Extension(client_address): Extension<ClientAddress>,
    access: Access,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let query_name = None;
    let target = Target { service: &pipeline, route: Route::Query(query_name) };
    respond(&app, Request { target, options, client_address, access, headers: &headers }, body).await
}

/// Run a named query of a service
///
/// This works like a query without a name. The service's status lists the names. A query without parameters
/// needs no body.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/query/{name}",
    tag = "services",
    params(QueryOptions),
    request_body(content = Value, example = json!({"account": "ben"})),
    responses(
        (status = 200, description = "The sequence that the state has reached, and the reply", body = Reply),
    ),
)]
pub(super) async fn named_query(
    State(app): State<Shared>,
    Path((pipeline, name)): Path<(String, String)>,
    Query(options): Query<QueryOptions>,
    Extension(client_address): Extension<ClientAddress>,
    access: Access,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    let target = Target { service: &pipeline, route: Route::Query(Some(&name)) };
    respond(&app, Request { target, options, client_address, access, headers: &headers }, body).await
}

/// A call or a query, without its body.
pub(super) struct Request<'a> {
    pub(super) target: Target<'a>,
    pub(super) options: QueryOptions,
    pub(super) client_address: ClientAddress,
    pub(super) access: Access,
    pub(super) headers: &'a HeaderMap,
}

async fn respond(app: &Shared, request: Request<'_>, body: Body) -> Result<Response> {
    Ok(start(app, request, body).await?.response(app).await)
}

/// Appends a call to the log, or answers a query.
pub(super) async fn start(app: &Shared, request: Request<'_>, body: Body) -> Result<Routed> {
    match app.pipelines.services().partitions(request.target.service) {
        // Box this future, so that the futures of all other requests stay small.
        Some(partitions) => Box::pin(partitions::route(app, partitions, request, body)).await,
        None => start_here(app, request, body).await,
    }
}

/// Like [`start`], for a service without partitions, or for one partition.
async fn start_here(app: &App, request: Request<'_>, body: Body) -> Result<Routed> {
    let Request { target: Target { service: name, route }, options, client_address, access, headers } =
        request;
    let hosted = find(app, name)?;
    let service = service_of(&hosted)?;
    let max_bytes = hosted.pipeline.stream().max_event_bytes();
    // A request that waits must not keep the pipeline open.
    drop(hosted);

    partitions::check_key(service.partition, options.key.as_ref())?;
    let timeout = check_timeout(options.timeout.unwrap_or(DEFAULT_TIMEOUT_SECONDS))?;
    let id = if route == Route::Call { idempotency_key(headers)? } else { None };
    let (body, mut memory) =
        read_all(app, name, client_address, headers, body).await.map_err(with_size_help)?;
    check_size(&body, max_bytes)?;
    // Convert a text body to plain UTF-8. The service parses it later.
    let body = decode(body, headers)?;

    let arrived = Instant::now();
    let identity = access.caller();
    let failure = |error| to_http_error(&service, route, error);
    match route {
        Route::Call if body.is_empty() => Err(no_input()),
        Route::Call => {
            // The reply can't be refused once the call is in the log, so wait for its memory now.
            let reply_bytes = service.backend.expected_reply_bytes();
            if reply_bytes > FREE_BYTES {
                memory.reserve_total((memory.bytes() + COPIES * reply_bytes).min(memory.max_bytes())).await?;
            }
            let call = || service.backend.call(&body, id, identity.as_ref(), arrived);
            let responding =
                send_with_retries(app, &service, arrived, timeout, call).await.map_err(failure)?;
            let deadline = arrived + timeout;
            let _memory = memory.into_reservation();
            Ok(Routed::Called(Call { service, responding, client_address, deadline, _memory }))
        }
        Route::Query(query) => {
            let (limits, _turn) = limits_of_query(app, &service, options, arrived, timeout).await?;
            let account = memory.account();
            let answers =
                run_queries(app, &service, &account, query, identity.as_ref(), &[&body], limits).await;
            let Answers { mut list, memory, .. } = answers.map_err(failure)?;
            let replied = list.pop().expect("the query has an answer").map_err(failure)?;
            Ok(Routed::Answered(json_response(replied.text, (memory.bytes() > 0).then_some(memory))))
        }
    }
}

/// Adds the help for services to the error for a body that is too large. Other errors stay as they are.
fn with_size_help(failure: ApiError) -> ApiError {
    if failure.has_code(Code::TooLarge) { failure.help(SIZE_HELP) } else { failure }
}

/// Returns the sequence that the service must have processed before a query runs, and the query's timeout.
async fn limits_of_query(
    app: &App,
    service: &ServiceHost,
    options: QueryOptions,
    arrived: Instant,
    timeout: Duration,
) -> Result<(QueryLimits, Option<Turn>)> {
    let limits = QueryLimits { after: options.after.unwrap_or(-1), timeout, arrived };
    if !options.linearizable.unwrap_or(!options.stale && options.after.is_none()) {
        return Ok((limits, None));
    }
    // The query must also see every call that is already committed. The cluster knows the last one.
    let (confirmed, turn) = read_index(app, service, limits).await?;
    Ok((QueryLimits { after: limits.after.max(confirmed), ..limits }, turn))
}
