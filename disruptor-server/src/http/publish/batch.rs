//! The batch route, which accepts the same requests as the events route.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use disruptor_api::Published;

use super::publish_to;
use super::query::{ConditionHeaders, PublishHeaders, PublishQuery};
use crate::http::access::ClientAddress;
use crate::http::extract::{Path, Query};
use crate::http::problem::Result;
use crate::http::{IGNORE_LOGGED, Shared};

/// Publish several events
///
/// An alias of `…/events`, which also accepts several events: an array, or one line for each event.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/events/batch",
    tag = "events",
    params(PublishQuery, PublishHeaders, ConditionHeaders),
    request_body(content(
        (Value = "application/json", example = json!([{"quantity": 5}, {"quantity": 6}])),
        (Value = "application/x-ndjson", example = json!({"side": "sell", "quantity": 5})),
    )),
    responses((status = 200, description = "All events are on the disk", body = Published)),
)]
pub(in crate::http) async fn publish_batch(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<PublishQuery>,
    Extension(client_address): Extension<ClientAddress>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    publish_to(&app, &pipeline, client_address, query, &headers, body, IGNORE_LOGGED).await
}
