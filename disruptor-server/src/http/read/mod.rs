//! Reading stored events, and following new events live.

mod outlet;
mod page;
mod reading;
mod resume;
mod socket;
mod start;

use std::io;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{State, WebSocketUpgrade};
use axum::http::HeaderMap;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, SEC_WEBSOCKET_KEY, USER_AGENT, VARY};
use axum::response::{IntoResponse, Response};
use disruptor_engine::{Sequence, Start};
use futures_util::{StreamExt, stream};
use hyper::upgrade::OnUpgrade;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::Shared;
use super::access::Caller;
use super::conditions::Volatile;
use super::connection::Connection;
use super::extract::{Count, Path, Query};
use super::headers::{
    INSTANCE, RESUME_ID, UNBUFFERED, entity_tag, prefers_event_stream, prefers_json, wants_lines,
};
use super::last_event::LastEvent;
use super::lookup::{check_stage, find};
use super::problem::{ApiError, OtherResponses};
use crate::lines::{Frame, Writer};
use crate::pipelines::Hosted;
use outlet::Outlet;
use reading::{End, Reading, Step, id_block};
use start::Beginning;

/// The number of bytes that are sent at a time.
const WRITE_BYTES: usize = 128 << 10;

/// Which events to read.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct ReadQuery {
    /// The sequence of the first event; `live` for the next new one; `-10` for the last ten. By default,
    /// reading begins with the oldest retained event.
    #[param(required = false, pattern = "^(live|-?[0-9]{1,18})$")]
    from: Option<String>,
    /// Begin with the first event whose time is at or after this time, such as `2026-12-20T21:39:00Z`. With
    /// `from`, reading begins at the later of the two.
    #[param(required = false)]
    since: Option<String>,
    /// Read only the events with this key. `limit` and a negative `from` then count only these events.
    #[param(required = false)]
    key: Option<String>,
    /// Keep streaming new events as they arrive. Without it, reading ends with the last event.
    #[param(required = false)]
    follow: Option<bool>,
    /// The maximum number of events. For a page of JSON, the default is 1,000.
    #[param(required = false, value_type = i64, minimum = 0)]
    limit: Option<Count>,
    /// Read only events that this stage has handled and passed on.
    #[param(required = false)]
    after: Option<String>,
    /// Send only the data of each event, without sequence and time.
    #[param(required = false)]
    bare: Option<bool>,
    /// Resume after this event: its sequence, `@` and its time. If the pipeline was replaced since, the
    /// status is 410. It overrides `from`.
    #[param(required = false, pattern = "^(-1|[0-9]{1,18})(@[0-9T:.-]+Z(~[0-9a-z]+)?)?$")]
    last_event_id: Option<String>,
    /// Return the id of the pipeline's last event as the `ETag`, instead of only its sequence. Such a tag
    /// doesn't match again after the pipeline was replaced or has lost events.
    #[param(required = false)]
    strict_etag: Option<bool>,
}

/// How browsers resume after a broken connection, and the conditions of a read.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct ReadHeaders {
    /// Like the query parameter `last_event_id`. The header takes precedence.
    #[param(rename = "Last-Event-ID", required = false, inline)]
    last_event_id: Option<EventId>,
    /// The `ETag` of an earlier response. If the pipeline has no newer event, the status is 304.
    #[param(rename = "If-None-Match", required = false, value_type = String)]
    if_none_match: Option<String>,
    /// The `ETag` of an earlier response. If the pipeline has a newer event, the status is 412.
    #[param(rename = "If-Match", required = false, value_type = String)]
    if_match: Option<String>,
}

/// A sequence, or a sequence with `@` and the event's time.
#[derive(Deserialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "this is only the schema of a header")]
enum EventId {
    Sequence(i64),
    WithTime(String),
}

