//! Publishes NDJSON lines as they arrive, and acknowledges them as they become durable.
//!
//! With an idempotency key, each event is stored with whether more events follow. The stream can then tell
//! the retry of a partly stored request from a longer request. So the latest events are held back until more
//! lines arrive, the body ends, or the client is silent for a while.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse, Response};
use disruptor_decode::{Decoder, Error, Events, Format, Options};
use disruptor_engine::Receipt;
use futures_util::future::{Either, select};
use tokio::sync::{mpsc, watch};

use super::envelope::{Envelope, FollowedBy, Place};
use super::progress::{Progress, Sent, acknowledge, wait_for_commit};
use super::store::take_turn;
use crate::http::Shared;
use crate::http::access::ClientAddress;
use crate::http::body::{BodyMemory, COPIES};
use crate::http::encoding::BodyDecompressor;
use crate::http::headers::UNBUFFERED;
use crate::http::problem::{ApiError, Result};
use crate::pipelines::Hosted;

/// The maximum number of chunks that may be waiting to become durable. A chunk is the events that are queued
/// together, and the capacity of the queue limits their number.
const MAX_WAITING_CHUNKS: usize = 256;

/// The read timeout of an NDJSON stream: a year, so effectively none.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// How long lines with an idempotency key are held back to see whether more lines follow. They aren't held
/// back if the client is waiting for their ack.
const LINGER: Duration = Duration::from_millis(250);

/// A request's progress, and its result once it has ended.
#[derive(Clone, Default)]
struct State {
    progress: Progress,
    result: Option<Result>,
}

/// Publishes each line of an NDJSON body as an event.
///
/// - `decompressor` is `None` if the body isn't compressed.
/// - If `streams_acks` is set, the response streams a line whenever events become durable. Otherwise the
///   response is sent at the end, and its status shows whether all events were published.
pub(super) async fn publish_lines(
    app: &Shared,
    hosted: Arc<Hosted>,
    client_address: ClientAddress,
    envelope: Envelope,
    body: Body,
    decompressor: Option<Box<BodyDecompressor>>,
    streams_acks: bool,
) -> Result<Response> {
    // The turn is kept until the events are committed.
    let turn = take_turn(&hosted)?;
    let (state_sender, state) = watch::channel(State::default());
    let linger = if streams_acks { Duration::ZERO } else { LINGER };
    let (app, target) = (Arc::clone(app), Arc::clone(&hosted));
    let work = async move {
        let memory =
            BodyMemory::new(&app, &hosted.pipeline.spec().name, client_address).decompressing(decompressor);
        let result =
            publish_and_commit(&hosted, &envelope, body, linger, memory, app.stops(), &state_sender).await;
        drop(turn);
        state_sender.send_modify(|state| state.result = Some(result));
    };
    if streams_acks {
        // The publishing must go on after this function has returned the response's head.
        tokio::spawn(work);
        return respond_with_acks(state).await;
    }
    work.await;
    let progress = progress_or_failure(&state.borrow())?;
    Ok(acknowledge(&target, &progress.to_published()))
}

