//! The state that a handler shares with the task that serves its connection.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use disruptor_engine::memory::{Account, Reservation, Use};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, BufReader, ReadBuf, Take};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::socket::Socket;
use crate::util::lock;

/// The memory of a connection: its task, the first buffers of hyper or of a WebSocket, and a small request.
pub(super) const CONNECTION_BYTES: usize = 26 << 10;

/// The size of hyper's first read buffer. Hyper doubles the buffer whenever a read fills it.
const FIRST_BUFFER_BYTES: usize = 8 << 10;

/// From this size on, an incomplete request head needs a reservation of its own.
const LONG_HEAD_BYTES: usize = 2 * FIRST_BUFFER_BYTES;

/// The read buffer stops growing at this size.
const MAX_BUFFER_BYTES: usize = 512 << 10;

/// The connection of a request. While any clone exists, the connection counts as open and a shutdown waits
/// for it. This matters because a WebSocket outlives its request.
#[derive(Clone, Debug)]
pub(super) struct Connection(Arc<State>);

#[derive(Debug)]
struct State {
    socket: Socket,
    ends_when_closed: AtomicBool,
    /// The task that closes the socket if the current request loses its permission. Dropping the set ends it.
    closer: Mutex<Option<JoinSet<()>>>,
    _is_open: oneshot::Sender<()>,
}

impl Connection {
    /// Returns a connection, and a receiver that completes when the connection's last clone is dropped.
    pub(super) fn new(socket: Socket) -> (Self, oneshot::Receiver<()>) {
        let (is_open, ended) = oneshot::channel();
        let state = State {
            socket,
            ends_when_closed: AtomicBool::new(false),
            closer: Mutex::default(),
            _is_open: is_open,
        };
        (Self(Arc::new(state)), ended)
    }

    pub(super) fn socket(&self) -> &Socket {
        &self.0.socket
    }

    /// Makes the current response end when the client closes its sending side. This is for responses that
    /// follow a stream or wait for events, which may never complete. Other responses are sent to completion.
    pub(super) fn end_when_closed(&self) {
        // Relaxed: only the connection's task uses the flag.
        self.0.ends_when_closed.store(true, Ordering::Relaxed);
    }

    /// Cancels the task that would close the socket if a request lost its permission. Call this once that
    /// request is over, because a proxy may reuse the connection for requests with other tokens.
    pub(super) fn cancel_close_on_revocation(&self) {
        *lock(&self.0.closer) = None;
    }

    /// Closes the socket when `revocation` completes, unless the current request has ended by then.
    pub(super) fn close_on_revocation(&self, revocation: impl Future<Output = ()> + Send + 'static) {
        let socket = self.0.socket.clone();
        // When the request ends, `cancel_close_on_revocation` drops this `JoinSet`, which cancels the task.
        let mut closer = lock(&self.0.closer);
        let tasks = closer.insert(JoinSet::new());
        tasks.spawn(async move {
            revocation.await;
            socket.close();
        });
    }

    /// Cancels what the previous request has set with `close_on_revocation` and `end_when_closed`.
    pub(super) fn reset_close_conditions(&self) {
        self.cancel_close_on_revocation();
        // Relaxed: only the connection's task uses the flag.
        self.0.ends_when_closed.store(false, Ordering::Relaxed);
    }

    /// Whether the client has disconnected during a response that called `end_when_closed`. If the client is
    /// still there, this registers the task to be woken when the socket becomes readable.
    pub(super) fn is_abandoned<R: AsyncRead + Unpin>(
        &self,
        input: &Input<R>,
        context: &mut Context<'_>,
    ) -> bool {
        // Relaxed: only the connection's task uses the flag.
        if !self.0.ends_when_closed.load(Ordering::Relaxed) {
            return false;
        }
        let mut metered = lock(&input.0);
        // Look at the next byte without consuming it. An empty result means EOF.
        matches!(Pin::new(&mut metered.reader).poll_fill_buf(context), Poll::Ready(Ok([]) | Err(_)))
    }
}