/// Read events
///
/// Each line is an event. With `Accept: application/json`, the response is one page of events instead.
/// With `Accept: text/event-stream`, events are sent as server-sent events; over a
/// WebSocket, as one message each. To resume after a broken connection, name the last event in
/// `last_event_id`; browsers do this automatically with `Last-Event-ID`.
#[utoipa::path(
    get,
    path = "/api/v1/disruptor/{pipeline}/events",
    tag = "events",
    params(
        ("pipeline" = String, Path, description = "The name of the pipeline"),
        ReadQuery,
        ReadHeaders,
    ),
    responses(
        (status = 200, description = "The events", content(
            (disruptor_api::EventPage = "application/json"),
            (disruptor_api::Event = "application/x-ndjson"),
            (String = "text/event-stream"),
        )),
        (status = 304, description = "The pipeline still has the `ETag` in `If-None-Match`"),
        (
            status = 410,
            description = "The pipeline was replaced, or retention has removed the events before `first`",
            body = ApiError,
            content_type = "application/problem+json",
        ),
        (
            status = 412,
            description = "The pipeline no longer has the `ETag` in `If-Match`",
            body = ApiError,
            content_type = "application/problem+json",
        ),
        OtherResponses,
    ),
)]
#[expect(clippy::too_many_arguments, reason = "they are extractors")]
pub(super) async fn read(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ReadQuery>,
    Extension(caller): Extension<Caller>,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
    on_upgrade: Option<Extension<OnUpgrade>>,
    handshake: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let hosted = find(&app, &pipeline)?;
    if headers.contains_key(SEC_WEBSOCKET_KEY) {
        super::upgrade::check(&handshake, &headers)?;
    }
    let is_websocket = handshake.is_ok();
    let frame = if is_websocket { Frame::Nothing } else { choose_frame(&headers, &query) };
    if let Some(stage) = &query.after {
        check_stage(&hosted, stage)?;
    }
    hosted.flush().await;
    let beginning = Beginning::find(&app, &pipeline, &hosted, &query, caller, &headers).await?;
    let mut consumer = hosted.pipeline.reader(query.after.as_deref(), Start::At(beginning.sequence))?;
    if let Some(key) = &query.key {
        consumer = consumer.with_key(key);
    }
    // Browsers reconnect when an SSE stream ends, so SSE requests follow new events by default.
    let follows = query.follow.unwrap_or(matches!(frame, Frame::ServerSent | Frame::Nothing));
    let stream = hosted.pipeline.stream();
    let end = stream.committed();
    let writer = Writer::new(frame, query.bare.unwrap_or(false)).converting(hosted.pipeline.output_as_json());
    let default_limit = if frame == Frame::Array { page::DEFAULT_EVENTS } else { u64::MAX };
    let limit = query.limit.map_or(default_limit, |limit| limit.0);
    let outlet = Outlet::new(connection.clone(), stream.memory().clone().with_client(caller.address));
    let until = if follows { None } else { Some(end) };
    let mut reading = Reading::new(&app, &hosted, consumer, writer, until, limit, outlet);
    if !beginning.is_named {
        reading.allow_later_start(beginning.sequence);
    }
    if let (Ok(_), Some(Extension(upgrade))) = (handshake, on_upgrade) {
        return Ok(socket::accept(&headers, upgrade, reading));
    }
    if follows {
        connection.end_when_closed();
    }
    let resume = beginning.event_before(&hosted, follows);
    let body = match frame {
        Frame::ServerSent => {
            // Send the id of the event before the first requested event, so that a browser resumes there.
            // Skip this if that event doesn't exist yet, because the server would reject the id as belonging
            // to another pipeline.
            let greets = beginning.last.is_none() && resume.sequence < stream.committed();
            let greeting = if greets { Some(id_block(resume)) } else { None };
            let empty_comment = ":\n\n";
            streamed_body(reading, frame, greeting, Some(empty_comment))
        }
        Frame::Array => page::body(reading, beginning.sequence..end).await?,
        Frame::Lines | Frame::Nothing => {
            // The NDJSON heartbeat is a space, which parsers skip as whitespace before the next event. A
            // newline would create an empty line, which isn't valid JSON.
            let heartbeat = if takes_heartbeats(&headers) { Some(" ") } else { None };
            streamed_body(reading, frame, None, heartbeat)
        }
    };
    Ok(with_headers(body, frame, &hosted, &query, &beginning, resume, until))
}

