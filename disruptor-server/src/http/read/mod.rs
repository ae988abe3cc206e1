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
use axum::extract::State;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue, SEC_WEBSOCKET_KEY, VARY};
use axum::http::{HeaderMap, Request, Uri};
use axum::response::{IntoResponse, Response};
use disruptor_engine::{Sequence, Start};
use futures_util::{StreamExt, stream};
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use super::Shared;
use super::access::ClientAddress;
use super::commits::make_linearizable;
use super::conditions::{BareTag, Volatile};
use super::connection::Connection;
use super::extract::{Count, Path, Query};
use super::forward::Leader;
use super::headers::{INSTANCE, RESUME_ID, UNBUFFERED, prefers_event_stream, prefers_json};
use super::last_event::LastEvent;
use super::lookup::{check_stage, find};
use super::problem::{ApiError, Result};
use crate::lines::{Frame, Writer};
use crate::pipeline::Reader;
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
    #[param(pattern = "^(live|-?[0-9]{1,18})$")]
    from: Option<String>,
    /// Begin with the first event whose time is at or after this time, such as `2026-12-20T21:39:00Z`. With
    /// `from`, reading begins at the later of the two.
    since: Option<String>,
    /// Read only the events with this key. `limit` and a negative `from` then count only these events.
    key: Option<String>,
    /// Keep streaming new events as they arrive. Without it, reading ends with the last event.
    follow: Option<bool>,
    /// End with the last event that this server has, which may lag. That needs no leader.
    stale: Option<bool>,
    /// The maximum number of events. For a page of JSON, the default is 1,000.
    #[param(value_type = i64, minimum = 0)]
    limit: Option<Count>,
    /// Read only events that this stage has handled and passed on.
    after: Option<String>,
    /// Send only the data of each event, without sequence and time.
    bare: Option<bool>,
    /// Resume after this event: its sequence, `@` and its time. If the pipeline was replaced since, the
    /// status is 410. It overrides `from`.
    #[param(pattern = "^(-1|[0-9]{1,18})(@[0-9T:.-]+Z(~[0-9a-z]+)?)?$")]
    last_event_id: Option<String>,
}

impl ReadQuery {
    /// Whether reading continues with new events.
    fn follows(&self, frame: Frame) -> bool {
        // Server-sent events follow new events by default, because a browser reconnects if their stream ends.
        self.follow.unwrap_or(matches!(frame, Frame::ServerSent | Frame::Nothing))
    }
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
    params(ReadQuery, ReadHeaders),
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
    ),
)]
#[expect(clippy::too_many_arguments, reason = "they are extractors")]
pub(super) async fn read(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ReadQuery>,
    Extension(client_address): Extension<ClientAddress>,
    Extension(connection): Extension<Connection>,
    uri: Uri,
    headers: HeaderMap,
    handshake: super::upgrade::Handshake,
) -> Result<Response> {
    let hosted = find(&app, &pipeline)?;
    // A request with this header asks for a WebSocket. Refuse it if its handshake is invalid.
    let accepted = headers.contains_key(SEC_WEBSOCKET_KEY).then(|| handshake.accept(&headers)).transpose()?;
    let is_websocket = accepted.is_some();
    // `frame` is the text around each event. A WebSocket needs none, because each event is its own message.
    let frame = if is_websocket { Frame::Nothing } else { choose_frame(&headers, &query) };
    if let Some(stage) = &query.after {
        check_stage(&hosted, stage)?;
    }
    if !query.follows(frame) && query.stale != Some(true) {
        // Only the leader knows how far its stages have got.
        let led = hosted.pipeline.spec().service.as_deref().unwrap_or(&pipeline);
        if query.after.is_some()
            && !is_websocket
            && let Some(leader) = Leader::find(&app, led, &headers).await?
        {
            let mut request = Request::new(Body::empty());
            (*request.uri_mut(), *request.headers_mut()) = (uri, headers);
            let response = Box::pin(leader.forward(&app, client_address, request)).await?;
            return Ok((Extension(Volatile), response).into_response());
        }
        make_linearizable(&app, &hosted).await?;
    }
    // A service's output events become readable only after a sync, which is normally delayed. Sync now, so
    // that a client that has the reply to a call also finds that call's events.
    hosted.flush().await;
    let beginning = Beginning::find(&app, &pipeline, &hosted, &query, client_address, &headers).await?;
    let mut consumer = hosted.pipeline.reader(query.after.as_deref(), Start::At(beginning.sequence))?;
    if let Some(key) = &query.key {
        consumer = consumer.with_key(key);
    }

    let plan = ReadPlan::new(&hosted, &query, frame, beginning);
    let reading = plan.reading(&app, consumer, &connection, client_address);
    if let Some((response, upgrade)) = accepted {
        socket::spawn(upgrade, reading);
        return Ok(response);
    }

    if plan.follows {
        // This response may never complete, so end it when the client closes its side of the connection.
        connection.end_when_closed();
    }
    let resume = plan.beginning.event_before(&hosted, plan.follows);
    let body = match frame {
        Frame::ServerSent => plan.server_sent_body(reading, resume),
        Frame::Array => page::body(reading, plan.beginning.sequence..plan.end).await?,
        // The heartbeat is a space, which parsers skip as whitespace before the next event. A newline would
        // create an empty line, which isn't valid JSON.
        Frame::Lines | Frame::Nothing => streamed_body(reading, frame, None, " "),
    };
    Ok(plan.response_with(body, resume))
}