/// The receiving side of a connection. It can be checked for EOF while hyper owns a clone.
pub(super) struct Input<R>(Arc<Mutex<Metered<R>>>);

/// Keeps hyper's read buffer within the memory budget.
struct Metered<R> {
    /// Hyper doubles its read buffer whenever a read fills it. This reader therefore caps each read just
    /// below the buffer's size, unless `buffer_memory` covers the doubled buffer.
    reader: BufReader<Take<R>>,
    buffer_memory: Reservation,
    /// The number of bytes of an incomplete request head, or `None` while a request is being served.
    head_bytes: Option<usize>,
    head_memory: Reservation,
}

impl<R: AsyncRead> Metered<R> {
    /// Returns the limit for one read: one byte less than the memory reserved for hyper's read buffer. Hyper
    /// doubles its buffer when a read fills it, so this limit keeps the buffer within the reservation.
    fn max_read_bytes(&self) -> usize {
        self.buffer_memory.bytes().max(FIRST_BUFFER_BYTES) - 1
    }

    /// Updates the reservations after a read of `bytes` bytes, and limits the next read to the reserved
    /// buffer. Fails if the budget has no room for a long request head.
    fn account_for_read(&mut self, bytes: usize) -> io::Result<()> {
        // A read that reaches the limit suggests that more input is waiting, so larger reads would help.
        if bytes == self.max_read_bytes() {
            let buffer_bytes = self.buffer_memory.bytes().max(FIRST_BUFFER_BYTES);
            // If the budget has no room, the connection continues with small reads.
            let _ = self.buffer_memory.try_resize((4 * buffer_bytes).min(MAX_BUFFER_BYTES));
        }
        // `Take` limits the total of all reads. Setting its limit after each read makes it a limit per read.
        let next_limit = self.max_read_bytes() as u64;
        self.reader.get_mut().set_limit(next_limit);

        let Some(earlier_bytes) = self.head_bytes else { return Ok(()) };
        self.head_bytes = Some(earlier_bytes + bytes);
        // The latest read might hold the end of the head and then a body. Only `earlier_bytes` are sure to
        // belong to the head, so they alone decide whether it is long.
        if earlier_bytes < LONG_HEAD_BYTES {
            return Ok(());
        }
        // Hyper keeps the incomplete head in a buffer that grows by doubling, so reserve twice its size.
        if self.head_memory.try_resize(2 * earlier_bytes) {
            Ok(())
        } else {
            Err(io::ErrorKind::OutOfMemory.into())
        }
    }
}

impl<R: AsyncRead> Input<R> {
    /// Wraps the `reader` that hyper reads from. Larger read buffers and long request heads are charged to
    /// `account`.
    pub(super) fn new(reader: R, account: &Account) -> Self {
        // Hyper doubles its buffer whenever a read fills it, so read one byte less than the buffer holds.
        let max_first_read = FIRST_BUFFER_BYTES as u64 - 1;
        Self(Arc::new(Mutex::new(Metered {
            // The `BufReader` is only there so that `Connection::is_abandoned` can peek at the next byte.
            // With a capacity of 1, it passes hyper's reads straight through.
            reader: BufReader::with_capacity(1, reader.take(max_first_read)),
            buffer_memory: account.empty(Use::Buffers),
            head_bytes: Some(0),
            head_memory: account.empty(Use::SmallRequests),
        })))
    }

    /// Counts the next bytes as the head of a request, and frees the memory of the previous head.
    pub(super) fn start_counting_head(&self) {
        let mut metered = lock(&self.0);
        metered.head_bytes = Some(0);
        metered.head_memory.resize(0);
    }

    /// Stops counting incoming bytes as part of a request head, and frees the memory that was reserved for
    /// the head. The request's handler counts the memory of the body.
    pub(super) fn stop_counting_head(&self) {
        let mut metered = lock(&self.0);
        metered.head_bytes = None;
        metered.head_memory.resize(0);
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
        let mut metered = lock(&self.0);
        let before = into.filled().len();
        ready!(Pin::new(&mut metered.reader).poll_read(context, into))?;
        Poll::Ready(metered.account_for_read(into.filled().len() - before))
    }
}
