//! Takes lines in as they arrive, and acknowledges them as they become durable.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use disruptor_api::{Published, build};
use disruptor_decode::{Decoder, Error, Format, Options};
use disruptor_engine::Receipt;
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use http_body_util::BodyExt;
use tokio::sync::{mpsc, watch};

use super::{Envelope, committed};
use crate::http::problem::{Failure, json};
use crate::pipelines::Hosted;

/// The number of parts that may wait for the disk. The ring limits their events.
const WAITING: usize = 256;

/// A stream of lines may pause for any time: for a year.
const STREAM_PAUSE: Duration = Duration::from_secs(365 * 24 * 3600);

/// How far a request has come.
#[derive(Clone, Debug, Default)]
struct Progress {
    sequence: i64,
    /// The number of events that are on the disk.
    events: u64,
    end: Option<Result<(), Failure>>,
}

impl Progress {
    fn to_line(&self) -> String {
        let published = build!(Published { sequence: self.sequence, events: self.events });
        let line = match &self.end {
            Some(Err(failure)) => return failure.clone().stored(self.events).to_line(),
            _ => serde_json::to_string(&published),
        };
        line.unwrap_or_default() + "\n"
    }
}

/// Publishes all lines. If `acknowledges`, the answer has a line whenever events have become durable.
/// Otherwise the answer comes at the end, and its status says whether all events were published.
pub(super) async fn publish_lines(
    hosted: Arc<Hosted>,
    envelope: Envelope,
    body: Body,
    stops: watch::Receiver<bool>,
    acknowledges: bool,
) -> Result<Response, Failure> {
    let turn = super::take_turn(&hosted)?;
    let (sender, mut progress) = watch::channel(Progress::default());
    if !acknowledges {
        take_in(&hosted, &envelope, body, stops, &sender).await;
        let progress = progress.borrow().clone();
        return match progress.end {
            Some(Err(failure)) if progress.events > 0 => Err(failure.stored(progress.events)),
            Some(Err(failure)) => Err(failure),
            _ if progress.events == 0 => Err(Error::no_event().into()),
            _ => Ok(json(
                StatusCode::OK,
                &build!(Published { sequence: progress.sequence, events: progress.events }),
            )),
        };
    }
    tokio::spawn(async move {
        take_in(&hosted, &envelope, body, stops, &sender).await;
        drop(turn);
    });
    // The status tells whether the first events were published.
    let first = progress.wait_for(|progress| progress.events > 0 || progress.end.is_some()).await;
    let first = first.map(|progress| progress.clone()).unwrap_or_default();
    if first.events == 0 {
        return Err(first.end.and_then(Result::err).unwrap_or_else(|| Error::no_event().into()));
    }
    progress.mark_changed();
    let lines = futures_util::stream::unfold(Some(progress), async |progress| {
        let mut progress = progress?;
        progress.changed().await.ok()?;
        let now = progress.borrow_and_update().clone();
        let line = Ok::<_, std::convert::Infallible>(Bytes::from(now.to_line()));
        Some((line, now.end.is_none().then_some(progress)))
    });
    let media = [(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"))];
    Ok((media, Body::from_stream(lines)).into_response())
}

/// Publishes all lines, and tells how far it has come.
async fn take_in(
    hosted: &Hosted,
    envelope: &Envelope,
    body: Body,
    stops: watch::Receiver<bool>,
    progress: &watch::Sender<Progress>,
) {
    let (receipts, mut waiting) = mpsc::channel::<(Receipt, u64)>(WAITING);
    let publish = async move {
        let result = publish_all(hosted, envelope, body, stops, &receipts).await;
        drop(receipts);
        result
    };
    let acknowledge = async {
        while let Some((receipt, events)) = waiting.recv().await {
            let sequence = committed(hosted, &receipt).await?;
            progress.send_modify(|progress| {
                progress.sequence = sequence;
                progress.events += events;
            });
        }
        Ok::<_, Failure>(())
    };
    let end = match select(pin!(publish), pin!(acknowledge)).await {
        Either::Left((published, acknowledge)) => acknowledge.await.and(published),
        Either::Right((Ok(()), publish)) => publish.await,
        // The journal has failed, so nothing more is taken in.
        Either::Right((failed, _)) => failed,
    };
    progress.send_modify(|progress| progress.end = Some(end));
}

async fn publish_all(
    hosted: &Hosted,
    envelope: &Envelope,
    mut body: Body,
    mut stops: watch::Receiver<bool>,
    receipts: &mpsc::Sender<(Receipt, u64)>,
) -> Result<(), Failure> {
    let most = hosted.pipeline.stream().ring_size() / 4;
    let (mut decoder, mut published) = (Decoder::new(Options::new(Format::Ndjson)), 0);
    loop {
        let part = tokio::select! {
            biased;
            part = next_part(&mut body, STREAM_PAUSE) => part?,
            _ = stops.wait_for(|stops| *stops) => {
                let help = "send the lines after those that are stored again";
                return Err(Failure::later("the server stops").help(help));
            }
        };
        let has_ended = part.is_none();
        match part {
            Some(part) => decoder.push(part),
            None => decoder.finish(),
        }
        for events in &mut decoder {
            for part in events?.parts(most) {
                let receipt = envelope.publish(hosted, part, published).await?;
                published += part.len() as u64;
                if receipts.send((receipt, part.len() as u64)).await.is_err() {
                    return Ok(());
                }
            }
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// Returns the next part of a request, or `None` at its end.
pub(super) async fn next_part(body: &mut Body, pause: Duration) -> Result<Option<Bytes>, Failure> {
    if body.is_end_stream() {
        return Ok(None);
    }
    loop {
        // Most parts are there already, and need no timer.
        let frame = match body.frame().now_or_never() {
            Some(frame) => frame,
            None => tokio::time::timeout(pause, body.frame()).await.map_err(|_| {
                let detail = format!("nothing has come for {} seconds", pause.as_secs());
                Failure::new(StatusCode::REQUEST_TIMEOUT, detail)
            })?,
        };
        let Some(frame) = frame else { return Ok(None) };
        let frame = frame.map_err(|error| Failure::bad_request(format!("the request broke off: {error}")))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
}
