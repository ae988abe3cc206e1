//! Reads the requests of the fast path into one buffer, within the memory budget.

use std::pin::pin;
use std::task::{Context, Poll};

use axum::body::Bytes;
use axum::http::Request;
use bytes::BytesMut;
use disruptor_engine::memory::{Account, Reservation, Use};
use tokio::io::{AsyncRead, AsyncReadExt};

use super::parse::{MAX_REQUEST_BYTES, take_request};

/// The number of bytes that are read at a time.
const READ_BYTES: usize = 4 << 10;
const MIN_READ_BYTES: usize = 512;

pub(super) struct Parsed {
    pub(super) request: Request<Bytes>,
    /// The size of the whole request.
    pub(super) bytes: usize,
}

/// The receiving side of a connection.
pub(super) struct Input {
    pub(super) buffer: BytesMut,
    /// Whether `buffer` has no complete request.
    pub(super) needs_more_bytes: bool,
    /// A request that waits for the requests before it.
    pub(super) parsed: Option<Parsed>,
    large_buffer_memory: Option<Reservation>,
    /// Whether no more requests for the fast path will arrive. The outstanding responses are then sent, and
    /// hyper gets any unparsed bytes, with the connection.
    pub(super) has_ended: bool,
}

impl Input {
    pub(super) fn new() -> Self {
        Self {
            buffer: BytesMut::new(),
            needs_more_bytes: true,
            parsed: None,
            large_buffer_memory: None,
            has_ended: false,
        }
    }

    /// Reads from the socket into the buffer, and returns whether bytes have arrived. If none have,
    /// either `has_ended` is now true, or the task will be woken when bytes arrive.
    ///
    /// `is_idle` says that no request is in flight. `account` is charged if the buffer must become large.
    pub(super) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        is_idle: bool,
        account: impl Fn() -> Account,
        context: &mut Context<'_>,
    ) -> bool {
        if self.has_ended {
            return false;
        }
        if self.buffer.len() >= READ_BYTES && self.large_buffer_memory.is_none() {
            // The buffer grows by doubling, so it can become twice as large as the request.
            self.large_buffer_memory = account().try_reserve(Use::Buffers, 2 * MAX_REQUEST_BYTES);
            if self.large_buffer_memory.is_none() {
                // The budget has no room. Stop reading, so that hyper takes over and can wait for the memory.
                self.has_ended = true;
                return false;
            }
        }
        // While a request is in flight, its body still occupies a part of the buffer's allocation. Ask for
        // only `MIN_READ_BYTES` in that case, to avoid a new allocation.
        self.buffer.reserve(if is_idle { READ_BYTES } else { MIN_READ_BYTES });
        let Poll::Ready(result) = pin!(stream.read_buf(&mut self.buffer)).poll(context) else { return false };
        self.has_ended = matches!(result, Ok(0) | Err(_));
        !self.has_ended
    }

    /// Moves the first request from `buffer` to `parsed`, if the request is complete.
    pub(super) fn parse(&mut self) {
        let bytes_before = self.buffer.len();
        let taken = take_request(&mut self.buffer);
        // An error means that the fast path can't handle the request. It stays in `buffer`, and the reading
        // ends, so that hyper takes over.
        self.has_ended = taken.is_err();
        let Ok(Some(request)) = taken else {
            self.parsed = None;
            self.needs_more_bytes = true;
            return;
        };
        self.parsed = Some(Parsed { request, bytes: bytes_before - self.buffer.len() });
        // Any remaining bytes may be another complete request.
        self.needs_more_bytes = self.buffer.is_empty();
    }
}
