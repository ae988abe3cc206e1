//! Calls and replies on one connection.
//!
//! Each is a frame with the call's number. The dialling node calls, and the other replies in any order. Both
//! send pings, which have the number 0.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use disruptor_engine::lock;
use serde::Serialize;
use tokio::io::AsyncWrite;
use tokio::sync::{Notify, oneshot};

use super::frames::{Output, read};
use crate::raft::formats::message::{Call, Reply, Request};
use crate::raft::formats::types::LARGE_BYTES;
use crate::raft::world::{Socket, World};

pub(crate) const PING: u64 = 0;

/// A connection is dead when this many of our pings in a row have passed without a byte from the peer.
/// Counting pings instead of time keeps a node that was paused from blaming its peers.
const MAX_SILENT_PINGS: u32 = 4;

#[derive(Default)]
pub(crate) struct Link {
    state: Mutex<State>,
    has_output: Notify,
    /// Held while a large request is decoded. The lock is fair, so no append overtakes another. The leader's
    /// openraft would take the resulting conflict for a loss of entries.
    raft_order: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    output: Output,
    calls: BTreeMap<u64, oneshot::Sender<Bytes>>,
    last_call: u64,
    is_closed: bool,
}

/// Closes the link when it is dropped. The calls that wait for a reply then fail.
struct CloseOnDrop<'a>(&'a Link);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        *lock(&self.0.state) = State { is_closed: true, ..State::default() };
    }
}

impl Link {
    /// Lets `add` add frames to the output, unless the link is closed.
    fn queue(&self, add: impl FnOnce(&mut Output)) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            add(&mut state.output);
            self.has_output.notify_one();
        }
    }

    /// Encodes and queues a frame, unless the link is closed.
    pub(crate) fn send(&self, number: u64, body: &impl Serialize) {
        self.queue(|output| output.push(number, body));
    }

    /// Like `send`, for a frame that may be large, and so only off the node's thread. It encodes without the
    /// lock, which the pings need.
    pub(crate) fn send_large(&self, number: u64, body: &impl Serialize) {
        let mut frame = Output::default();
        frame.push(number, body);
        self.queue(|output| output.append(frame));
    }

    /// Queues a request, and returns the future of its reply. The request is queued even before that future
    /// is polled, so requests arrive in the order of the calls. On a closed link, the future fails.
    pub(crate) fn call(&self, request: &Request) -> Pending {
        let (number, reply) = self.begin_call();
        self.send(number, request);
        reply
    }

    /// Returns the number under which the caller must send its request, and the future of the reply.
    pub(crate) fn begin_call(&self) -> (u64, Pending) {
        let (sender, reply) = oneshot::channel();
        let mut state = lock(&self.state);
        state.last_call += 1;
        let number = state.last_call;
        if !state.is_closed {
            state.calls.insert(number, sender);
        }
        (number, Pending(reply))
    }

    /// Decodes a request that has arrived, in a job if it is large. Raft's messages come out in the order in
    /// which they went in.
    pub(crate) async fn decode(
        &self,
        request: Bytes,
        world: &(dyn World + 'static),
    ) -> postcard::Result<Request> {
        if request.len() >= LARGE_BYTES {
            let _turn = self.raft_order.lock().await;
            return world.unblock(move || postcard::from_bytes(&request)).await;
        }
        let decoded = postcard::from_bytes(&request)?;
        // Other calls don't wait, because a disk that hangs may have taken all threads for jobs.
        if matches!(decoded, Request::Group(_, _, Call::Raft(..))) {
            let _turn = self.raft_order.lock().await;
        }
        Ok(decoded)
    }

    /// Passes a reply to its caller.
    pub(crate) fn settle(&self, number: u64, reply: Bytes) {
        if let Some(caller) = lock(&self.state).calls.remove(&number) {
            // The caller may have lost interest.
            let _ = caller.send(reply);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Runs the connection until it fails, or is silent for `timeout`. Then all its calls fail.
    pub(crate) async fn run<P: Serialize>(
        &self,
        socket: Socket,
        timeout: Duration,
        ping: impl Fn() -> P,
        receive: impl FnMut(u64, Bytes),
    ) -> io::Error {
        let _closing = CloseOnDrop(self);
        let (reader, writer) = tokio::io::split(socket);
        let silent_pings = AtomicU32::new(0);
        // Relaxed: only this task uses the counter.
        let heard = || silent_pings.store(0, Ordering::Relaxed);
        tokio::select! {
            biased;
            Err(error) = read(reader, heard, receive) => error,
            Err(error) = self.write(writer) => error,
            () = self.ping_until_silent(&ping, timeout, &silent_pings) => {
                io::Error::new(io::ErrorKind::TimedOut, "it doesn't respond")
            }
        }
    }

    /// Keeps sending pings, and returns once the peer has been silent for `timeout`. `silent_pings` counts
    /// the pings, and the caller resets it whenever bytes arrive.
    async fn ping_until_silent<P: Serialize>(
        &self,
        ping: &impl Fn() -> P,
        timeout: Duration,
        silent_pings: &AtomicU32,
    ) {
        // Relaxed: only this task uses the counter.
        while silent_pings.fetch_add(1, Ordering::Relaxed) < MAX_SILENT_PINGS {
            self.send(PING, &ping());
            tokio::time::sleep(timeout / MAX_SILENT_PINGS).await;
        }
    }

    async fn write(&self, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut output = Output::default();
        loop {
            self.has_output.notified().await;
            std::mem::swap(&mut output, &mut lock(&self.state).output);
            output.write_to(&mut socket).await?;
        }
    }
}

/// A call whose reply is due. A refusal is an error.
pub(crate) struct Pending(oneshot::Receiver<Bytes>);

impl Pending {
    /// Waits for the reply, and leaves its decoding to the caller.
    pub(crate) async fn raw(self) -> io::Result<Bytes> {
        self.0.await.map_err(|_| lost())
    }
}

impl Future for Pending {
    type Output = io::Result<Reply>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|reply| decode_reply(&reply.map_err(|_| lost())?))
    }
}

pub(crate) fn decode_reply(bytes: &[u8]) -> io::Result<Reply> {
    match postcard::from_bytes(bytes).map_err(|_| unexpected())? {
        Reply::Refused(reason) => Err(io::Error::other(reason)),
        reply => Ok(reply),
    }
}

pub(crate) fn lost() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the other server can't be reached")
}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("the other server's reply is unknown; run the same version on all servers")
}
