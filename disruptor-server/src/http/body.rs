//! Keeps the bodies of requests and responses within the memory budget.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use disruptor_api::Code;
use disruptor_engine::memory::{Account, Reservation, Use};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::access::Caller;
use super::connection::CONNECTION_BYTES;
use super::encoding::{Encoded, Step};
use super::problem::ApiError;
use crate::app::App;

/// Requests up to this size need no reservation, because the connection's own reservation covers them.
pub(super) const FREE_BYTES: usize = 8 << 10;

/// The largest reservation that counts as a small request.
const MAX_SMALL_BYTES: usize = 128 << 10;

/// A body is in memory twice: as the received bytes, and as the encoded events that will be written to the
/// journal.
pub(super) const COPIES: usize = 2;

/// Once this many bytes of a body have arrived, memory is reserved for the whole body. If every request
/// reserved only its next chunk, incomplete bodies could fill the budget, and none of them could finish.
const MAX_PIECEMEAL_BYTES: usize = MAX_SMALL_BYTES / COPIES;

/// A compressed NDJSON body up to this size is verified before its first line is published.
const MAX_VERIFIED_BYTES: u64 = 4 << 20;

/// The longest time that a request waits for memory.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between checks on whether a client has received a large response.
const SEND_TIMEOUT: Duration = Duration::from_secs(4);

/// A sender's speed is measured over this many ticks. Ticks that a busy server misses aren't counted, so that
/// clients aren't blamed for a slow server.
const TICKS_PER_PERIOD: u32 = 20;
const TICK: Duration = Duration::from_millis(100);

/// While other requests wait for memory, a client must send fast enough to fill its reserved memory within
/// this many periods.
const MAX_PERIODS: usize = 4;

/// The memory of one request. Keep it until the request's data has been stored or dropped.
pub(super) struct BodyMemory<'a> {
    app: &'a App,
    pipeline: &'a str,
    caller: Caller,
    bytes: usize,
    /// `None` while the request needs at most [`FREE_BYTES`], so that most requests never take the budget's
    /// lock.
    reservation: Option<Reservation>,
    pace: Pace,
    /// `None` if the body isn't compressed, or has ended.
    decompression: Option<Decompression>,
}

/// A decompressor with the reservation for its memory.
struct Decompression {
    encoded: Box<Encoded>,
    reservation: Reservation,
}

/// Measures how fast a body arrives.
#[derive(Default)]
struct Pace {
    timer: Option<Interval>,
    ticks: u32,
    bytes: usize,
}

/// The client sends its body too slowly.
struct TooSlow;

/// Returns the part of the budget from which a request of this size gets its memory.
fn purpose(bytes: usize) -> Use {
    if bytes <= MAX_SMALL_BYTES { Use::SmallRequests } else { Use::Requests }
}

/// Resizes a reservation. Returns false if the budget has no room for this size within [`MEMORY_TIMEOUT`].
async fn resize_patiently(reservation: &mut Reservation, bytes: usize) -> bool {
    reservation.try_resize(bytes) || timeout(MEMORY_TIMEOUT, reservation.resize_async(bytes)).await.is_ok()
}

/// Records that a request was rejected for lack of memory, and returns the error response.
pub(super) fn refuse(app: &App, detail: &str) -> ApiError {
    // Relaxed: the counter guards no other data.
    app.counters.refused_for_memory.fetch_add(1, Ordering::Relaxed);
    ApiError::later(detail)
        .code(Code::MemoryFull)
        .help("retry later; if this persists, raise `server.memory`")
}

impl<'a> BodyMemory<'a> {
    pub(super) fn new(app: &'a App, pipeline: &'a str, caller: Caller) -> Self {
        Self {
            app,
            pipeline,
            caller,
            bytes: 0,
            reservation: None,
            pace: Pace::default(),
            decompression: None,
        }
    }

    /// Makes all reads return the decompressed body, so that limits apply after decompression.
    pub(super) fn decompressing(self, encoded: Option<Box<Encoded>>) -> Self {
        let reserve = |encoded| Decompression { encoded, reservation: self.account().empty(Use::Requests) };
        Self { decompression: encoded.map(reserve), ..self }
    }

    fn account(&self) -> Account {
        self.app.memory.account(self.pipeline).with_client(self.caller.address)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the most memory that one request can get, which is three quarters of the budget.
    pub(super) fn max_bytes(&self) -> usize {
        // The share of requests is half of the budget.
        (self.account().share(Use::Requests) / 2).saturating_mul(3)
    }

    pub(super) fn too_large(&self) -> ApiError {
        let detail = format!("the request needs more than {} MiB of memory", self.max_bytes() >> 20);
        let help = "send a line for each event as application/x-ndjson, or raise `server.memory`";
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail).help(help)
    }

