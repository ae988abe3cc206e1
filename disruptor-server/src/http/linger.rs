//! Closes a connection whose client is still sending, without destroying the response.
//!
//! Closing a socket with unread input resets the connection. Many clients send the whole body before they
//! read, and would see only that reset. So the server first closes its sending side, and discards input for a
//! while (RFC 9112, section 9.6).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::socket::Socket;
use crate::app::App;

/// A client that is silent for this long has finished sending.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The limits for silence and for the whole wait while the server stops.
const STOPPING_IDLE_TIMEOUT: Duration = Duration::from_millis(250);
const STOPPING_TIMEOUT: Duration = Duration::from_secs(2);

const READ_BYTES: usize = 16 << 10;

/// Whether a connection's latest request has input that hasn't been read.
#[derive(Clone, Default)]
pub(super) struct Unread(Arc<AtomicBool>);

impl Unread {
    pub(super) fn get(&self) -> bool {
        // Relaxed: the flag guards no other data.
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn set(&self, is_unread: bool) {
        // Relaxed: as above.
        self.0.store(is_unread, Ordering::Relaxed);
    }

    /// Sets the flag until this body has been read to its end.
    pub(super) fn watch(&self, body: Incoming) -> Body {
        self.set(!body.is_end_stream());
        Body::new(Watched { body, unread: self.clone() })
    }
}

struct Watched {
    body: Incoming,
    unread: Unread,
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() || self.body.is_end_stream() {
            self.unread.set(false);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Discards input until the client closes or falls silent, and at most for `server.limits.read_timeout`.
pub(super) async fn discard_input(mut socket: Socket, app: &App) {
    // An error means that the client has already disconnected, which the first read reports too.
    let _ = socket.shutdown().await;
    let (mut stops, limit) = (app.stops(), app.settings().limits.pause.0);
    tokio::select! {
        _ = timeout(limit, read_until_silent(&mut socket, IDLE_TIMEOUT)) => return,
        _ = stops.wait_for(|stops| *stops) => {}
    }
    let _ = timeout(STOPPING_TIMEOUT, read_until_silent(&mut socket, STOPPING_IDLE_TIMEOUT)).await;
}

async fn read_until_silent(socket: &mut Socket, silence: Duration) {
    let mut buffer = vec![0; READ_BYTES];
    while let Ok(Ok(1..)) = timeout(silence, socket.read(&mut buffer)).await {}
}
