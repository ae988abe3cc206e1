//! Closes a connection whose client is still sending, without destroying the response.
//!
//! Closing a socket with unread input resets the connection. Many clients send the whole body before they
//! read, and would see only that reset. So the server first closes its sending side, and discards input for a
//! while (RFC 9112, section 9.6).

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::app::App;
use crate::http::socket::Socket;
use crate::util::lock;

/// A client that is silent for this long has finished sending.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits for silence and for the whole wait while the server stops.
const STOPPING_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
const STOPPING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a response waits for the rest of a small body that nobody wants.
const SKIP_TIMEOUT: Duration = Duration::from_millis(250);

const READ_BYTES: usize = 16 << 10;

/// Whether a connection's latest request has input that hasn't been read.
#[derive(Clone, Default)]
pub(super) struct Unread(Arc<State>);

#[derive(Default)]
struct State {
    is_unread: AtomicBool,
    /// The body that a handler has dropped before its end.
    dropped: Mutex<Option<Incoming>>,
}

impl Unread {
    /// Whether some input of the connection's latest request hasn't been read.
    pub(super) fn exists(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.is_unread.load(Ordering::Relaxed)
    }

    pub(super) fn mark(&self) {
        self.set(true);
    }

    pub(super) fn clear(&self) {
        self.set(false);
    }

    fn set(&self, is_unread: bool) {
        // Relaxed: the flag guards no other data.
        self.0.is_unread.store(is_unread, Ordering::Relaxed);
    }

    /// Wraps a request's body, so that `self` reports unread input until the body is read to its end.
    ///
    /// `may_skip` matters if the handler drops the body early. If true, the rest of the body is kept for
    /// [`take_dropped`](Self::take_dropped), so that the server can read and discard it.
    pub(super) fn watch(&self, body: Incoming, may_skip: bool) -> Body {
        self.set(!body.is_end_stream());
        Body::new(Watched { body: Some(body), may_skip, unread_input: self.clone() })
    }

    /// Returns the rest of a body that its handler has dropped unfinished, if the server may skip that rest.
    pub(super) fn take_dropped(&self) -> Option<Incoming> {
        lock(&self.0.dropped).take()
    }

    /// Reads and discards the rest of a body, and then clears the flag for unread input. The connection can
    /// then serve another request. Gives up after an error, or if nothing arrives for `SKIP_TIMEOUT`.
    pub(super) async fn skip(&self, mut body: Incoming) {
        while let Ok(frame) = timeout(SKIP_TIMEOUT, body.frame()).await {
            match frame {
                Some(Ok(_)) => {}
                Some(Err(_)) => return,
                None => return self.clear(),
            }
        }
    }
}

/// A request's body that clears `unread_input` once it has been read to its end.
struct Watched {
    /// `None` only while this is dropped.
    body: Option<Incoming>,
    may_skip: bool,
    unread_input: Unread,
}

impl Drop for Watched {
    fn drop(&mut self) {
        // If the handler drops the body before its end, keep the rest for `take_dropped`. The server then
        // reads and discards the rest, so that the connection can serve another request.
        if self.may_skip && self.unread_input.exists() {
            *lock(&self.unread_input.0.dropped) = self.body.take();
        }
    }
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        // Check `is_end_stream` too, because the reader may stop after the last frame and never get `None`.
        if frame.is_none() || self.is_end_stream() {
            self.unread_input.clear();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

/// Closes the socket's sending side, and discards input until the client closes or falls silent. That lasts
/// at most `server.limits.read_timeout`. Once the server stops, shorter limits apply instead.
pub(super) async fn discard_input(mut socket: Socket, app: &App) {
    // An error means that the client has already disconnected, which the first read reports too.
    let _ = socket.shutdown().await;
    let mut stops = app.stops();
    let read_timeout = app.settings().limits.read_timeout.0;
    tokio::select! {
        _ = timeout(read_timeout, read_until_silent(&mut socket, IDLE_TIMEOUT)) => return,
        _ = stops.wait_for(|is_stopping| *is_stopping) => {}
    }
    // The server is stopping.
    let _ = timeout(STOPPING_TIMEOUT, read_until_silent(&mut socket, STOPPING_IDLE_TIMEOUT)).await;
}

/// Discards input until the client closes, a read fails, or nothing arrives for `silence`.
async fn read_until_silent(socket: &mut Socket, silence: Duration) {
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(Ok(1..)) = timeout(silence, socket.read(&mut buffer)).await {}
}