    /// Changes the size without waiting. Use this to shrink, and for memory that is already allocated.
    pub(super) fn charge(&mut self, bytes: usize) {
        match &mut self.reservation {
            _ if bytes <= FREE_BYTES => self.reservation = None,
            Some(held) if purpose(bytes) == purpose(self.bytes) => held.resize(bytes),
            _ => self.reservation = Some(self.account().charge(purpose(bytes), bytes)),
        }
        self.bytes = bytes;
    }

    /// Waits until the budget has room, and then changes the size of the reservation.
    pub(super) async fn reserve(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes <= self.bytes.max(FREE_BYTES) {
            self.charge(bytes);
            return Ok(());
        }
        // Box this future, so that the futures of all small requests stay small.
        Box::pin(self.grow(bytes)).await
    }

    /// Waits for the memory to enlarge the reservation to `bytes`. Fails at once if no request can get that
    /// much. If the wait times out, the request also loses the memory that it had reserved.
    async fn grow(&mut self, bytes: usize) -> Result<(), ApiError> {
        if bytes > MAX_SMALL_BYTES && bytes > self.max_bytes() {
            return Err(self.too_large());
        }
        // A reservation can't change its purpose, so a request that stops being small needs a new one.
        let held = if purpose(self.bytes) == purpose(bytes) { self.reservation.take() } else { None };
        let mut reservation = held.unwrap_or_else(|| self.account().empty(purpose(bytes)));
        if !resize_patiently(&mut reservation, bytes).await {
            self.charge(0);
            return Err(refuse(self.app, "the server has no memory for this request now"));
        }
        self.reservation = Some(reservation);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the next chunk of a body, or `None` at its end. No data is lost if the future is dropped.
    /// Fails if the client sends nothing for as long as `pause`.
    pub(super) async fn next_part(
        &mut self,
        body: &mut Body,
        pause: Duration,
    ) -> Result<Option<Bytes>, ApiError> {
        if self.decompression.is_none() {
            return self.receive(body, pause).await;
        }
        // Box this future, so that the futures of all other requests stay small.
        Box::pin(self.decompress(body, pause)).await
    }

    /// Returns the next chunk of decompressed data, or `None` at the body's end.
    async fn decompress(&mut self, body: &mut Body, pause: Duration) -> Result<Option<Bytes>, ApiError> {
        loop {
            // A few compressed bytes can take much CPU time, so let other requests run between the steps.
            tokio::task::coop::consume_budget().await;
            self.reserve_for_decompression().await?;
            let Some(decompression) = &mut self.decompression else { return Ok(None) };
            match decompression.encoded.step(self.app.settings().limits.request.0)? {
                Step::Output(Some(part)) if part.is_empty() => {}
                Step::Output(Some(part)) => {
                    self.pace.bytes += part.len();
                    return Ok(Some(part));
                }
                Step::Output(None) => {
                    self.decompression = None;
                    return Ok(None);
                }
                Step::NeedsInput => {
                    let part = self.receive(body, pause).await?;
                    if let Some(decompression) = &mut self.decompression {
                        decompression.encoded.push(part);
                    }
                }
            }
        }
    }

    /// Waits for the memory that the decompressor needs for its next step. Fails at once if that is more than
    /// this request can still get.
    async fn reserve_for_decompression(&mut self) -> Result<(), ApiError> {
        let available = self.max_bytes().saturating_sub(self.bytes);
        let Some(Decompression { encoded, reservation }) = &mut self.decompression else { return Ok(()) };
        let needed = encoded.needed_bytes();
        if needed <= reservation.bytes() {
            return Ok(());
        }
        if needed > available {
            return Err(self.too_large().help("compress with a smaller window, or raise `server.memory`"));
        }
        if !resize_patiently(reservation, needed).await {
            return Err(refuse(self.app, "the server has no memory to decompress this request now"));
        }
        Ok(())
    }

    /// Returns the next chunk without decompressing it, or `None` at the body's end. A slow sender is refused
    /// if it holds memory that other requests are waiting for.
    async fn receive(&mut self, body: &mut Body, pause: Duration) -> Result<Option<Bytes>, ApiError> {
        let for_decompression = self.decompression.as_ref().map(|it| &it.reservation);
        // Either reservation will do, because only its account is used.
        let Some(reservation) = self.reservation.as_ref().or(for_decompression) else {
            // A request without a reservation keeps nobody waiting, so its pace doesn't matter.
            return next_part(body, pause).await;
        };
        let held_bytes = self.bytes + for_decompression.map_or(0, Reservation::bytes);
        // At this pace, the body fills its memory within `MAX_PERIODS`.
        let min_bytes_per_period = held_bytes / COPIES / MAX_PERIODS;
        let is_too_slow = |bytes_in_period: usize| {
            bytes_in_period < min_bytes_per_period && reservation.account().is_contended(purpose(held_bytes))
        };
        match self.pace.next_part(body, pause, is_too_slow).await {
            Ok(received) => received,
            Err(TooSlow) => {
                Err(refuse(self.app, "the request arrives too slowly, and other requests need its memory"))
            }
        }
    }

    /// Reads a whole body of at most `limit` bytes. Returns `None` if the body is larger.
    pub(super) async fn read(&mut self, mut body: Body, limit: u64) -> Result<Option<Bytes>, ApiError> {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let content_length = body.size_hint().exact().map(to_usize);
        let limit = to_usize(limit);
        let pause = self.app.settings().limits.pause.0;
        // Compression can make a body slightly larger, but never twice as large.
        if content_length.is_some_and(|bytes| bytes / 2 > limit) {
            return Ok(None);
        }
        // The length of a compressed body says nothing about the size of its contents.
        let expected = if self.decompression.is_some() { None } else { content_length };
        let mut whole = Vec::new();
        while let Some(part) = self.next_part(&mut body, pause).await? {
            let received = whole.len() + part.len();
            if received > limit || expected.is_some_and(|bytes| bytes > limit) {
                return Ok(None);
            }
            // Most bodies arrive in one chunk, which isn't copied.
            if expected == Some(part.len()) {
                self.reserve(COPIES * received).await?;
                return Ok(Some(part));
            }
            if received > whole.capacity() {
                let capacity = self.next_capacity(received, expected, limit);
                self.reserve(COPIES * capacity).await?;
                whole.reserve_exact(capacity - whole.len());
            }
            whole.extend_from_slice(&part);
        }
        whole.shrink_to_fit();
        self.charge(COPIES * whole.len());
        Ok(Some(whole.into()))
    }

    /// Returns the size to which `read` enlarges its buffer, once `received` bytes no longer fit. `expected`
    /// is the size of the whole body, if that is known.
    fn next_capacity(&self, received: usize, expected: Option<usize>, limit: usize) -> usize {
        let capacity = match expected {
            Some(expected) if received > MAX_PIECEMEAL_BYTES => expected,
            Some(expected) => received.next_power_of_two().min(expected),
            // Cap the buffer at the most memory that a request can get. The whole body may still fit, even if
            // doubling the buffer would exceed the budget.
            None => received.next_power_of_two().min(limit).min(self.max_bytes() / COPIES),
        };
        capacity.max(received)
    }

    /// Makes a body keep this memory reserved until the body is dropped.
    pub(super) fn attach_to(self, body: Bytes) -> Bytes {
        Bytes::from_owner(Reserved { body, _reservation: self.reservation })
    }
}

/// Bytes with the reservation that covers them.
struct Reserved {
    body: Bytes,
    _reservation: Option<Reservation>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Pace {
    /// Returns the next chunk of a body, as the function `next_part` does, inside `Ok`. After each period of
    /// `TICKS_PER_PERIOD` ticks, `is_too_slow` is called with the number of bytes received in that period. If
    /// it returns true, the wait ends with [`TooSlow`].
    async fn next_part(
        &mut self,
        body: &mut Body,
        pause: Duration,
        is_too_slow: impl Fn(usize) -> bool,
    ) -> Result<Result<Option<Bytes>, ApiError>, TooSlow> {
        let watch = async {
            let timer = self.timer.get_or_insert_with(|| {
                let mut timer = interval_at(Instant::now() + TICK, TICK);
                timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
                timer
            });
            loop {
                timer.tick().await;
                self.ticks = (self.ticks + 1) % TICKS_PER_PERIOD;
                let has_period_ended = self.ticks == 0;
                if has_period_ended && is_too_slow(std::mem::take(&mut self.bytes)) {
                    break;
                }
            }
        };
        let part = tokio::select! {
            biased;
            part = next_part(body, pause) => part,
            () = watch => return Err(TooSlow),
        };
        if let Ok(Some(part)) = &part {
            self.bytes += part.len();
        }
        Ok(part)
    }
}

/// Decompresses a small body once to verify it, and returns the body unchanged. A checksum comes after the
/// data, so a caller that publishes while it decompresses would otherwise store damaged events.
pub(super) async fn verify_compression(
    app: &App,
    pipeline: &str,
    caller: Caller,
    headers: &HeaderMap,
    body: Body,
) -> Result<Body, ApiError> {
    let is_small = body.size_hint().exact().is_some_and(|bytes| bytes <= MAX_VERIFIED_BYTES);
    let encoded = match Encoded::of(headers)? {
        Some(encoded) if is_small => encoded,
        _ => return Ok(body),
    };
    let mut memory = BodyMemory::new(app, pipeline, caller);
    let compressed = memory.read(body, MAX_VERIFIED_BYTES).await?.expect("the declared length is small");
    // The compressed bytes are never copied.
    memory.charge(compressed.len());
    let mut copy = Body::from(compressed.clone());
    let pause = app.settings().limits.pause.0;
    let mut check = BodyMemory::new(app, pipeline, caller).decompressing(Some(encoded));
    while check.next_part(&mut copy, pause).await?.is_some() {}
    Ok(memory.attach_to(compressed).into())
}

/// Reads a whole request, up to `server.limits.max_request`.
pub(super) async fn read_all<'a>(
    app: &'a App,
    pipeline: &'a str,
    caller: Caller,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Bytes, BodyMemory<'a>), ApiError> {
    let mut memory = BodyMemory::new(app, pipeline, caller).decompressing(Encoded::of(headers)?);
    let max_bytes = app.settings().limits.request.0;
    let body = memory.read(body, max_bytes).await?.ok_or_else(|| {
        let help = "send a line for each event as application/x-ndjson, which has no limit";
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request has more than {max_bytes} bytes"))
            .help(help)
    })?;
    Ok((body, memory))
}

/// Returns the next chunk of a request's body, or `None` at its end. Fails if the client sends nothing for as
/// long as `pause`.
async fn next_part(body: &mut Body, pause: Duration) -> Result<Option<Bytes>, ApiError> {
    if body.is_end_stream() {
        return Ok(None);
    }
    loop {
        // Most chunks are already available, and need no timer.
        let frame = match body.frame().now_or_never() {
            Some(frame) => frame,
            None => timeout(pause, body.frame()).await.map_err(|_| {
                let detail = format!("no data has arrived for {} seconds", pause.as_secs());
                ApiError::new(StatusCode::REQUEST_TIMEOUT, detail)
            })?,
        };
        let Some(frame) = frame else { return Ok(None) };
        let frame =
            frame.map_err(|error| ApiError::bad_request(format!("the request was interrupted: {error}")))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
}

/// Reserves memory for the buffers of the connection that forwards a request to the leader. The reservation
/// lasts until the body has been sent. The body itself is streamed.
pub(super) fn reserve_forwarded(app: &App, caller: Caller, body: Body) -> Result<Body, ApiError> {
    let queued = body.size_hint().exact().unwrap_or(u64::MAX).min(MAX_SMALL_BYTES as u64) as usize;
    let reserved = app.memory.client(caller.address).try_reserve(Use::Connections, CONNECTION_BYTES + queued);
    let reservation =
        reserved.ok_or_else(|| refuse(app, "the server has no memory to forward this request now"))?;
    // The closure only owns the reservation. Unlike other adapters, `map_err` preserves the body's length.
    Ok(Body::new(body.map_err(move |error| {
        let _held = &reservation;
        error
    })))
}

/// Counts a complete response against the budget until the client has received it. If the budget has no room,
/// an error response is sent instead. So use this only for requests without side effects.
pub(super) async fn reserve_response(app: &App, caller: Caller, response: Response) -> Response {
    let bytes = match response.body().size_hint().exact() {
        Some(bytes) if bytes > MAX_PIECEMEAL_BYTES as u64 => bytes,
        _ => return response,
    };
    let Some(reservation) = app.memory.client(caller.address).try_reserve(Use::Requests, bytes as usize)
    else {
        return refuse(app, "the server has no memory for this response now").into_response();
    };
    let (head, body) = response.into_parts();
    // A body of known length is already in memory, so collecting it can't fail.
    let body = body.collect().await.unwrap_or_default().to_bytes();
    with_reservation(head, body, reservation)
}

/// Returns a response that holds a reservation until the client has received the body.
pub(super) fn with_reservation(
    mut head: axum::http::response::Parts,
    body: Bytes,
    reservation: Reservation,
) -> Response {
    let account = reservation.account().clone();
    let reserved = Arc::new(Reserved { body, _reservation: Some(reservation) });
    head.extensions.insert(Unsent { body: Arc::downgrade(&reserved), account });
    Response::from_parts(head, Bytes::from_owner(SharedBody(reserved)).into())
}

struct SharedBody(Arc<Reserved>);

impl AsRef<[u8]> for SharedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0.body
    }
}

/// Notifies a connection that its response holds a reservation until the client has received the response.
#[derive(Clone)]
pub(super) struct Unsent {
    body: Weak<Reserved>,
    account: Account,
}

impl Unsent {
    /// Completes if the response is still unsent after `timeout`, or after [`SEND_TIMEOUT`] if other requests
    /// are waiting for memory. The caller must then close the connection.
    pub(super) async fn stalled(self, timeout: Duration) {
        let started = Instant::now();
        loop {
            tokio::time::sleep(SEND_TIMEOUT).await;
            let is_sent = self.body.strong_count() == 0;
            if is_sent {
                return std::future::pending().await;
            }
            if started.elapsed() >= timeout || self.account.is_contended(Use::Requests) {
                return;
            }
        }
    }
}