/// Chooses the format of a response that isn't a WebSocket.
fn choose_frame(headers: &HeaderMap, query: &ReadQuery) -> Frame {
    // A page has an end, so it can't follow new events.
    let offers_page = query.follow != Some(true);
    if prefers_event_stream(headers, offers_page) {
        Frame::ServerSent
    } else if offers_page && prefers_json(headers) {
        Frame::Array
    } else {
        Frame::Lines
    }
}

/// Returns the response to a read, with its headers. `resume` is the id with which the reader resumes if it
/// receives no event. `until` is the sequence at which reading ends. It is `None` for a reader that follows
/// new events, whose response has no `ETag`.
fn with_headers(
    body: Body,
    frame: Frame,
    hosted: &Hosted,
    query: &ReadQuery,
    beginning: &Beginning,
    resume: LastEvent,
    until: Option<Sequence>,
) -> Response {
    let media = match frame {
        Frame::ServerSent => "text/event-stream",
        Frame::Array => "application/json",
        Frame::Lines | Frame::Nothing => "application/x-ndjson",
    };
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(media)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        (RESUME_ID, resume.to_header()),
        (VARY, HeaderValue::from_static("accept")),
        UNBUFFERED,
    ];
    // The `ETag` changes only with a new event, but the response also changes with the progress of the stage
    // in `after`, and with retention unless the request names its first event. In those cases, `Volatile`
    // keeps a matching tag from leading to 304.
    let is_volatile = query.after.is_some() || (beginning.oldest > 0 && !beginning.is_named);
    let volatile = if is_volatile { Some(Extension(Volatile)) } else { None };
    let instance = hosted.instance.map(|instance| [(INSTANCE, instance.to_string())]);
    let tag = until.map(|end| match query.strict_etag {
        Some(true) => [LastEvent::of(hosted, end - 1).to_tag()],
        _ => [entity_tag(end - 1)],
    });
    (headers, instance, volatile, tag, body).into_response()
}

/// Whether the client can handle NDJSON heartbeats. Older releases of the Rust client can't parse a line that
/// begins with a space; they reconnect when a connection is idle instead. Only newer releases ask for NDJSON
/// in `Accept`.
fn takes_heartbeats(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
    !agent.starts_with(b"disruptor-client/") || wants_lines(headers)
}

/// Returns the body of a response. An error is reported as the body's last line, because the status has
/// already been sent. `greeting` is sent before the first event, and `heartbeat` whenever the connection has
/// been silent for a while.
fn streamed_body(
    reading: Reading,
    frame: Frame,
    greeting: Option<String>,
    heartbeat: Option<&'static str>,
) -> Body {
    let parts = stream::unfold(Some(Box::new(reading)), move |reading| async move {
        let mut reading = reading?;
        loop {
            match reading.next(WRITE_BYTES).await {
                Step::Events { bytes, .. } => return Some((Ok(bytes), Some(reading))),
                Step::Heartbeat => {
                    if let Some(heartbeat) = heartbeat {
                        return Some((Ok(Bytes::from(heartbeat)), Some(reading)));
                    }
                }
                Step::End(end) => return last_part(end, &reading, frame).map(|part| (part, None)),
            }
        }
    });
    Body::from_stream(stream::iter(greeting.map(Bytes::from).map(Ok)).chain(parts))
}

/// Returns what follows the events of a body after reading has ended, if anything.
fn last_part(end: End, reading: &Reading, frame: Frame) -> Option<io::Result<Bytes>> {
    if reading.is_within_event() {
        // Abort the connection, so that the client doesn't mistake the partial line for a complete response.
        return Some(Err(io::Error::from(io::ErrorKind::UnexpectedEof)));
    }
    let mut line = final_failure(end, reading.follows())?.to_line();
    if frame == Frame::ServerSent {
        line = format!("event: problem\ndata: {line}\n");
    }
    Some(Ok(line.into()))
}

/// Returns the error with which a response ends, if any. A reader that follows reconnects after any end. Any
/// other reader takes an end without an error to mean that it has all events.
fn final_failure(end: End, follows: bool) -> Option<ApiError> {
    match end {
        End::Complete => None,
        End::Stopping | End::Closed if follows => None,
        End::Stopping => Some(ApiError::later("the server is stopping")),
        End::Closed => Some(ApiError::later("the pipeline was closed during the request")),
        End::Gone(failure) | End::Failed(failure) => Some(failure),
    }
}
