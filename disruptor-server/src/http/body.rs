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
use hyper::body::Frame;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout};

use super::access::ClientAddress;
use super::connection::CONNECTION_BYTES;
use super::encoding::{BodyDecompressor, Step};
use super::problem::{ApiError, Result};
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
    client_address: ClientAddress,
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
    decompressor: Box<BodyDecompressor>,
    reservation: Reservation,
}

/// Measures how fast a body arrives.
#[derive(Default)]
struct Pace {
    timer: Option<Interval>,
    ticks: u32,
    bytes: usize,
}

/// Returns the part of the budget from which a request of this size gets its memory. A reservation can't move
/// between parts.
fn budget_part(bytes: usize) -> Use {
    if bytes <= MAX_SMALL_BYTES { Use::SmallRequests } else { Use::Requests }
}

/// Resizes a reservation. Returns false if the budget has no room for this size within [`MEMORY_TIMEOUT`].
pub(super) async fn resize_patiently(reservation: &mut Reservation, bytes: usize) -> bool {
    reservation.try_resize(bytes) || timeout(MEMORY_TIMEOUT, reservation.resize_async(bytes)).await.is_ok()
}

/// Records that a request was rejected for lack of memory, and returns the error response.
pub(super) fn refuse_for_memory(app: &App, detail: &str) -> ApiError {
    count_refusal(app);
    memory_full(detail)
}

pub(super) fn count_refusal(app: &App) {
    // Relaxed: the counter guards no other data.
    app.counters.refused_for_memory.fetch_add(1, Ordering::Relaxed);
    app.memory.note_shortage(Use::Requests);
}

pub(super) fn memory_full(detail: &str) -> ApiError {
    ApiError::later(detail)
        .code(Code::MemoryFull)
        .help("retry later; if this persists, raise `server.memory`")
}

impl<'a> BodyMemory<'a> {
    pub(super) fn new(app: &'a App, pipeline: &'a str, client_address: ClientAddress) -> Self {
        Self {
            app,
            pipeline,
            client_address,
            bytes: 0,
            reservation: None,
            pace: Pace::default(),
            decompression: None,
        }
    }

    /// Makes all reads return the decompressed body, so that limits apply after decompression. Pass `None` if
    /// the body isn't compressed.
    pub(super) fn decompressing(self, decompressor: Option<Box<BodyDecompressor>>) -> Self {
        let reserve =
            |decompressor| Decompression { decompressor, reservation: self.account().empty(Use::Requests) };
        Self { decompression: decompressor.map(reserve), ..self }
    }

    pub(super) fn into_reservation(self) -> Option<Reservation> {
        self.reservation
    }

    pub(super) fn account(&self) -> Account {
        self.app.memory.account(self.pipeline).with_client(self.client_address.ip)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the most memory that one request can get: three quarters of the server's memory budget.
    pub(super) fn max_bytes(&self) -> usize {
        // `share` is what all large requests together normally get. A single request may exceed it.
        let quarter_of_budget = self.account().share(Use::Requests) / 2;
        quarter_of_budget.saturating_mul(3)
    }

    pub(super) fn too_large(&self) -> ApiError {
        let detail = format!("the request needs more than {} MiB of memory", self.max_bytes() >> 20);
        let help = "send a line for each event as application/x-ndjson, or raise `server.memory`";
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail).help(help)
    }

    /// Sets the memory that is counted for this request to `bytes`, without waiting, even if the budget has
    /// no room. Use this to shrink, and for memory that is already allocated.
    pub(super) fn charge_total(&mut self, bytes: usize) {
        if bytes <= FREE_BYTES {
            self.reservation = None;
        } else if self.stays_in_budget_part(bytes)
            && let Some(held) = &mut self.reservation
        {
            held.resize(bytes);
        } else {
            self.reservation = Some(self.account().charge(budget_part(bytes), bytes));
        }
        self.bytes = bytes;
    }

    /// Whether the request still uses the same part of the budget if its size changes to `bytes`.
    fn stays_in_budget_part(&self, bytes: usize) -> bool {
        budget_part(bytes) == budget_part(self.bytes)
    }

    /// Sets the memory that is counted for this request to `bytes`. If that needs more memory, this waits
    /// until the budget has room, and fails if it gets none.
    pub(super) async fn reserve_total(&mut self, bytes: usize) -> Result {
        // Shrinking needs no wait. Nor do the first `FREE_BYTES`, which the connection has already reserved.
        if bytes <= self.bytes || bytes <= FREE_BYTES {
            self.charge_total(bytes);
            return Ok(());
        }
        // Box this future, so that the futures of all small requests stay small.
        Box::pin(self.grow(bytes)).await
    }