/// Which events a request gets, and in which format.
struct ReadPlan<'a> {
    hosted: &'a Hosted,
    query: &'a ReadQuery,
    frame: Frame,
    beginning: Beginning,
    /// The sequence after the last event that was committed when reading began.
    end: Sequence,
    /// Like `end`, but not beyond the position of the stage `after`. A tag must not cover unread events.
    tag_end: Sequence,
    /// Whether reading goes on with new events, instead of stopping at `end`.
    follows: bool,
}

impl<'a> ReadPlan<'a> {
    fn new(hosted: &'a Hosted, query: &'a ReadQuery, frame: Frame, beginning: Beginning) -> Self {
        let follows = query.follows(frame);
        let end = hosted.pipeline.stream().committed();
        let position_of = |stage: &str| {
            let consumers = hosted.pipeline.stream().consumers();
            consumers.iter().find(|it| it.name == stage).map_or(0, |it| it.position.min(end))
        };
        let tag_end = query.after.as_deref().filter(|it| *it != "journal").map_or(end, position_of);
        Self { hosted, query, frame, beginning, end, tag_end, follows }
    }

    /// Returns the `Reading` that serializes the consumer's events for this client.
    fn reading(
        &self,
        app: &Shared,
        consumer: Reader,
        connection: &Connection,
        client_address: ClientAddress,
    ) -> Reading {
        let pipeline = &self.hosted.pipeline;
        let is_bare = self.query.bare.unwrap_or(false);
        let writer = Writer::new(self.frame).bare(is_bare).converting(pipeline.output_as_json());
        // Charge the reader's buffers to both the pipeline and the client's address.
        let account = pipeline.stream().memory().clone().with_client(client_address.ip);
        let outlet = Outlet::new(connection.clone(), account);
        let until = (!self.follows).then_some(self.end);
        let default_limit = if self.frame == Frame::Array { page::DEFAULT_EVENTS } else { u64::MAX };
        let limit = self.query.limit.map_or(default_limit, |limit| limit.0);
        let mut reading = Reading::new(app, self.hosted, consumer, writer, until, limit, outlet);
        if !self.beginning.must_be_exact {
            reading.allow_later_start(self.beginning.sequence);
        }
        reading
    }

    /// Returns a body of server-sent events. `resume` is the id of the event before the first requested one.
    fn server_sent_body(&self, reading: Reading, resume: LastEvent) -> Body {
        // A browser reconnects with the last id that it has received. If it has none yet, send it `resume`
        // before the first event.
        let browser_has_id = self.beginning.resumes_after.is_some();
        // Send `resume` only if its event is committed. Otherwise, when the browser reconnects, the server
        // would take `resume` for an id from another pipeline, and reject it.
        let sends_id = !browser_has_id && resume.sequence < self.hosted.pipeline.stream().committed();
        let greeting = sends_id.then(|| id_block(resume));
        // The heartbeat is a comment, which browsers ignore.
        let empty_comment = ":\n\n";
        streamed_body(reading, self.frame, greeting, empty_comment)
    }

