//! Reading events, also live.

mod socket;

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{State, WebSocketUpgrade};
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use disruptor_engine::{ConsumeError, Sequence, Start};
use serde::Deserialize;
use tokio::sync::watch;
use utoipa::IntoParams;

use super::problem::{Failure, OtherResponses};
use super::{Count, Path, Query, Shared, find};
use crate::http::publish::check_stage;
use crate::lines::{Frame, Writer};
use crate::pipeline::Reader;
use crate::pipelines::Hosted;

/// The number of bytes that are sent at a time.
const PART: usize = 128 << 10;

/// A comment in server-sent events after this time without an event keeps proxies from closing the
/// connection.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// Which events to read.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(super) struct ReadQuery {
    /// The sequence of the first event; `live` for the next new one; `-10` for the last ten. Without it,
    /// reading begins with the first event that there is.
    #[param(required = false, pattern = "^(live|-?[0-9]{1,18})$")]
    from: Option<String>,
    /// Go on with new events as they come. Without it, reading ends with the last event.
    #[param(required = false)]
    follow: Option<bool>,
    /// The largest number of events.
    #[param(required = false, value_type = i64, minimum = 0)]
    limit: Option<Count>,
    /// Read only events that this stage has handled and let pass.
    #[param(required = false)]
    after: Option<String>,
    /// Send only the data of each event, without sequence and time.
    #[param(required = false)]
    bare: Option<bool>,
}

/// How browsers go on after a broken connection.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
struct ReadHeaders {
    /// Read from the event after this one.
    #[param(rename = "Last-Event-ID", required = false, value_type = i64, minimum = 0)]
    last_event_id: Option<i64>,
}

