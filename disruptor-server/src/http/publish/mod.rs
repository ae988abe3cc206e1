//! Publishes the events of a request.
//!
//! NDJSON is published while it arrives, by `stream`, unless the request has a condition or another need for
//! the whole body. Otherwise the body is read whole, split into events by `decode`, and published by `store`.
//! Both ways set the request's fields on the events with `envelope`, and acknowledge only committed events.

mod batch;
mod cloud_events;
mod condition;
mod decode;
mod envelope;
mod media;
mod progress;
mod query;
mod several;
mod store;
mod stream;

use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::Published;
use disruptor_decode::{Events, Options};

use super::access::ClientAddress;
use super::body::{BodyMemory, read_all, verify_compression};
use super::commits::catch_up_with_leader;
use super::encoding::BodyDecompressor;
use super::extract::{Path, Query};
use super::headers::{DRY_RUN, prefers_ndjson};
use super::ownership::find_writable;
use super::problem::{ApiError, Result};
use super::{IGNORE_LOGGED, OnLogged, Shared};
use crate::pipelines::Hosted;
use decode::{Layout, decode};
use envelope::Envelope;
use media::Media;
use progress::acknowledge;
use query::{ConditionHeaders, PublishHeaders};
use store::store;

pub(super) use batch::{__path_publish_batch, publish_batch};

pub(super) use query::PublishQuery;
pub(super) use several::{__path_publish_to_several, publish_to_several};

/// Publish events
///
/// Responds once all events are on disk. Send one JSON value, an array of events, or one line for each event
/// (`application/x-ndjson`), which can be streamed indefinitely. Plain `curl -d` works, too. With any other
/// content type, the body is a single event, unless `format=csv` asks for one event for each CSV row.
///
/// With `Accept: application/x-ndjson`, lines are acknowledged as they become durable. The body may be
/// compressed with `Content-Encoding: gzip` or `zstd`. CloudEvents keep their attributes.
#[utoipa::path(
    post,
    path = "/api/v1/disruptor/{pipeline}/events",
    tag = "events",
    params(PublishQuery, PublishHeaders, ConditionHeaders),
    request_body(content(
        (Value = "application/json", example = json!({"side": "sell", "quantity": 5})),
        (Value = "application/x-ndjson", example = json!({"side": "sell", "quantity": 5})),
        (String = "text/plain"),
    )),
    responses((status = 200, description = "All events are on the disk", body = Published)),
)]
pub(super) async fn publish(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<PublishQuery>,
    Extension(client_address): Extension<ClientAddress>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response> {
    publish_to(&app, &pipeline, client_address, query, &headers, body, IGNORE_LOGGED).await
}

/// Publishes the events in a request's body, and returns the response.
///
/// `on_logged` lets the connection's next request start before the commit. It is called once the events are
/// queued, but not for every request: not for streamed NDJSON or a single-producer pipeline, for example.
pub(super) async fn publish_to(
    app: &Shared,
    pipeline: &str,
    client_address: ClientAddress,
    query: PublishQuery,
    headers: &HeaderMap,
    body: Body,
    on_logged: OnLogged<'_>,
) -> Result<Response> {
    let mut hosted = find_writable(app, pipeline)?;
    let media = Media::of(headers);
    let csv = query.csv_options().map_err(ApiError::invalid_parameter)?;
    let mut envelope = Envelope::new(query, headers)?.with_cloud_events(headers)?;
    if csv.is_some() && envelope.is_binary_cloud_event() {
        return Err(ApiError::invalid_parameter("a CloudEvent is one event, so `format=csv` can't split it")
            .help("remove `format`, or the `ce-` headers"));
    }
    let is_dry_run = envelope.has_idempotency_key() && headers.contains_key(DRY_RUN);
    let needs_whole_body = csv.is_some() || envelope.needs_whole_body() || is_dry_run;
    if media == Media::Lines && !needs_whole_body {
        // Box this future, so that the futures of all small requests stay small.
        return Box::pin(publish_while_reading(
            app,
            pipeline,
            hosted,
            client_address,
            envelope,
            headers,
            body,
        ))
        .await;
    }

    let (body, mut memory) = read_all(app, pipeline, client_address, headers, body).await?;
    let events = split_body(body, headers, media, csv, &mut envelope, &mut memory).await?;
    // Each queued event has its own copy of the request's fields, such as `key` and `kind`.
    let field_bytes = envelope.field_bytes(events.len().min(hosted.pipeline.stream().ring_size()));
    memory.reserve_total(memory.bytes() + field_bytes).await?;
    if is_dry_run {
        envelope.check_key_reuse(&hosted, &events)?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }

    if envelope.expects_later_event(&hosted) {
        // The client expects the pipeline to have an event that this server lacks. `store` would answer that
        // the pipeline was replaced or has lost events. But a newer leader may have the event, so first make
        // sure that this server is up to date.
        //
        // Box this future, so that the futures of all other requests stay small.
        Box::pin(catch_up_with_leader(app, pipeline)).await?;
        // The pipeline may have been reopened meanwhile.
        hosted = find_writable(app, pipeline)?;
    }
    let claim = envelope.claim_idempotency_key(&hosted).await;
    let published = store(&hosted, &envelope, &events, claim, on_logged).await?;
    Ok(acknowledge(&hosted, &published))
}

/// Publishes the lines of an NDJSON body while it arrives, and returns the response.
async fn publish_while_reading(
    app: &Shared,
    pipeline: &str,
    hosted: Arc<Hosted>,
    client_address: ClientAddress,
    envelope: Envelope,
    headers: &HeaderMap,
    body: Body,
) -> Result<Response> {
    // A compressed body has its checksum at the end, so damaged lines could be published before the checksum
    // arrives.
    let body = verify_compression(app, pipeline, client_address, headers, body).await?;
    let decompressor = BodyDecompressor::of(headers)?;
    let streams_acks = prefers_ndjson(headers);
    stream::publish_lines(app, hosted, client_address, envelope, body, decompressor, streams_acks).await
}

/// Splits a whole body into events. Also adds the fields that depend on the body to `envelope`: the content
/// type, and the fields of CloudEvents.
async fn split_body(
    body: Bytes,
    headers: &HeaderMap,
    media: Media,
    csv: Option<Options>,
    envelope: &mut Envelope,
    memory: &mut BodyMemory<'_>,
) -> Result<Events> {
    let layout = match csv {
        // The events get no content type, because it describes the whole table.
        Some(options) => Layout::Csv(options),
        None => {
            envelope.keep_content_type(headers, media, &body)?;
            match media {
                Media::Bytes => Layout::Bytes,
                Media::Lines if !body.trim_ascii().is_empty() => Layout::Lines,
                // Blank NDJSON goes to the JSON decoder too, which rejects it for having no event.
                Media::Lines | Media::Json => Layout::Json,
                Media::Unknown => Layout::Untyped,
            }
        }
    };
    let events = if envelope.is_binary_cloud_event() {
        // The body is one event, so `layout` isn't needed. `publish_to` has refused such a request with CSV.
        cloud_events::binary_data(body, media)?
    } else {
        decode(body, &layout, memory).await?
    };
    envelope.read_cloud_fields(&events, memory).await?;
    Ok(events)
}
