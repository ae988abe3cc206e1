//! The state that a handler shares with the task that serves its connection.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::io::{AsyncBufRead, AsyncRead, BufReader, ReadBuf};
use tokio::sync::oneshot;

use crate::util::lock;

/// The connection of a request. While any clone exists, the connection counts as open and a shutdown waits
/// for it. This matters because a WebSocket outlives its request.
#[derive(Clone, Debug)]
pub(super) struct Connection(Arc<State>);

#[derive(Debug)]
struct State {
    ends_when_closed: AtomicBool,
    _is_open: oneshot::Sender<()>,
}

impl Connection {
    /// Returns a connection, and a receiver that completes when the connection's last clone is dropped.
    pub(super) fn new() -> (Self, oneshot::Receiver<()>) {
        let (is_open, ended) = oneshot::channel();
        (Self(Arc::new(State { ends_when_closed: AtomicBool::new(false), _is_open: is_open })), ended)
    }

    /// Ends the current response when the client closes its sending side. Other responses are sent to
    /// completion, but a follower's response never completes.
    pub(super) fn end_when_closed(&self) {
        // Relaxed: only the connection's task uses the flag.
        self.0.ends_when_closed.store(true, Ordering::Relaxed);
    }

    pub(super) fn begin_request(&self) {
        // Relaxed: as above.
        self.0.ends_when_closed.store(false, Ordering::Relaxed);
    }

    /// Whether the client of an endless response has disconnected. If it hasn't, the task will be woken when
    /// the client disconnects.
    pub(super) fn is_abandoned<R: AsyncRead + Unpin>(
        &self,
        input: &Input<R>,
        context: &mut Context<'_>,
    ) -> bool {
        // Relaxed: as above.
        self.0.ends_when_closed.load(Ordering::Relaxed)
            && matches!(Pin::new(&mut *lock(&input.0)).poll_fill_buf(context), Poll::Ready(Ok([]) | Err(_)))
    }
}

/// The receiving side of a connection. It can be checked for EOF while hyper owns a clone.
pub(super) struct Input<R>(Arc<Mutex<BufReader<R>>>);

impl<R: AsyncRead> Input<R> {
    pub(super) fn new(reader: R) -> Self {
        // Detecting EOF needs only a one-byte buffer, and larger reads bypass the buffer.
        Self(Arc::new(Mutex::new(BufReader::with_capacity(1, reader))))
    }
}

impl<R> Clone for Input<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Input<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_read(context, into)
    }
}
