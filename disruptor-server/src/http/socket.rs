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

    /// Waits until the socket is writable, and estimates how many bytes the kernel will accept, up to
    /// `max_bytes`. If the caller wrote more, the rest would stay in hyper's buffers while the client stalls.
    pub(super) fn poll_room(&self, context: &mut Context<'_>, max_bytes: usize) -> Poll<usize> {
        let stream = lock(&self.0);
        let options = SockRef::from(&*stream);
        // Limit the unsent bytes, so that a stalled client can't tie up much of the kernel's memory. Double
        // the limit, because Linux reports the socket as writable only while less than half of it is unsent.
        #[cfg(target_os = "linux")]
        let _ = options.set_tcp_notsent_lowat(u32::try_from(2 * max_bytes).unwrap_or(u32::MAX));
        // Tokio considers a socket writable until a write has blocked, so ask the kernel.
        let no_wait = Timespec::default();
        let check_writable = || match poll(&mut [PollFd::new(&*stream, PollFlags::OUT)], Some(&no_wait)) {
            Ok(0) => Err(ErrorKind::WouldBlock.into()),
            // If `poll` fails, treat the socket as writable. The next write then reports any error.
            _ => Ok(()),
        };
        while ready!(stream.poll_write_ready(context)).is_ok() {
            // If the check fails, `try_io` clears tokio's readiness, so that the next poll waits.
            if stream.try_io(Interest::WRITABLE, check_writable).is_ok() {
                break;
            }
        }
        // Linux reports a socket as writable when at least a third of its send buffer is free. Assume only a
        // quarter, because the kernel's own bookkeeping uses part of that space.
        let room = options.send_buffer_size().map_or(0, |bytes| bytes / 4);
        Poll::Ready(room.min(max_bytes).max(MIN_ROOM_BYTES))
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