    /// Returns the response with this body. `resume` is the id with which the reader resumes if it receives
    /// no event.
    fn response_with(&self, body: Body, resume: LastEvent) -> Response {
        let headers = [
            (CONTENT_TYPE, HeaderValue::from_static(media_type(self.frame))),
            (CACHE_CONTROL, HeaderValue::from_static("no-store")),
            (RESUME_ID, resume.to_header()),
            (VARY, HeaderValue::from_static("accept")),
            UNBUFFERED,
        ];
        // The `ETag` changes only with a new event, but some bodies change without one. The marker `Volatile`
        // keeps the server from answering such a request with 304 Not Modified.
        // With `after`, a body grows as that stage proceeds. A request that names no exact first event gets
        // what retention has left, which can shrink.
        let depends_on_retention = self.beginning.has_removed_events && !self.beginning.must_be_exact;
        let volatile = (self.query.after.is_some() || depends_on_retention).then_some(Extension(Volatile));
        // The instance id tells this pipeline from earlier and later ones with the same name.
        let instance = self.hosted.instance.map(|instance| [(INSTANCE, instance.to_string())]);
        // A response that follows new events has no `ETag`, because the pipeline's last event keeps changing.
        let last = self.tag_end - 1;
        let tag = (!self.follows).then(|| [LastEvent::of(self.hosted, last).to_tag()]);
        let is_unique = !self.follows && !self.hosted.may_have_reused(last);
        (headers, instance, volatile, is_unique.then_some(Extension(BareTag(last))), tag, body)
            .into_response()
    }
}

/// Chooses the format of a response that isn't a WebSocket.
fn choose_frame(headers: &HeaderMap, query: &ReadQuery) -> Frame {
    // A JSON array must end, so it isn't offered to a client that follows new events.
    let offers_array = query.follow != Some(true);
    if prefers_event_stream(headers, offers_array) {
        Frame::ServerSent
    } else if offers_array && prefers_json(headers) {
        Frame::Array
    } else {
        Frame::Lines
    }
}

fn media_type(frame: Frame) -> &'static str {
    match frame {
        Frame::ServerSent => "text/event-stream",
        Frame::Array => "application/json",
        Frame::Lines | Frame::Nothing => "application/x-ndjson",
    }
}

/// Returns the body of a response. An error is reported as the body's last line, because the status has
/// already been sent. `greeting` is sent before the first event, and `heartbeat` whenever the connection has
/// been silent for a while.
fn streamed_body(reading: Reading, frame: Frame, greeting: Option<String>, heartbeat: &'static str) -> Body {
    // Each step yields a part and the next state: the `Reading`, or `None` once the last part has been sent.
    let parts = stream::unfold(Some(Box::new(reading)), move |state| async move {
        let mut reading = state?;
        Some(match reading.next(WRITE_BYTES).await {
            Step::Events { bytes, .. } => (Ok(bytes), Some(reading)),
            Step::Heartbeat => (Ok(heartbeat.into()), Some(reading)),
            Step::End(end) => (last_part(end, &reading, frame)?, None),
        })
    });
    let greeting_part = greeting.map(|text| Ok(Bytes::from(text)));
    Body::from_stream(stream::iter(greeting_part).chain(parts))
}

/// Returns the end of a body once reading has ended: a line that reports a failure, or an I/O error that
/// aborts the connection. Returns `None` if the body simply ends after its last event.
fn last_part(end: End, reading: &Reading, frame: Frame) -> Option<io::Result<Bytes>> {
    if reading.is_within_event() {
        // Abort the connection, so that the client doesn't mistake the partial line for a complete response.
        return Some(Err(io::Error::from(io::ErrorKind::UnexpectedEof)));
    }
    let failure = final_failure(end, reading.follows())?;
    let mut line = failure.to_line();
    if frame == Frame::ServerSent {
        line = format!("event: problem\ndata: {line}\n");
    }
    Some(Ok(line.into()))
}

/// Returns the error with which a response ends, if any.
///
/// A reader that `follows` new events reconnects after any end, so it needs no error if the server stops or
/// the pipeline closes. Any other reader needs the error, or it would assume that it has all events.
fn final_failure(end: End, follows: bool) -> Option<ApiError> {
    match end {
        End::Complete => None,
        End::Stopping | End::Closed if follows => None,
        End::Stopping => Some(ApiError::later("the server is stopping")),
        End::Closed => Some(ApiError::later("the pipeline was closed during the request")),
        End::Gone(failure) | End::Failed(failure) => Some(failure),
    }
}
