//! One open WebSocket. The connection's thread reads and writes it, and a lone caller writes to it.

use std::io::{self, ErrorKind};
use std::sync::Mutex;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mio::{Interest, Poll, Token, Waker};
use tungstenite::{Error, Message, WebSocket};

use super::handshake::Stream;
use super::{Connection, lock};

pub(super) const SOCKET: Token = Token(0);
const WAKER: Token = Token(1);

pub(super) struct Link {
    /// Taken before the connection's state.
    socket: Mutex<Socket>,
    waker: Waker,
}

struct Socket {
    stream: WebSocket<Stream>,
    message: Vec<u8>,
    /// The library takes only owned bytes. It drops them at once, so this buffer is reused.
    owned: BytesMut,
    /// The error of a caller's write, for the thread.
    error: Option<Error>,
}

/// Returns `None` if the socket would block.
fn unless_blocked<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

impl Link {
    pub(super) fn new(mut stream: WebSocket<Stream>, poll: &Poll) -> io::Result<Self> {
        poll.registry().register(stream.get_mut().tcp(), SOCKET, Interest::READABLE | Interest::WRITABLE)?;
        let socket = Mutex::new(Socket { stream, message: Vec::new(), owned: BytesMut::new(), error: None });
        Ok(Self { socket, waker: Waker::new(poll.registry(), WAKER)? })
    }

    /// Makes the link fail once the server's machine hasn't acknowledged our bytes for this long. Only Linux
    /// offers that.
    pub(super) fn limit_retransmissions(&self, limit: Duration) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&*lock(&self.socket).stream.get_mut().tcp())
            .set_tcp_user_timeout(Some(limit))?;
        #[cfg(not(target_os = "linux"))]
        let _ = limit;
        Ok(())
    }

    /// Gives the server's machine some bytes to acknowledge. A pong needs no response, so a busy server can't
    /// be taken for a lost one.
    pub(super) fn queue_pong(&self) {
        self.write(Message::Pong(Bytes::new()));
    }

    /// Adds a message that isn't from the table.
    pub(super) fn queue(&self, message: Vec<u8>) {
        self.write(Message::binary(message));
    }

    /// The next [`send`](Self::send) reports an error.
    fn write(&self, message: Message) {
        let mut socket = lock(&self.socket);
        if let Err(error) = unless_blocked(socket.stream.write(message)) {
            socket.error = Some(error);
        }
    }

    /// Makes the thread look at the table.
    pub(super) fn wake(&self) {
        // After an error, the thread still looks at its next tick.
        let _ = self.waker.wake();
    }

    /// Sends from a caller's thread. Returns false if the connection's thread has to take over.
    pub(super) fn try_send(&self, connection: &Connection) -> bool {
        let Ok(mut socket) = self.socket.try_lock() else { return false };
        let sent = self.send_locked(&mut socket, connection);
        sent.map_err(|error| socket.error = Some(error)) == Ok(true)
    }

    /// Sends the table's unsent requests, as far as the socket takes them.
    pub(super) fn send(&self, connection: &Connection) -> Result<(), Error> {
        self.send_locked(&mut lock(&self.socket), connection).map(drop)
    }

    /// Returns false if the socket is full.
    fn send_locked(&self, socket: &mut Socket, connection: &Connection) -> Result<bool, Error> {
        socket.error.take().map_or(Ok(()), Err)?;
        let mut has_more = true;
        while unless_blocked(socket.stream.flush())?.is_some() {
            if !has_more {
                return Ok(true);
            }
            socket.message.clear();
            has_more = connection.update(|state| {
                // A caller may get here after the thread has moved on to another link.
                state.link.as_deref().is_some_and(|link| std::ptr::eq(link, self))
                    && state.write(&mut socket.message)
            });
            if !socket.message.is_empty() {
                socket.owned.extend_from_slice(&socket.message);
                // The library keeps what the socket doesn't take.
                unless_blocked(socket.stream.write(Message::Binary(socket.owned.split().freeze())))?;
            }
        }
        Ok(false)
    }

    /// Returns the next binary message, or `None` if none has arrived.
    pub(super) fn receive(&self) -> Result<Option<Bytes>, Error> {
        let mut socket = lock(&self.socket);
        loop {
            match unless_blocked(socket.stream.read())? {
                Some(Message::Binary(message)) => return Ok(Some(message)),
                Some(Message::Close(_)) => return Err(Error::ConnectionClosed),
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }

    /// Tells the server that the connection ends, if the socket has room for that.
    pub(super) fn close(&self) {
        let _ = lock(&self.socket).stream.close(None);
    }
}
