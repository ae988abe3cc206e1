//! Takes a request for a service with partitions to the partition of its key, or to all of them.

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use axum::response::{IntoResponse, Response};
use disruptor_api::Reply;
use disruptor_service::{Partition, PartitionKey};
use futures_util::future::try_join_all;
use serde_json::value::RawValue;

use super::failure::to_http_error;
use super::input::{check_size, decode, no_input};
use super::routed::{Routed, json_response};
use super::{QueryOptions, Request, start_here, with_size_help};
use crate::http::Shared;
use crate::http::body::read_all;
use crate::http::extract::Path;
use crate::http::forward::{self, Leader};
use crate::http::lookup::{find, service_of};
use crate::http::problem::{ApiError, Result, json};
use crate::http::target::{Route, Target};
use crate::services::Partitions;

/// List a service's partitions
///
/// Each partition is a service of its own name. The list is empty if the service has no partitions.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/partitions",
    tag = "services",
    responses((status = 200, description = "Their names, in order", body = Vec<String>)),
)]
pub(in crate::http) async fn list_partitions(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
) -> Result<Response> {
    let services = app.pipelines.services();
    let Some(partitions) = services.partitions(&pipeline) else {
        if services.get(&pipeline).is_none() {
            service_of(&*find(&app, &pipeline)?)?;
        }
        return Ok(json(&[""; 0]));
    };
    Ok(json(&Vec::from_iter(partitions.iter().map(|host| &host.name))))
}

/// Fails if a query names a key that this partition doesn't have, whose answer would be wrong.
pub(super) fn check_key(partition: Option<Partition>, key: Option<&String>) -> Result {
    match partition.zip(key) {
        Some((own, key)) if Partition::of(key.hash(), own.count) != own => {
            Err(ApiError::invalid_parameter("the key belongs to another partition")
                .help("send the query to the service's own name"))
        }
        _ => Ok(()),
    }
}

pub(super) async fn route(
    app: &Shared,
    partitions: &Partitions,
    request: Request<'_>,
    body: Body,
) -> Result<Routed> {
    let Request { target, client_address, headers, .. } = request;
    let (body, _memory) =
        read_all(app, target.service, client_address, headers, body).await.map_err(with_size_help)?;
    let mut headers = headers.clone();
    // `read_all` has decompressed the body.
    headers.remove(CONTENT_ENCODING);
    headers.remove(CONTENT_LENGTH);
    let hash = match (target.route, &request.options.key) {
        (Route::Call, _) => hash_call(app, partitions, &headers, body.clone())?,
        (Route::Query(_), Some(key)) => key.hash(),
        (Route::Query(_), None) => return ask_all(app, partitions, &request, &headers, &body).await,
    };
    let partition = Partition::of(hash, partitions.len() as u32);
    send(app, &partitions[partition.index as usize].name, &request, &headers, body).await
}

fn hash_call(app: &Shared, partitions: &Partitions, headers: &HeaderMap, body: Bytes) -> Result<u32> {
    // Parsing needs memory that the budget doesn't cover, so apply the logs' limit first.
    let limits = partitions.iter().filter_map(|host| app.pipelines.get(&host.name));
    let max_bytes = limits.map(|log| log.pipeline.stream().max_event_bytes()).max();
    check_size(&body, max_bytes.unwrap_or(usize::MAX))?;
    let body = decode(body, headers)?;
    if body.is_empty() {
        return Err(no_input());
    }
    partitions[0].backend.hash_key(&body).map_err(|error| to_http_error(&partitions[0], Route::Call, error))
}

/// Runs the request in a partition, on this server if that can.
async fn send(
    app: &Shared,
    partition: &str,
    request: &Request<'_>,
    headers: &HeaderMap,
    body: Bytes,
) -> Result<Routed> {
    let Request { target: Target { route, .. }, options, client_address, access, .. } = request;
    let leader = match route {
        Route::Call => Leader::find(app, partition, headers).await?,
        Route::Query(_) => Leader::find_holder(app, partition, headers)?,
    };
    let Some(leader) = leader else {
        let target = Target { service: partition, route: *route };
        let request = Request {
            target,
            options: options.clone(),
            client_address: *client_address,
            access: access.clone(),
            headers,
        };
        return start_here(app, request, body.into()).await;
    };
    let target = path_and_query(partition, *route, options).parse().expect("the names are plain or encoded");
    Ok(Routed::Answered(leader.forward(app, *client_address, forward::post(target, headers, body)).await?))
}

fn path_and_query(partition: &str, route: Route<'_>, options: &QueryOptions) -> String {
    let route = match route {
        Route::Call => "call".to_owned(),
        Route::Query(None) => "query".to_owned(),
        Route::Query(Some(name)) => {
            format!(
                "query/{}",
                percent_encoding::utf8_percent_encode(name, percent_encoding::NON_ALPHANUMERIC)
            )
        }
    };
    let QueryOptions { timeout, after, stale, linearizable, key: _ } = options;
    let parameters = [
        timeout.map(|seconds| format!("timeout={seconds}")),
        after.map(|sequence| format!("after={sequence}")),
        stale.then(|| "stale=true".to_owned()),
        linearizable.map(|is_set| format!("linearizable={is_set}")),
    ];
    let query = Vec::from_iter(parameters.into_iter().flatten()).join("&");
    format!("/api/v1/disruptor/{partition}/{route}{}{query}", if query.is_empty() { "" } else { "?" })
}

/// Responds with an array of all partitions' replies, or with the first failure.
async fn ask_all(
    app: &Shared,
    partitions: &Partitions,
    request: &Request<'_>,
    headers: &HeaderMap,
    body: &Bytes,
) -> Result<Routed> {
    if request.options.after.is_some_and(|sequence| sequence >= 0) {
        let failure =
            ApiError::invalid_parameter("each partition has its own sequences, so `after` needs a `key`");
        return Err(failure.help("add the key of the call that got this sequence"));
    }
    let ask = async |partition: &str| {
        let sent = send(app, partition, request, headers, body.clone()).await;
        let response = match sent {
            Ok(routed) => routed.response(app).await,
            Err(failure) => failure.into_response(),
        };
        if !response.status().is_success() {
            return Err(Box::new(response));
        }
        let text = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
        let reply = serde_json::from_slice::<Reply<Box<RawValue>>>(&text).map_err(|error| {
            let failure = ApiError::later(format!("the answer of `{partition}` is unreadable: {error}"));
            Box::new(failure.into_response())
        });
        Ok(reply?.reply)
    };
    let asked: Vec<_> = partitions.iter().map(|host| ask(&host.name)).collect();
    Ok(Routed::Answered(match try_join_all(asked).await {
        Ok(replies) => {
            let replies = serde_json::to_string(&replies).expect("they are JSON");
            json_response(format!(r#"{{"sequence":-1,"reply":{replies}}}"#).into_bytes(), None)
        }
        Err(response) => *response,
    }))
}
