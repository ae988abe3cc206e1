//! Publishes NDJSON lines as they arrive, and acknowledges them as they become durable.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use disruptor_decode::{Decoder, Error, Events, Format, Options};
use disruptor_engine::{Next, Receipt};
use futures_util::future::{Either, select};
use tokio::sync::{mpsc, watch};

use super::envelope::{Envelope, Place};
use super::progress::{Progress, Sent, acknowledge, committed};
use super::store::take_turn;
use crate::http::Shared;
use crate::http::access::Caller;
use crate::http::body::{BodyMemory, COPIES};
use crate::http::encoding::Encoded;
use crate::http::headers::UNBUFFERED;
use crate::http::problem::ApiError;
use crate::pipelines::Hosted;

/// The maximum number of chunks that may be waiting to become durable. The queue's capacity limits the number
/// of events in them.
const MAX_WAITING_PARTS: usize = 256;

/// The read timeout of an NDJSON stream: a year, so effectively none.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// How long lines with an idempotency key are held back to see whether more lines follow. The delay is needed
/// because a request's last event is stored with an end marker. Lines aren't held back if the client is
/// waiting for their ack.
const LINGER: Duration = Duration::from_millis(250);

/// A request's progress, and its result once it has ended.
#[derive(Clone, Default)]
struct State {
    progress: Progress,
    end: Option<Result<(), ApiError>>,
}

