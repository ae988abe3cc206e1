//! One open WebSocket, which the connection's thread and the callers share.

use std::io::{self, ErrorKind};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mio::{Interest, Registry, Waker};
use tungstenite::{Error, Message, WebSocket};

use super::handshake::Stream;
use super::watcher::{SOCKET, WAKER};
use super::{Connection, State, lock};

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
    /// What a caller has received, and left to the thread.
    unread: Option<Result<Bytes, Error>>,
}

/// Returns `None` if the socket would block.
fn unless_blocked<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::Io(error)) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

impl Link {
    pub(super) fn new(mut stream: WebSocket<Stream>, registry: &Registry) -> io::Result<Self> {
        registry.register(stream.get_mut().tcp(), SOCKET, Interest::READABLE | Interest::WRITABLE)?;
        let socket =
            Socket { stream, message: Vec::new(), owned: BytesMut::new(), error: None, unread: None };
        Ok(Self { socket: Mutex::new(socket), waker: Waker::new(registry, WAKER)? })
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

    /// Adds a message that isn't from the table. The next [`send`](Self::send) reports an error.
    pub(super) fn queue(&self, message: Message) {
        let mut socket = lock(&self.socket);
        if let Err(error) = unless_blocked(socket.stream.write(message)) {
            socket.error = Some(error);
        }
    }

    /// Releases the lock, and makes the thread look at the table. The thread also looks after a loan has
    /// begun or ended, so it is harmless if that happens meanwhile.
    pub(super) fn wake(&self, state: MutexGuard<'_, State>) {
        let parked = state.loan.lender().cloned();
        drop(state);
        match parked {
            Some(thread) => thread.unpark(),
            // After an error, the thread still looks at its next tick.
            None => drop(self.waker.wake()),
        }
    }

    /// Sends from a caller's thread. Returns false if the connection's thread has to take over.
    pub(super) fn try_send(&self, connection: &Connection) -> bool {
        let Ok(mut socket) = self.socket.try_lock() else { return false };
        let sent = self.send_locked(&mut socket, connection);
        sent.map_err(|error| socket.error = Some(error)) == Ok(true)
    }

    /// Sends the table's unsent requests, as far as the socket takes them. Returns false if it is full.
    pub(super) fn send(&self, connection: &Connection) -> Result<bool, Error> {
        self.send_locked(&mut lock(&self.socket), connection)
    }

    fn send_locked(&self, socket: &mut Socket, connection: &Connection) -> Result<bool, Error> {
        socket.error.take().map_or(Ok(()), Err)?;
        let mut has_more = true;
        while unless_blocked(socket.stream.flush())?.is_some() {
            if !has_more {
                return Ok(true);
            }
            socket.message.clear();
            has_more = connection.update(|state| state.has_link(self) && state.write(&mut socket.message));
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
        if let Some(unread) = socket.unread.take() {
            return unread.map(Some);
        }
        loop {
            match unless_blocked(socket.stream.read())? {
                Some(Message::Binary(message)) => return Ok(Some(message)),
                Some(Message::Close(_)) => return Err(Error::ConnectionClosed),
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }

    /// Makes the next [`receive`](Self::receive) return this.
    pub(super) fn put_back(&self, received: Result<Bytes, Error>) {
        lock(&self.socket).unread = Some(received);
    }

    /// Tells the server that the connection ends, if the socket has room for that.
    pub(super) fn close(&self) {
        let _ = lock(&self.socket).stream.close(None);
    }
}
