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

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::Published;

use super::access::Caller;
use super::body::{read_all, verify_compression};
use super::commits::confirm_end;
use super::encoding::Encoded;
use super::extract::{Path, Query};
use super::headers::{DRY_RUN, wants_lines};
use super::last_event::LastEvent;
use super::ownership::find_writable;
use super::problem::{ApiError, OtherResponses};
use super::{OnLogged, Shared};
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
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        PublishQuery,
        PublishHeaders,
        ConditionHeaders,
    ),
    request_body(content(
        (Value = "application/json", example = json!({"side": "sell", "quantity": 5})),
        (Value = "application/x-ndjson", example = json!({"side": "sell", "quantity": 5})),
        (String = "text/plain"),
    )),
    responses(
        (status = 200, description = "All events are on the disk", body = Published),
        OtherResponses,
    ),
)]
pub(super) async fn publish(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<PublishQuery>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    publish_to(&app, &pipeline, caller, query, &headers, body, &|| ()).await
}

/// Publishes the events in a request's body, and returns the response. `on_logged` tells the fast path that
/// the events are queued, so that the connection's next request may start before they are committed. It isn't
/// always called: streamed NDJSON and a single producer, for example, omit it.
pub(super) async fn publish_to(
    app: &Shared,
    pipeline: &str,
    caller: Caller,
    query: PublishQuery,
    headers: &HeaderMap,
    body: Body,
    on_logged: OnLogged<'_>,
) -> Result<Response, ApiError> {
    let mut hosted = find_writable(app, pipeline)?;
    let media = Media::of(headers);
    let table = query.table().map_err(ApiError::invalid_parameter)?;
    let mut envelope = Envelope::new(query, headers)?.with_cloud_events(headers)?;
    if table.is_some() && envelope.is_binary_cloud_event() {
        let failure =
            ApiError::invalid_parameter("a CloudEvent is one event, so `format=csv` can't split it");
        return Err(failure.help("remove `format`, or the `ce-` headers"));
    }
    let is_dry_run = envelope.has_key() && headers.contains_key(DRY_RUN);
    let can_stream = media == Media::Lines && table.is_none() && !envelope.needs_whole_body() && !is_dry_run;
    if can_stream {
        let lines = async {
            let body = verify_compression(app, pipeline, caller, headers, body).await?;
            let encoded = Encoded::of(headers)?;
            stream::publish_lines(app, hosted, caller, envelope, body, encoded, wants_lines(headers)).await
        };
        // Box this future, so that the futures of all small requests stay small.
        return Box::pin(lines).await;
    }
    let (body, mut memory) = read_all(app, pipeline, caller, headers, body).await?;
    if table.is_none() {
        envelope.keep_content_type(headers, media, &body)?;
    }
    let layout = table.map_or_else(|| layout_of(media, &body), Layout::Table);
    let events = if envelope.is_binary_cloud_event() {
        cloud_events::binary_data(body, media)?
    } else {
        decode(body, &layout, &mut memory).await?
    };
    envelope.read_cloud_fields(&events, &mut memory).await?;
    // The fields are copied only for the events that are in the queue at the same time.
    let queued_events = events.len().min(hosted.pipeline.stream().ring_size());
    let field_bytes = envelope.field_bytes(queued_events);
    memory.reserve(memory.bytes() + field_bytes).await?;
    if is_dry_run {
        envelope.check(&hosted, &events, 0)?;
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    if envelope.expects_later_event(&hosted) {
        // The condition would fail, and tell the client that the pipeline was replaced. But this server may
        // have lost the lead without knowing it, and the new leader may have the event, so confirm the lead
        // first. Box this future, so that the futures of all other requests stay small.
        Box::pin(confirm_end(app, pipeline)).await?;
        hosted = find_writable(app, pipeline)?;
    }
    let claim = envelope.claim(&hosted).await;
    let published = store(&hosted, &envelope, &events, claim, on_logged).await?;
    let mut response = acknowledge(&published);
    if envelope.is_strict() {
        let (name, tag) = LastEvent::of(&hosted, published.sequence).to_tag();
        response.headers_mut().insert(name, tag);
    }
    Ok(response)
}

/// Returns how a body that isn't CSV is split into events.
fn layout_of(media: Media, body: &[u8]) -> Layout {
    match media {
        Media::Bytes => Layout::Bytes,
        Media::Lines if !body.trim_ascii().is_empty() => Layout::Lines,
        Media::Lines | Media::Json => Layout::Json { takes_text: false },
        Media::Unknown => Layout::Json { takes_text: true },
    }
}
