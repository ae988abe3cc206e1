//! Receives and sends the messages of a WebSocket within the memory budget, and closes it.
//!
//! A message holds one or more frames of the service's protocol. The WebSocket library, `tungstenite`, gets
//! it in fragments.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use disruptor_api::wire::Frame;
use disruptor_engine::memory::{Reservation, Use};
use futures_util::{SinkExt, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::Frame as Fragment;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::ClientContext;
use crate::http::body::refuse_for_memory;
use crate::http::problem::ApiError;

/// The library clears this many bytes before each read, so a larger buffer would slow down single calls. It
/// is also the largest part of an idle connection's memory.
const READ_BYTES: usize = 8 << 10;

/// A batch of calls or of replies ends at the small size, until the connection has filled such a batch and
/// the budget has room for the large one.
const SMALL_BATCH_BYTES: usize = 4 << 10;
const LARGE_BATCH_BYTES: usize = 128 << 10;

/// The number of buffers of a batch's size: the staged calls, the replies, and two copies of a fragment.
const BATCH_COPIES: usize = 4;

/// The memory that every connection needs in addition to that of an HTTP connection.
pub(super) const BASE_BYTES: usize = READ_BYTES + BATCH_COPIES * SMALL_BATCH_BYTES;

/// Reservations change in steps of this size, so that most batches don't take the budget's lock.
const STEP_BYTES: usize = 32 << 10;

/// The size of a client's ping or pong without its payload.
const CONTROL_HEADER_BYTES: usize = 6;

/// How long a client has to receive the last frames and to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A close code is this plus an HTTP status. Codes from 4000 on belong to applications.
const FIRST_APPLICATION_CLOSE_CODE: u16 = 4000;

/// Why a connection ends.
#[derive(Debug, derive_more::From)]
pub(super) enum End {
    /// The client has closed the connection, or doesn't read.
    Gone,
    Idle,
    #[from]
    Failed(ApiError),
}

impl End {
    pub(super) fn stopping() -> Self {
        ApiError::later("the server is stopping").into()
    }
}

pub(super) struct Socket {
    stream: WebSocketStream<Metered>,
    /// The frames of the next message, of which the library has taken `sent_bytes`.
    outgoing: Vec<u8>,
    sent_bytes: usize,
    /// The library takes only owned bytes. It drops them at once, so this buffer is reused.
    fragment: BytesMut,
    is_flushed: bool,
    /// The number of completed flushes, which rises as the kernel accepts fragments.
    flushes: u64,
    /// The memory for batches of the large size, once the connection has got it.
    large_batch_memory: Option<Reservation>,
    has_small_messages: bool,
    /// Covers what exceeds the batches, such as one large reply.
    excess_memory: Reservation,
}

impl Socket {
    pub(super) async fn new(stream: Upgraded, client_context: &ClientContext) -> Self {
        // With a `write_buffer_size` of 0, tungstenite tries to write each fragment immediately.
        // `max_write_buffer_size` leaves room for one fragment of the largest size, plus control frames.
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BYTES)
            .write_buffer_size(0)
            .max_write_buffer_size(LARGE_BATCH_BYTES + SMALL_BATCH_BYTES)
            .max_frame_size(Some(client_context.max_message_bytes()))
            .max_message_size(Some(client_context.max_message_bytes()));
        let memory = client_context.account.empty(Use::Requests);
        let stream = Metered { stream: TokioIo::new(stream), message_bytes: 0, received_bytes: 0, memory };
        Self {
            stream: WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await,
            outgoing: Vec::new(),
            sent_bytes: 0,
            fragment: BytesMut::new(),
            is_flushed: true,
            flushes: 0,
            large_batch_memory: None,
            has_small_messages: false,
            excess_memory: client_context.account.empty(Use::Requests),
        }
    }

    /// Returns the next binary message.
    pub(super) fn poll_message(
        &mut self,
        client_context: &ClientContext,
        context: &mut Context<'_>,
    ) -> Poll<Result<Bytes, End>> {
        loop {
            match ready!(self.stream.poll_next_unpin(context)) {
                Some(Ok(Message::Binary(message))) => {
                    self.stream.get_mut().message_bytes = 0;
                    return Poll::Ready(Ok(message));
                }
                Some(Ok(control @ (Message::Ping(_) | Message::Pong(_) | Message::Frame(_)))) => {
                    // A control frame isn't part of a message, so its bytes don't count towards one.
                    let bytes = &mut self.stream.get_mut().message_bytes;
                    *bytes = bytes.saturating_sub(CONTROL_HEADER_BYTES + control.len());
                }
                Some(Ok(Message::Text(_))) => return Poll::Ready(Err(refuse_text().into())),
                Some(Ok(Message::Close(_))) | None => return Poll::Ready(Err(End::Gone)),
                Some(Err(error)) => return Poll::Ready(Err(explain_read_error(client_context, error))),
            }
        }
    }

    /// Returns the message to which frames are appended.
    pub(super) fn outgoing(&mut self) -> &mut Vec<u8> {
        &mut self.outgoing
    }

    /// Returns the current size limit of a batch: the calls or replies that the connection handles at once.
    pub(super) fn max_batch_bytes(&self) -> usize {
        if self.large_batch_memory.is_some() { LARGE_BATCH_BYTES } else { SMALL_BATCH_BYTES }
    }

    /// Whether a batch of calls or replies with this many `bytes` is still below its size limit.
    pub(super) fn batch_has_room(&mut self, bytes: usize) -> bool {
        if bytes >= SMALL_BATCH_BYTES && self.large_batch_memory.is_none() {
            self.large_batch_memory =
                self.excess_memory.account().try_reserve(Use::Buffers, BATCH_COPIES * LARGE_BATCH_BYTES);
        }
        bytes < self.max_batch_bytes()
    }

    /// Makes each outgoing message end once it has reached `SMALL_BATCH_BYTES`.
    ///
    /// A client sees only whole messages, so a large one on a slow link would make the server seem silent.
    pub(super) fn keep_messages_small(&mut self) {
        self.has_small_messages = true;
    }

    /// Returns the size from which no more frames are appended to an outgoing message.
    pub(super) fn max_outgoing_bytes(&self) -> usize {
        if self.has_small_messages { SMALL_BATCH_BYTES } else { self.max_batch_bytes() }
    }

    /// Whether more frames may be appended to the outgoing message. This may reserve memory for large
    /// batches.
    pub(super) fn has_room(&mut self) -> bool {
        let bytes = self.outgoing.len();
        if self.has_small_messages { bytes < SMALL_BATCH_BYTES } else { self.batch_has_room(bytes) }
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.stream.get_ref().received_bytes
    }

    /// Charges `outgoing`, and `other_bytes` in the caller's buffers, to the memory budget.
    pub(super) fn charge_buffers(&mut self, other_bytes: usize) {
        // The buffers are already allocated, so charge them even if the budget has no room.
        self.excess_memory.resize(self.excess_bytes(other_bytes));
    }

    /// Like `charge_buffers`, for memory that isn't allocated yet. Returns how many further bytes the
    /// reservations cover, or `None` if the budget has no room.
    pub(super) fn reserve_buffers(&mut self, other_bytes: usize) -> Option<usize> {
        let excess_bytes = self.excess_bytes(other_bytes);
        let spare = excess_bytes + 2 * self.max_batch_bytes() - self.outgoing.capacity() - other_bytes;
        self.excess_memory.try_resize(excess_bytes).then_some(spare)
    }

    fn excess_bytes(&self, other_bytes: usize) -> usize {
        let used = self.outgoing.capacity() + other_bytes;
        // Other reservations already cover two buffers of `max_batch_bytes`: one for calls, one for replies.
        let reserved = 2 * self.max_batch_bytes();
        used.saturating_sub(reserved).next_multiple_of(STEP_BYTES)
    }

    /// Whether this connection holds memory for which other requests are waiting.
    pub(super) fn holds_contended_memory(&self) -> bool {
        // Count only the extra memory for unusually large data, and not the connection's regular buffers.
        let large_reply_bytes = self.excess_memory.bytes();
        let large_message_bytes = self.stream.get_ref().memory.bytes();
        let holds_extra_memory = large_reply_bytes + large_message_bytes > 0;
        holds_extra_memory && self.excess_memory.account().is_contended(Use::Requests)
    }

    /// Whether this connection should close, because other requests need the memory of its receive buffer.
    /// After a large message that buffer never shrinks, so only closing frees it.
    pub(super) fn should_close_to_free_memory(&self) -> bool {
        let Metered { memory, message_bytes, .. } = self.stream.get_ref();
        let has_large_buffer = memory.bytes() > BATCH_COPIES * LARGE_BATCH_BYTES;
        let is_receiving_large_message = *message_bytes > READ_BYTES;
        has_large_buffer && !is_receiving_large_message && self.holds_contended_memory()
    }

    pub(super) fn has_unsent_bytes(&self) -> bool {
        !self.is_flushed || !self.outgoing.is_empty()
    }

    /// Returns a counter that rises as the client takes unsent bytes, or `None` if everything is sent. A
    /// counter that stands still shows that the client doesn't read.
    pub(super) fn sending_progress(&self) -> Option<u64> {
        self.has_unsent_bytes().then_some(self.flushes)
    }

    /// Sends `outgoing` as one message.
    pub(super) fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<(), End>> {
        // Send a large message in fragments, because the WebSocket library's write buffer never shrinks.
        while self.has_unsent_bytes() {
            // Flush the previous fragment and any pongs, so that the library's buffer is empty for the next.
            ready!(self.stream.poll_flush_unpin(context)).map_err(|_| End::Gone)?;
            self.is_flushed = true;
            self.flushes += 1;
            if !self.outgoing.is_empty() {
                self.start_fragment()?;
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Passes the next fragment of `outgoing` to the WebSocket library. Clears `outgoing` after the last one.
    fn start_fragment(&mut self) -> Result<(), End> {
        let start = self.sent_bytes;
        let end = self.outgoing.len().min(start + self.max_batch_bytes());
        let is_last = end == self.outgoing.len();
        self.fragment.extend_from_slice(&self.outgoing[start..end]);
        let opcode = OpCode::Data(if start == 0 { Data::Binary } else { Data::Continue });
        let fragment = Fragment::message(self.fragment.split().freeze(), opcode, is_last);
        self.stream.start_send_unpin(Message::Frame(fragment)).map_err(|_| End::Gone)?;
        self.is_flushed = false;
        if is_last {
            self.sent_bytes = 0;
            self.outgoing.clear();
            self.outgoing.shrink_to(2 * self.max_batch_bytes());
        } else {
            self.sent_bytes = end;
        }
        Ok(())
    }

    /// Tells the client why the connection ends, and closes it.
    pub(super) async fn close(mut self, end: End) {
        // Ignore errors and timeouts, because the connection is dropped next anyway.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.send_close(end)).await;
    }

    /// Sends the remaining frames and a close frame with the reason, and waits for the client to close its
    /// side. If the client is gone, this only flushes.
    async fn send_close(&mut self, end: End) -> Result<(), End> {
        let frame = match end {
            // If the client has sent a close frame, the WebSocket library has queued a response. The flush
            // sends that response.
            End::Gone => return self.stream.flush().await.map_err(|_| End::Gone),
            End::Idle => CloseFrame { code: CloseCode::Normal, reason: "the connection was idle".into() },
            End::Failed(failure) => {
                Frame::Error { problem: failure.to_line().as_bytes() }.encode(&mut self.outgoing);
                let code = CloseCode::from(FIRST_APPLICATION_CLOSE_CODE + failure.status());
                CloseFrame { code, reason: "the last frame has the reason".into() }
            }
        };
        poll_fn(|context| self.poll_send(context)).await?;
        self.stream.send(Message::Close(Some(frame))).await.map_err(|_| End::Gone)?;
        // Read until the client closes. Closing a socket with unread input would reset the connection, and
        // the client might miss the reason.
        self.discard_remaining_input().await.map_err(|_| End::Gone)
    }

    /// Closes the sending side, and discards what arrives until the client has closed its side.
    async fn discard_remaining_input(&mut self) -> io::Result<()> {
        let stream = &mut self.stream.get_mut().stream;
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await?;
        Ok(())
    }
}

fn refuse_text() -> ApiError {
    ApiError::bad_request("the message is text").help("send frames in binary messages")
}

/// Returns why the connection ends after the WebSocket library has failed to receive a message.
fn explain_read_error(client_context: &ClientContext, error: Error) -> End {
    let failure = match error {
        // The client has sent a text message or a close reason that isn't valid UTF-8.
        Error::Utf8(_) => refuse_text(),
        Error::Capacity(_) => {
            let detail = format!("a message has more than {} bytes", client_context.max_message_bytes());
            ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
                .help("keep each message within the size that the welcome names")
        }
        // The underlying stream, `Metered`, returns this error when the memory budget has no room.
        Error::Io(error) if error.kind() == ErrorKind::OutOfMemory => {
            refuse_for_memory(&client_context.app, "the server has no memory for this message now")
        }
        Error::Protocol(error) if error != ProtocolError::ResetWithoutClosingHandshake => {
            ApiError::bad_request(format!("the WebSocket is invalid: {error}"))
                .help("use a WebSocket library that follows RFC 6455")
        }
        // The connection is broken or reset, so the client can't be told a reason.
        _ => return End::Gone,
    };
    End::Failed(failure)
}

/// Reserves memory for a message while it arrives. The library's buffer never shrinks, so neither does the
/// reservation.
struct Metered {
    stream: TokioIo<Upgraded>,
    /// The number of bytes that were read since the last complete message.
    message_bytes: usize,
    received_bytes: u64,
    memory: Reservation,
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        let new_bytes = into.filled().len() - before;
        self.message_bytes += new_bytes;
        self.received_bytes += new_bytes as u64;
        // Memory for the first `READ_BYTES` was reserved when the client connected. The buffer grows by
        // doubling, so it can be twice as large as its contents.
        let needed = (2 * self.message_bytes.saturating_sub(READ_BYTES)).next_multiple_of(STEP_BYTES);
        let has_memory = needed <= self.memory.bytes() || self.memory.try_resize(needed);
        Poll::Ready(if has_memory { Ok(()) } else { Err(ErrorKind::OutOfMemory.into()) })
    }
}

impl AsyncWrite for Metered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