/// Returns a response that streams the request's progress, or the error of a request that has failed early.
async fn respond_with_acks(mut state: watch::Receiver<State>) -> Result<Response> {
    // Delay the response until the first events are acknowledged or the request ends, so that an early
    // failure gets an error status.
    let _ = state.wait_for(|state| state.progress.events > 0 || state.result.is_some()).await;
    let early_state = state.borrow().clone();
    if !early_state.progress.has_new {
        // Acknowledged events, if any, were duplicates that an earlier request had stored. So a failure, such
        // as a rejected idempotency key, still gets its error status.
        progress_or_failure(&early_state)?;
    }
    // From here on, the status is 200, and a failure is reported in the response's last line.
    let headers = [(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson")), UNBUFFERED];
    Ok((headers, ack_lines(state)).into_response())
}

/// Returns a body with a line for the current state, and one for each change until the request has ended.
fn ack_lines(mut changes: watch::Receiver<State>) -> Body {
    // Treat the current state as a change, so that it gets the first line.
    changes.mark_changed();
    let lines = futures_util::stream::unfold(Some(changes), async |changes| {
        let mut changes = changes?;
        changes.changed().await.ok()?;
        let state = changes.borrow_and_update().clone();
        let line = Bytes::from(match progress_or_failure(&state) {
            Ok(progress) => serde_json::to_string(&progress.to_published()).unwrap_or_default() + "\n",
            Err(failure) => failure.to_line(),
        });
        Some((Ok::<_, std::convert::Infallible>(line), state.result.is_none().then_some(changes)))
    });
    Body::from_stream(lines)
}

/// Returns the progress so far, or the request's failure with the number of events that it has stored. A
/// request without events counts as failed.
fn progress_or_failure(State { progress, result }: &State) -> Result<Progress> {
    if let Some(Err(failure)) = result {
        return Err(progress.add_count_to(failure.clone()));
    }
    if progress.events == 0 {
        return Err(Error::no_event().into());
    }
    Ok(*progress)
}

/// Publishes the lines of a body as they arrive. Concurrently, it waits for their commits, and counts the
/// committed events in `state`.
async fn publish_and_commit(
    hosted: &Hosted,
    envelope: &Envelope,
    body: Body,
    linger: Duration,
    memory: BodyMemory<'_>,
    stops: watch::Receiver<bool>,
    state: &watch::Sender<State>,
) -> Result {
    let (receipt_sender, mut receipts) = mpsc::channel::<Sent>(MAX_WAITING_CHUNKS);
    let intake = Intake {
        hosted,
        envelope,
        memory,
        receipt_sender,
        published_events: 0,
        last_receipt: None,
        held: None,
        possibly_last_events: None,
    };
    let publishing = intake.run(body, linger, stops);
    let committing = async {
        while let Some(sent) = receipts.recv().await {
            let sequence = wait_for_commit(hosted, &sent.receipt, envelope.is_idempotent()).await?;
            state.send_modify(|state| state.progress.add(sequence, &sent));
        }
        Result::<()>::Ok(())
    };
    match select(pin!(publishing), pin!(committing)).await {
        Either::Left((publish_result, committing)) => {
            // The publishing has ended, so wait for the remaining commits. A failed commit takes precedence,
            // because it concerns earlier events.
            committing.await?;
            publish_result
        }
        Either::Right((commit_result, publishing)) => {
            // `committing` ends first only if a commit has failed, because `intake` keeps the channel
            // open. So `?` returns here, which stops reading the request.
            commit_result?;
            publishing.await
        }
    }
}

/// How a wait for more of the request's body has ended.
enum Arrival {
    Part(Bytes),
    End,
    /// Events are held back, and the client has sent nothing more in time.
    Silence,
}

/// Publishes the lines of a request.
struct Intake<'a> {
    hosted: &'a Hosted,
    envelope: &'a Envelope,
    memory: BodyMemory<'a>,
    receipt_sender: mpsc::Sender<Sent>,
    published_events: u64,
    /// The receipt of the last published event.
    last_receipt: Option<Receipt>,
    /// Events with an idempotency key that are held back until the server knows whether more events follow.
    held: Option<Events>,
    /// The most recent events, if they were published before the server knew whether more events follow.
    possibly_last_events: Option<Events>,
}

impl Intake<'_> {
    /// Publishes the whole body.
    async fn run(mut self, mut body: Body, linger: Duration, stops: watch::Receiver<bool>) -> Result {
        // `read` may leave the newest events in `held`. Publish them even if `read` has failed.
        if let Err(failure) = self.read(&mut body, linger, stops).await {
            self.publish_held(FollowedBy::Unknown).await?;
            return Err(failure);
        }
        self.publish_held(FollowedBy::EndOfRequest).await?;
        // If the client paused for `linger` before it ended the body, `read` has published the last events
        // without knowing that they were the last. Their idempotency check must then be repeated.
        let Some(events) = self.possibly_last_events.take() else { return Ok(()) };
        let earlier_events = self.published_events - events.len() as u64;
        self.envelope.check_key_reuse_after(self.hosted, earlier_events, &events)
    }

    /// Decodes the body as it arrives, and publishes its events. The newest events may wait in `held` until
    /// more events follow, or until the client has been silent for `linger`.
    async fn read(&mut self, body: &mut Body, linger: Duration, mut stops: watch::Receiver<bool>) -> Result {
        let mut decoder = Decoder::new(Options::new(Format::Ndjson));
        loop {
            match self.wait_for_body(body, linger, &mut stops).await? {
                Arrival::Part(part) => {
                    self.decode(&mut decoder, Some(part)).await?;
                    // During the next wait, the request keeps only the decoder's unfinished line and its kept
                    // events.
                    let kept_bytes: usize =
                        self.held.iter().chain(&self.possibly_last_events).map(Events::held_bytes).sum();
                    self.memory.charge_total(COPIES * decoder.buffered_bytes() + kept_bytes);
                }
                Arrival::End => return self.decode(&mut decoder, None).await,
                Arrival::Silence => self.publish_held(FollowedBy::Unknown).await?,
            }
        }
    }

    /// Waits for more of the body. If unpublished events are waiting in `held`, this gives up after `linger`,
    /// and returns `Silence`. Fails once the server stops.
    async fn wait_for_body(
        &mut self,
        body: &mut Body,
        linger: Duration,
        stops: &mut watch::Receiver<bool>,
    ) -> Result<Arrival> {
        let is_holding = self.held.is_some();
        let timeout = async {
            // Skip a sleep of zero, because even that can last until the timer's next tick.
            if !linger.is_zero() {
                tokio::time::sleep(linger).await;
            }
        };
        tokio::select! {
            biased;
            part = self.memory.next_chunk(body, STREAM_READ_TIMEOUT) => {
                Ok(part?.map_or(Arrival::End, Arrival::Part))
            }
            _ = stops.wait_for(|is_stopping| *is_stopping) => {
                Err(ApiError::later("the server is stopping").help("resend the lines that weren't stored"))
            }
            () = timeout, if is_holding => Ok(Arrival::Silence),
        }
    }

    /// Decodes the bytes that have arrived, and publishes or holds their complete events. `None` is the end
    /// of the body.
    async fn decode(&mut self, decoder: &mut Decoder, part: Option<Bytes>) -> Result {
        // A body is in memory `COPIES` times: as received, and as encoded events. Reserve one copy more,
        // because the decoder's buffer has spare capacity after it grows to hold a long line.
        let length = part.as_ref().map_or(0, Bytes::len);
        self.reserve_at_least((COPIES + 1) * (decoder.buffered_bytes() + length)).await?;
        match part {
            Some(part) => decoder.push(part),
            None => decoder.finish(),
        }
        for events in decoder {
            self.publish_or_hold(events?).await?;
        }
        Ok(())
    }

    /// Publishes the request's next events, or keeps them in `held` if the request has an idempotency key.
    async fn publish_or_hold(&mut self, events: Events) -> Result {
        if events.is_empty() {
            return Ok(());
        }
        self.publish_held(FollowedBy::MoreEvents).await?;
        // The events are already allocated, so count them without waiting.
        self.memory.charge_total(self.memory.bytes().max(events.held_bytes()));
        // The events are published in chunks, and each event of a chunk gets a copy of the request's fields,
        // such as `kind`. The copies aren't allocated yet, so wait until the memory budget has room for them.
        let chunk_events = events.len().min(self.max_chunk_events());
        let field_bytes = self.envelope.field_bytes(chunk_events);
        self.reserve_at_least(self.memory.bytes() + field_bytes).await?;
        self.held = Some(events);
        self.possibly_last_events = None;
        // With a key, each stored event records whether more events follow. That isn't known yet.
        if self.envelope.has_idempotency_key() {
            return Ok(());
        }
        // Without a key, it doesn't matter what follows.
        self.publish_held(FollowedBy::EndOfRequest).await
    }

    /// Returns the maximum number of events in a chunk, which is a quarter of what the stream's queue holds.
    fn max_chunk_events(&self) -> usize {
        self.hosted.pipeline.stream().ring_size() / 4
    }

    /// Grows the request's memory to at least this size.
    async fn reserve_at_least(&mut self, bytes: usize) -> Result {
        self.memory.reserve_total(bytes.max(self.memory.bytes())).await
    }

    /// Publishes the events that are held back, if there are any.
    async fn publish_held(&mut self, followed_by: FollowedBy) -> Result {
        let Some(events) = self.held.take() else { return Ok(()) };
        let max_events = self.max_chunk_events();
        let mut queued = Vec::new();
        let key_claim = self.envelope.claim_idempotency_key(self.hosted).await;
        let previous_receipt = self.last_receipt.as_ref();
        let place = Place { earlier_events: self.published_events, previous_receipt, followed_by };
        let result = self.envelope.publish(self.hosted, &events, max_events, place, &mut queued).await;
        drop(key_claim);
        // Even after a failure, some chunks may have been queued.
        for sent in queued {
            self.published_events += sent.events;
            self.last_receipt = Some(sent.receipt.clone());
            // If the receiver is gone, the request has already failed.
            let _ = self.receipt_sender.send(sent).await;
        }
        self.possibly_last_events = (followed_by == FollowedBy::Unknown).then_some(events);
        result
    }
}
