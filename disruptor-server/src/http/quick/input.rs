//! Reads the requests of the fast path into one buffer, within the memory budget.
//!
//! The fast path serves small requests without hyper. Once its input has *ended*, it sends the outstanding
//! responses. If unparsed bytes remain, it then hands them and the connection to hyper.

use std::pin::pin;
use std::task::{Context, Poll};

use axum::body::Bytes;
use axum::http::Request;
use bytes::{Buf, BytesMut};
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
    pub(super) read: BytesMut,
    /// Whether `read` has no complete request.
    pub(super) needs_more: bool,
    /// A request that waits for the requests before it.
    pub(super) next: Option<Parsed>,
    enlarged: Option<Reservation>,
    /// Whether no more requests for the fast path will arrive.
    pub(super) has_ended: bool,
}

impl Input {
    pub(super) fn new() -> Self {
        Self { read: BytesMut::new(), needs_more: true, next: None, enlarged: None, has_ended: false }
    }

    /// Reads from the socket, and returns whether bytes have arrived. If none have, either `has_ended` is now
    /// true, or the task will be woken when bytes arrive. `is_idle` says that no request is in flight.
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
        // `read` holds the beginning of a request. If that has outgrown one read, the memory budget must
        // cover the larger buffer.
        let needs_large_buffer = self.read.len() >= READ_BYTES;
        if needs_large_buffer && !self.enlarge(account) {
            // Leave the fast path. In hyper, the request can wait for memory, like any large request.
            self.has_ended = true;
            return false;
        }
        // The body of a request in flight is a slice of this buffer's allocation, so `reserve` can't reuse
        // that space. Ask for little room then, to avoid a new allocation.
        self.read.reserve(if is_idle { READ_BYTES } else { MIN_READ_BYTES });
        let Poll::Ready(result) = pin!(stream.read_buf(&mut self.read)).poll(context) else { return false };
        self.has_ended = matches!(result, Ok(0) | Err(_));
        !self.has_ended
    }

    /// Moves the first request to `next`, if it is complete. A request that doesn't suit the fast path stays
    /// in the buffer, and ends the input.
    pub(super) fn parse(&mut self) {
        let before = self.read.len();
        let taken = take_request(&mut self.read);
        self.has_ended = taken.is_err();
        if let Ok(Some(request)) = taken {
            self.next = Some(Parsed { request, bytes: before - self.read.len() });
            // Any remaining bytes may be another complete request.
            self.needs_more = self.read.is_empty();
        } else {
            // The request is incomplete, or doesn't suit the fast path.
            self.next = None;
            self.needs_more = true;
        }
    }

    /// Drops a request of this size from the buffer. The caller has already started it without `parse`.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.read.advance(bytes);
        self.needs_more = self.read.is_empty();
    }

    /// Reserves memory once for a buffer that holds the largest request. Returns false if the budget has no
    /// room.
    fn enlarge(&mut self, account: impl Fn() -> Account) -> bool {
        if self.enlarged.is_none() {
            // The buffer grows by doubling, so it can become twice as large as the request.
            self.enlarged = account().try_reserve(Use::Buffers, 2 * MAX_REQUEST_BYTES);
        }
        self.enlarged.is_some()
    }
}