/// Publishes all lines. If `acknowledges` is set, the response streams a line whenever events become durable.
/// Otherwise the response is sent at the end, and its status shows whether all events were published.
pub(super) async fn publish_lines(
    app: &Shared,
    hosted: Arc<Hosted>,
    caller: Caller,
    envelope: Envelope,
    body: Body,
    encoded: Option<Box<Encoded>>,
    acknowledges: bool,
) -> Result<Response, ApiError> {
    let turn = take_turn(&hosted)?;
    let (sender, mut state) = watch::channel(State::default());
    let linger = if acknowledges { Duration::ZERO } else { LINGER };
    let app = Arc::clone(app);
    let work = async move {
        let memory = BodyMemory::new(&app, &hosted.pipeline.spec().name, caller).decompressing(encoded);
        let end = publish_and_commit(&hosted, &envelope, body, linger, memory, app.stops(), &sender).await;
        drop(turn);
        sender.send_modify(|state| state.end = Some(end));
    };
    if !acknowledges {
        work.await;
        return result(&state.borrow()).map(|progress| acknowledge(&progress.to_published()));
    }
    tokio::spawn(work);
    // Delay the response until the first events are acknowledged or the request fails, so that an early
    // failure gets an error status. If only duplicates were acknowledged before the failure, as can happen
    // when the idempotency key is rejected, that also counts as an early failure.
    let _ = state.wait_for(|state| state.progress.events > 0 || state.end.is_some()).await;
    let first = state.borrow().clone();
    if !first.progress.has_new {
        result(&first)?;
    }
    let headers = [(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson")), UNBUFFERED];
    Ok((headers, ack_lines(state)).into_response())
}

/// Returns a body with a line for the current state, and one for each change until the request has ended.
fn ack_lines(mut state: watch::Receiver<State>) -> Body {
    state.mark_changed();
    let lines = futures_util::stream::unfold(Some(state), async |state| {
        let mut state = state?;
        state.changed().await.ok()?;
        let now = state.borrow_and_update().clone();
        let line = match result(&now) {
            Ok(progress) => serde_json::to_string(&progress.to_published()).unwrap_or_default() + "\n",
            Err(failure) => failure.to_line(),
        };
        let rest = if now.end.is_none() { Some(state) } else { None };
        Some((Ok::<_, std::convert::Infallible>(Bytes::from(line)), rest))
    });
    Body::from_stream(lines)
}

/// Returns the progress so far, or the request's failure. A request without events counts as failed.
fn result(State { progress, end }: &State) -> Result<Progress, ApiError> {
    match end {
        Some(Err(failure)) => Err(progress.fail(failure.clone())),
        _ if progress.events == 0 => Err(Error::no_event().into()),
        _ => Ok(*progress),
    }
}

/// Publishes the lines of a body as they arrive. Concurrently, it waits for their commits, and counts the
/// committed events in `state`. `linger` is how long lines with an idempotency key are held back to see
/// whether more follow.
async fn publish_and_commit(
    hosted: &Hosted,
    envelope: &Envelope,
    body: Body,
    linger: Duration,
    memory: BodyMemory<'_>,
    stops: watch::Receiver<bool>,
    state: &watch::Sender<State>,
) -> Result<(), ApiError> {
    let (receipts, mut waiting) = mpsc::channel::<Sent>(MAX_WAITING_PARTS);
    let publish =
        Intake { hosted, envelope, memory, receipts, published: 0, last: None, held: None, unclosed: None }
            .run(body, linger, stops);
    let acknowledge = async {
        while let Some(sent) = waiting.recv().await {
            let sequence = committed(hosted, &sent.receipt, envelope.is_idempotent()).await?;
            state.send_modify(|state| state.progress.add(sequence, &sent));
        }
        Ok::<_, ApiError>(())
    };
    match select(pin!(publish), pin!(acknowledge)).await {
        // A failed commit takes precedence, because it concerns earlier events.
        Either::Left((published, acknowledge)) => acknowledge.await.and(published),
        Either::Right((Ok(()), publish)) => publish.await,
        // The journal has failed, so stop reading the request.
        Either::Right((failed, _)) => failed,
    }
}

/// Publishes the lines of a request.
struct Intake<'a> {
    hosted: &'a Hosted,
    envelope: &'a Envelope,
    memory: BodyMemory<'a>,
    receipts: mpsc::Sender<Sent>,
    published: u64,
    /// The receipt of the last published event.
    last: Option<Receipt>,
    /// Events with an idempotency key that are held back until the server knows whether more events follow.
    held: Option<Events>,
    /// The most recent events, if they were published before the server knew whether more events follow.
    unclosed: Option<Events>,
}

impl Intake<'_> {
    /// Publishes the whole body. If reading fails, the events that were held back are still published.
    async fn run(
        mut self,
        mut body: Body,
        linger: Duration,
        stops: watch::Receiver<bool>,
    ) -> Result<(), ApiError> {
        if let Err(failure) = self.read(&mut body, linger, stops).await {
            self.flush(Some(Next::Unknown)).await?;
            return Err(failure);
        }
        self.flush(None).await?;
        let Some(events) = self.unclosed.take() else { return Ok(()) };
        // The last events were published before the request's end was known. Check them again, because an
        // earlier request with the same key may have had more events.
        self.envelope.check(self.hosted, &events, self.published - events.len() as u64)
    }

    /// Decodes the body as it arrives, and passes its events to [`add`](Self::add). Held events are published
    /// once nothing has arrived for `linger`.
    async fn read(
        &mut self,
        body: &mut Body,
        linger: Duration,
        mut stops: watch::Receiver<bool>,
    ) -> Result<(), ApiError> {
        let mut decoder = Decoder::new(Options::new(Format::Ndjson));
        loop {
            let is_holding = self.held.is_some();
            let lingered = async {
                if !linger.is_zero() {
                    tokio::time::sleep(linger).await;
                }
            };
            let arrived = tokio::select! {
                biased;
                part = self.memory.next_part(body, STREAM_READ_TIMEOUT) => Some(part?),
                _ = stops.wait_for(|stops| *stops) => {
                    let help = "resend the lines that weren't stored";
                    return Err(ApiError::later("the server is stopping").help(help));
                }
                () = lingered, if is_holding => None,
            };
            let Some(part) = arrived else {
                // Nothing has arrived for `linger`.
                self.flush(Some(Next::Unknown)).await?;
                continue;
            };
            let has_ended = part.is_none();
            self.decode(&mut decoder, part).await?;
            if has_ended {
                return Ok(());
            }
            self.memory.charge(COPIES * decoder.buffered_bytes() + self.kept_bytes());
        }
    }

    /// Decodes a part of the body, and passes the complete events to `add`. `None` is the end of the body.
    async fn decode(&mut self, decoder: &mut Decoder, part: Option<Bytes>) -> Result<(), ApiError> {
        // Reserve memory for one more copy than usual, because the buffer has spare capacity after it
        // grows to hold a long line.
        let length = part.as_ref().map_or(0, Bytes::len);
        self.reserve((COPIES + 1) * (decoder.buffered_bytes() + length)).await?;
        match part {
            Some(part) => decoder.push(part),
            None => decoder.finish(),
        }
        for events in decoder {
            self.add(events?).await?;
        }
        Ok(())
    }

    /// Publishes any events that were held back, and then these. With an idempotency key, these are held back
    /// in turn, because the request's last event is stored with an end marker, and it isn't known yet whether
    /// more follow.
    async fn add(&mut self, events: Events) -> Result<(), ApiError> {
        if events.is_empty() {
            return Ok(());
        }
        self.flush(Some(Next::Event)).await?;
        // The events are already allocated, so only the memory for their fields is waited for.
        self.memory.charge(self.memory.bytes().max(events.held_bytes()));
        let field_bytes = self.envelope.field_bytes(events.len().min(self.max_events()));
        self.reserve(self.memory.bytes() + field_bytes).await?;
        self.held = Some(events);
        self.unclosed = None;
        if !self.envelope.has_key() {
            self.flush(None).await?;
        }
        Ok(())
    }

    /// Returns the maximum number of events that are published at a time.
    fn max_events(&self) -> usize {
        self.hosted.pipeline.stream().ring_size() / 4
    }

    /// Returns the size of the events that are kept while the request waits for more data.
    fn kept_bytes(&self) -> usize {
        self.held.iter().chain(&self.unclosed).map(Events::held_bytes).sum()
    }

    /// Grows the request's memory to at least this size.
    async fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        self.memory.reserve(bytes.max(self.memory.bytes())).await
    }

    /// Publishes the held events, and passes on the receipts of those that were queued, even after a failure.
    /// `next` describes what follows the events, and is `None` at the end of the request. If it is `Unknown`,
    /// they are kept in `unclosed`.
    async fn flush(&mut self, next: Option<Next>) -> Result<(), ApiError> {
        let Some(events) = self.held.take() else { return Ok(()) };
        let max_events = self.max_events();
        let mut chunks = Vec::new();
        let claim = self.envelope.claim(self.hosted).await;
        let place = Place { before: self.published, previous: self.last.as_ref(), next };
        let result = self.envelope.publish(self.hosted, &events, max_events, place, &mut chunks).await;
        drop(claim);
        for sent in chunks {
            self.published += sent.events;
            self.last = Some(sent.receipt.clone());
            // If the receiver is gone, the request has already failed.
            let _ = self.receipts.send(sent).await;
        }
        self.unclosed = if next == Some(Next::Unknown) { Some(events) } else { None };
        result
    }
}
