//! A client's TCP socket, which can tell how many bytes it will accept without blocking.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use crate::util::lock;

/// A writable socket is assumed to accept at least this many bytes.
const MIN_ROOM_BYTES: usize = 4 << 10;

/// A TCP socket that the protocol layers and a response share. Only one task at a time uses it.
#[derive(Clone, Debug)]
pub(super) struct Socket(Arc<Mutex<TcpStream>>);

impl Socket {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self(Arc::new(Mutex::new(stream)))
    }

    /// Shuts down both directions, which ends every task that uses the socket.
    pub(super) fn close(&self) {
        // An error means that the client has already disconnected.
        let _ = SockRef::from(&*lock(&self.0)).shutdown(std::net::Shutdown::Both);
    }

    /// Waits until the socket is writable, and estimates how many bytes the kernel will accept. The estimate
    /// is capped at `max_bytes`, but is never below `MIN_ROOM_BYTES`.
    ///
    /// The caller should write no more than that. Any excess would stay in hyper's buffers while the client
    /// stalls.
    pub(super) fn poll_room(&self, context: &mut Context<'_>, max_bytes: usize) -> Poll<usize> {
        let stream = lock(&self.0);
        #[cfg(target_os = "linux")]
        limit_unsent_bytes(&stream, max_bytes);
        ready!(poll_writable(&stream, context));
        // Linux reports a socket as writable when at least a third of its send buffer is free. Assume only a
        // quarter, because the kernel's own bookkeeping uses part of that space.
        let send_buffer_bytes = SockRef::from(&*stream).send_buffer_size().unwrap_or(0);
        let free_bytes = send_buffer_bytes / 4;
        Poll::Ready(free_bytes.min(max_bytes).max(MIN_ROOM_BYTES))
    }
}

/// Makes the socket writable only while less than `max_bytes` are unsent, so that a stalled client can't tie
/// up much of the kernel's memory.
#[cfg(target_os = "linux")]
fn limit_unsent_bytes(stream: &TcpStream, max_bytes: usize) {
    // Linux reports the socket as writable only while less than half of the limit is unsent, so double it.
    let limit = u32::try_from(2 * max_bytes).unwrap_or(u32::MAX);
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(limit);
}

/// Waits until both tokio and the kernel consider the socket writable, or until tokio reports an error.
fn poll_writable(stream: &TcpStream, context: &mut Context<'_>) -> Poll<()> {
    loop {
        let readiness = ready!(stream.poll_write_ready(context));
        // Tokio considers a socket writable until a write has blocked, so ask the kernel too. If it
        // disagrees, `try_io` clears tokio's readiness, so that the next round waits.
        if readiness.is_err() || stream.try_io(Interest::WRITABLE, || check_writable(stream)).is_ok() {
            return Poll::Ready(());
        }
    }
}

/// Fails with `WouldBlock` if the kernel says that the socket isn't writable now.
fn check_writable(stream: &TcpStream) -> io::Result<()> {
    let no_wait = Timespec::default();
    let ready_sockets = poll(&mut [PollFd::new(stream, PollFlags::OUT)], Some(&no_wait));
    match ready_sockets {
        Ok(0) => Err(ErrorKind::WouldBlock.into()),
        // If `poll` fails, treat the socket as writable. The next write then reports any error.
        _ => Ok(()),
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_read(context, into)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// A TCP socket has no buffer of its own.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_shutdown(context)
    }
}