/// Read events
///
/// Each line is an event. With `Accept: text/event-stream` they come as server-sent events, and as messages
/// if the request asks for a WebSocket. To go on after a broken connection, ask `from` the sequence after the
/// last one; browsers do this by themselves with `Last-Event-ID`.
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
            (disruptor_api::Event = "application/x-ndjson"),
            (String = "text/event-stream"),
        )),
        (
            status = 410,
            description = "Retention has removed the event; `first` is the first that is left",
            body = Failure,
            content_type = "application/problem+json",
        ),
        OtherResponses,
    ),
)]
pub(super) async fn read(
    State(app): State<Shared>,
    Path(pipeline): Path<String>,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, Failure> {
    let hosted = find(&app, &pipeline)?;
    let accepts = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
    let frame = match &upgrade {
        Ok(_) => Frame::Nothing,
        Err(_) if accepts.contains("text/event-stream") => Frame::ServerSent,
        Err(_) => Frame::Lines,
    };
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok());
    let reading = Reading::new(&hosted, &query, last, frame, app.stops())?;
    if let Ok(upgrade) = upgrade {
        return Ok(upgrade.on_upgrade(|socket| socket::send(socket, reading)));
    }
    let media = if frame == Frame::Lines { "application/x-ndjson" } else { "text/event-stream" };
    let headers = [
        (CONTENT_TYPE, HeaderValue::from_static(media)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    let parts = futures_util::stream::unfold(reading, async |mut reading| {
        let part = reading.next_part().await?;
        Some((Ok::<Bytes, Infallible>(part), reading))
    });
    Ok((headers, Body::from_stream(parts)).into_response())
}

/// A client that reads events. It keeps nothing on the server after its connection has ended.
#[derive(Debug)]
struct Reading {
    consumer: Reader,
    writer: Writer,
    frame: Frame,
    buffer: BytesMut,
    /// Where reading ends, unless it follows new events.
    end: Option<Sequence>,
    /// The number of events that may still be sent.
    left: u64,
    stops: watch::Receiver<bool>,
    has_ended: bool,
}

impl Reading {
    fn new(
        hosted: &Hosted,
        query: &ReadQuery,
        last: Option<&str>,
        frame: Frame,
        stops: watch::Receiver<bool>,
    ) -> Result<Self, Failure> {
        let stream = hosted.pipeline.stream();
        let from = match query.from.as_deref() {
            None => Start::First,
            Some("live") => Start::Live,
            Some(from) => match from.parse::<Sequence>() {
                // The last events, or all that are left if there are fewer.
                Ok(from) if from < 0 => {
                    Start::At(stream.committed().saturating_add(from).max(stream.first_sequence()?))
                }
                Ok(from) => Start::At(from),
                Err(_) => {
                    let detail =
                        "`from` must be a sequence, `live`, or a negative number for the last events";
                    return Err(Failure::bad_request(detail));
                }
            },
        };
        let start = match last.map(str::parse::<Sequence>) {
            None => from,
            Some(Ok(last @ 0..)) => Start::At(last.saturating_add(1)),
            Some(_) => return Err(Failure::bad_request("the Last-Event-ID must be a sequence")),
        };
        if let Start::At(wanted) = start {
            let first = stream.first_sequence()?;
            if wanted < first {
                return Err(ConsumeError::Gone { wanted, first }.into());
            }
        }
        if let Some(stage) = &query.after {
            check_stage(hosted, stage)?;
        }
        let consumer = hosted.pipeline.reader(query.after.as_deref(), start)?;
        // Browsers reconnect when server-sent events end, so these go on by default.
        let follows = query.follow.unwrap_or(frame != Frame::Lines);
        Ok(Self {
            consumer,
            writer: Writer::new(frame, query.bare.unwrap_or(false)),
            frame,
            buffer: BytesMut::new(),
            end: (!follows).then(|| stream.committed()),
            left: query.limit.map_or(u64::MAX, |limit| limit.0),
            stops,
            has_ended: false,
        })
    }

    /// Waits until there are events, and returns as many as belong into one write.
    async fn next_part(&mut self) -> Option<Bytes> {
        self.next_events(PART).await.map(|()| self.buffer.split().freeze())
    }

    /// Waits until there are events, and writes them into the buffer, up to a number of bytes. Returns `None`
    /// at the end.
    async fn next_events(&mut self, most: usize) -> Option<()> {
        if self.has_ended {
            return None;
        }
        self.buffer.reserve(most.min(PART));
        loop {
            // Filters take processor time, during which this thread serves nobody else.
            let filled = if self.consumer.has_filters() {
                tokio::task::block_in_place(|| self.fill(most))
            } else {
                self.fill(most)
            };
            match filled {
                Err(error) => {
                    self.fail(error);
                    return Some(());
                }
                Ok(()) if !self.buffer.is_empty() => return Some(()),
                Ok(()) if self.has_ended => return None,
                Ok(()) => {}
            }
            let ready = tokio::select! {
                ready = self.consumer.wait_async() => ready,
                _ = self.stops.wait_for(|stops| *stops) => return None,
                () = tokio::time::sleep(HEARTBEAT), if self.frame == Frame::ServerSent => {
                    self.buffer.extend_from_slice(b":\n\n");
                    return Some(());
                }
            };
            match ready {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => {
                    self.fail(error);
                    return Some(());
                }
            }
        }
    }

    /// Writes the events that are there.
    fn fill(&mut self, most: usize) -> Result<(), ConsumeError> {
        while self.buffer.len() < most {
            if self.left == 0 || self.end.is_some_and(|end| self.consumer.next_sequence() >= end) {
                self.has_ended = true;
                return Ok(());
            }
            let Some(event) = self.consumer.try_next()? else {
                // Without `follow`, reading ends where the stage is that it comes after.
                self.has_ended = self.end.is_some();
                return Ok(());
            };
            self.writer.write(&event, &mut self.buffer);
            self.left -= 1;
        }
        Ok(())
    }

    /// Ends with the reason, because the status has been sent already.
    fn fail(&mut self, error: ConsumeError) {
        self.has_ended = true;
        let line = Failure::from(error).to_line();
        if self.frame == Frame::ServerSent {
            self.buffer.extend_from_slice(format!("event: problem\ndata: {line}\n").as_bytes());
        } else {
            self.buffer.extend_from_slice(line.as_bytes());
        }
    }
}