    async fn grow(&mut self, bytes: usize) -> Result {
        // No request can get more than `max_bytes`, so waiting would be useless.
        if bytes > MAX_SMALL_BYTES && bytes > self.max_bytes() {
            return Err(self.too_large());
        }
        let mut reservation = if self.stays_in_budget_part(bytes)
            && let Some(held) = self.reservation.take()
        {
            held
        } else {
            self.account().empty(budget_part(bytes))
        };
        if !resize_patiently(&mut reservation, bytes).await {
            self.charge_total(0);
            return Err(refuse_for_memory(self.app, "the server has no memory for this request now"));
        }
        self.reservation = Some(reservation);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the next chunk of a body, or `None` at its end. No data is lost if the future is dropped.
    /// Fails if the client sends nothing for as long as `read_timeout`.
    pub(super) async fn next_chunk(
        &mut self,
        body: &mut Body,
        read_timeout: Duration,
    ) -> Result<Option<Bytes>> {
        if self.decompression.is_none() {
            return self.receive_at_pace(body, read_timeout).await;
        }
        // Box this future, so that the futures of all other requests stay small.
        Box::pin(self.decompress(body, read_timeout)).await
    }

    async fn decompress(&mut self, body: &mut Body, read_timeout: Duration) -> Result<Option<Bytes>> {
        loop {
            // A few compressed bytes can take much CPU time, so let other requests run between the steps.
            tokio::task::coop::consume_budget().await;
            self.reserve_for_decompression().await?;
            let Some(decompression) = &mut self.decompression else { return Ok(None) };
            let settings = self.app.settings();
            // `step` refuses a body that expands too much, unless the output stays within this size.
            let always_allowed_bytes = settings.limits.max_request.0;
            match decompression.decompressor.step(always_allowed_bytes)? {
                Step::Output(chunk) if chunk.is_empty() => {}
                Step::Output(chunk) => {
                    // Decompressed bytes fill the reserved memory too, so they count towards the client's
                    // pace.
                    self.pace.bytes += chunk.len();
                    return Ok(Some(chunk));
                }
                Step::End => {
                    self.decompression = None;
                    return Ok(None);
                }
                Step::NeedsInput => {
                    let chunk = self.receive_at_pace(body, read_timeout).await?;
                    if let Some(decompression) = &mut self.decompression {
                        decompression.decompressor.push(chunk);
                    }
                }
            }
        }
    }

    /// Waits for the memory that the decompressor needs for its next step. Fails at once if that is more than
    /// this request can still get.
    async fn reserve_for_decompression(&mut self) -> Result {
        let available = self.max_bytes().saturating_sub(self.bytes);
        let Some(Decompression { decompressor, reservation }) = &mut self.decompression else {
            return Ok(());
        };
        let needed = decompressor.needed_bytes();
        if needed <= reservation.bytes() {
            return Ok(());
        }
        if needed > available {
            return Err(self.too_large().help("compress with a smaller window, or raise `server.memory`"));
        }
        if !resize_patiently(reservation, needed).await {
            let detail = "the server has no memory to decompress this request now";
            return Err(refuse_for_memory(self.app, detail));
        }
        Ok(())
    }

    /// Returns the next chunk without decompressing it, or `None` at the body's end. A slow sender is refused
    /// if it holds memory that other requests are waiting for.
    async fn receive_at_pace(&mut self, body: &mut Body, read_timeout: Duration) -> Result<Option<Bytes>> {
        let for_decompressor = self.decompression.as_ref().map(|decompression| &decompression.reservation);
        // Both reservations have the same account.
        let Some(any_reservation) = self.reservation.as_ref().or(for_decompressor) else {
            // A request without a reservation keeps nobody waiting, so only `read_timeout` applies.
            return next_raw_chunk(body, read_timeout).await;
        };
        let decompressor_bytes = for_decompressor.map_or(0, Reservation::bytes);
        let held_bytes = self.bytes + decompressor_bytes;
        let chunk = tokio::select! {
            biased;
            chunk = next_raw_chunk(body, read_timeout) => chunk?,
            () = self.pace.until_too_slow(held_bytes, any_reservation.account()) => {
                let detail = "the request arrives too slowly, and other requests need its memory";
                return Err(refuse_for_memory(self.app, detail));
            }
        };
        self.pace.bytes += chunk.as_ref().map_or(0, Bytes::len);
        Ok(chunk)
    }

    /// Reads a whole body of at most `limit` bytes. Returns `None` if the body is larger.
    pub(super) async fn read(&mut self, mut body: Body, limit: u64) -> Result<Option<Bytes>> {
        let to_usize = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let content_length = body.size_hint().exact().map(to_usize);
        let limit = to_usize(limit);
        let read_timeout = self.app.settings().limits.read_timeout.0;
        // Compression can make data slightly larger, but never twice as large. So a body of more than twice
        // the limit is too large, whether it is compressed or not.
        if content_length.is_some_and(|bytes| bytes / 2 > limit) {
            return Ok(None);
        }
        // The length of a compressed body says nothing about the size of its contents.
        let total_bytes = if self.decompression.is_some() { None } else { content_length };
        let will_exceed_limit = total_bytes.is_some_and(|bytes| bytes > limit);
        let mut whole = Vec::new();
        while let Some(chunk) = self.next_chunk(&mut body, read_timeout).await? {
            let received = whole.len() + chunk.len();
            if will_exceed_limit || received > limit {
                return Ok(None);
            }
            // Most bodies arrive in one chunk, which needs no joining. Reserve `COPIES` times its size all
            // the same, because encoding its events later makes another copy.
            if total_bytes == Some(chunk.len()) {
                self.reserve_total(COPIES * received).await?;
                return Ok(Some(chunk));
            }
            if received > whole.capacity() {
                let capacity = self.next_capacity(received, total_bytes, limit);
                self.reserve_total(COPIES * capacity).await?;
                whole.reserve_exact(capacity - whole.len());
            }
            whole.extend_from_slice(&chunk);
        }
        whole.shrink_to_fit();
        self.charge_total(COPIES * whole.len());
        Ok(Some(whole.into()))
    }

    /// Returns the new size of a body's buffer, once `received` bytes no longer fit. `total_bytes` is the
    /// size of the whole body, if that is known.
    fn next_capacity(&self, received: usize, total_bytes: Option<usize>, limit: usize) -> usize {
        let doubled = received.next_power_of_two();
        let capacity = match total_bytes {
            // Reserve the whole body at once. If large bodies grew in steps, they could fill the budget while
            // none of them has the memory to finish.
            Some(total_bytes) if received > MAX_PIECEMEAL_BYTES => total_bytes,
            Some(total_bytes) => doubled.min(total_bytes),
            None => {
                // Don't double beyond what one request can get. The reservation would fail, although the
                // whole body may still fit.
                let largest_affordable = self.max_bytes() / COPIES;
                doubled.min(limit).min(largest_affordable)
            }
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
    /// Completes once a client sends its body too slowly while other requests are waiting for memory.
    /// `held_bytes` is the memory that the client's request has reserved.
    async fn until_too_slow(&mut self, held_bytes: usize, account: &Account) {
        // A request reserves `COPIES` times the size of its body.
        let body_bytes = held_bytes / COPIES;
        let min_bytes_per_period = body_bytes / MAX_PERIODS;
        loop {
            if self.finish_period().await < min_bytes_per_period
                && account.is_contended(budget_part(held_bytes))
            {
                return;
            }
        }
    }

    /// Waits for the end of the current period, and returns the number of bytes that arrived in it. If this
    /// future is dropped, the next call continues the same period.
    async fn finish_period(&mut self) -> usize {
        let timer = self.timer.get_or_insert_with(|| {
            let mut timer = interval_at(Instant::now() + TICK, TICK);
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
            timer
        });
        while self.ticks < TICKS_PER_PERIOD {
            timer.tick().await;
            self.ticks += 1;
        }
        self.ticks = 0;
        std::mem::take(&mut self.bytes)
    }
}

/// Checks a small compressed body for damage, by decompressing it once. Returns the body, still compressed.
///
/// The checksum comes at the end of the body. A caller that publishes while it decompresses would otherwise
/// find the damage only after it has stored damaged events.
///
/// A body that is uncompressed, large or of unknown length is returned unchecked.
pub(super) async fn verify_compression(
    app: &App,
    pipeline: &str,
    client_address: ClientAddress,
    headers: &HeaderMap,
    body: Body,
) -> Result<Body> {
    let Some(decompressor) = BodyDecompressor::of(headers)? else { return Ok(body) };
    if body.size_hint().exact().is_none_or(|bytes| bytes > MAX_VERIFIED_BYTES) {
        return Ok(body);
    }
    let mut memory = BodyMemory::new(app, pipeline, client_address);
    let compressed = memory.read(body, MAX_VERIFIED_BYTES).await?.expect("the declared length is small");
    // `read` has reserved twice the body's size, to leave room for encoding its events. Compressed bytes
    // aren't encoded, so release that room.
    memory.charge_total(compressed.len());
    let mut check = BodyMemory::new(app, pipeline, client_address).decompressing(Some(decompressor));
    let mut body = Body::from(compressed.clone());
    let read_timeout = app.settings().limits.read_timeout.0;
    // Read the body to its end, only to see whether that fails.
    while check.next_chunk(&mut body, read_timeout).await?.is_some() {}
    Ok(memory.attach_to(compressed).into())
}

/// Reads a whole request, up to `server.limits.max_request`.
pub(super) async fn read_all<'a>(
    app: &'a App,
    pipeline: &'a str,
    client_address: ClientAddress,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Bytes, BodyMemory<'a>)> {
    let mut memory =
        BodyMemory::new(app, pipeline, client_address).decompressing(BodyDecompressor::of(headers)?);
    let max_bytes = app.settings().limits.max_request.0;
    let body = memory.read(body, max_bytes).await?.ok_or_else(|| {
        let help = "send a line for each event as application/x-ndjson, which has no limit";
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the request has more than {max_bytes} bytes"))
            .help(help)
    })?;
    Ok((body, memory))
}

/// Returns the next chunk of a request's body, or `None` at its end. Fails if the client sends nothing for as
/// long as `read_timeout`.
async fn next_raw_chunk(body: &mut Body, read_timeout: Duration) -> Result<Option<Bytes>> {
    if body.is_end_stream() {
        return Ok(None);
    }
    while let Some(frame) = next_frame(body, read_timeout).await? {
        // A frame without data holds trailers, and is skipped.
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Returns the next frame of a body, or `None` at its end. Fails if none arrives within `read_timeout`, or if
/// the request is interrupted.
async fn next_frame(body: &mut Body, read_timeout: Duration) -> Result<Option<Frame<Bytes>>> {
    // Most frames are already available, and need no timer.
    let next = match body.frame().now_or_never() {
        Some(available) => available,
        None => timeout(read_timeout, body.frame()).await.map_err(|_| {
            let detail = format!("no data has arrived for {} seconds", read_timeout.as_secs());
            ApiError::new(StatusCode::REQUEST_TIMEOUT, detail)
        })?,
    };
    next.transpose().map_err(|error| ApiError::bad_request(format!("the request was interrupted: {error}")))
}

/// Reserves memory for forwarding a request to the leader, which needs a connection and its buffers. Returns
/// a `body` that holds the reservation until it has been sent.
pub(super) fn reserve_forwarded(app: &App, client_address: ClientAddress, body: Body) -> Result<Body> {
    let body_bytes = body.size_hint().exact().unwrap_or(u64::MAX);
    // The body is streamed, so count at most `MAX_SMALL_BYTES` of it, even if its length is unknown.
    let buffered_bytes = body_bytes.min(MAX_SMALL_BYTES as u64) as usize;
    let reserved =
        app.memory.client(client_address.ip).try_reserve(Use::Connections, CONNECTION_BYTES + buffered_bytes);
    let detail = "the server has no memory to forward this request now";
    let reservation = reserved.ok_or_else(|| refuse_for_memory(app, detail))?;
    // Move the reservation into a closure, so that it lives as long as the body. `map_err` serves only to
    // hold that closure: unlike other adapters, it preserves the body's length.
    Ok(Body::new(body.map_err(move |error| {
        let _held = &reservation;
        error
    })))
}

/// Counts a complete response against the budget until the client has received it. Small responses, and those
/// of unknown length, aren't counted. If the budget has no room, an error response is sent instead. So use
/// this only for requests without side effects.
pub(super) async fn reserve_response(
    app: &App,
    client_address: ClientAddress,
    response: Response,
) -> Response {
    let bytes = match response.body().size_hint().exact() {
        Some(bytes) if bytes > MAX_PIECEMEAL_BYTES as u64 => bytes,
        _ => return response,
    };
    let Some(reservation) = app.memory.client(client_address.ip).try_reserve(Use::Requests, bytes as usize)
    else {
        return refuse_for_memory(app, "the server has no memory for this response now").into_response();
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
    // The response's body drops `reserved` once it is sent, which the connection sees through this weak
    // reference.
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
    /// Completes if the client is too slow to receive the response. The caller must then close the
    /// connection. Once the response is sent, this never completes.
    pub(super) async fn stalled(self, timeout: Duration) {
        let started = Instant::now();
        loop {
            tokio::time::sleep(SEND_TIMEOUT).await;
            let is_sent = self.body.strong_count() == 0;
            if is_sent {
                return std::future::pending().await;
            }
            // The client normally has until `timeout`. But the body holds memory, so give up early if other
            // requests are waiting for memory.
            if started.elapsed() >= timeout || self.account.is_contended(Use::Requests) {
                return;
            }
        }
    }
}
