//! Calls and replies on one connection.
//!
//! Each call and each reply is a frame with the call's number. The dialling node calls, and the other replies
//! in any order. Both send pings, which have the number 0.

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
use crate::raft::formats::message::{Reply, Request, Rpc};
use crate::raft::formats::types::LARGE_BYTES;
use crate::raft::world::{Socket, World};

pub(crate) const PING: u64 = 0;

/// A connection is dead when this many of our pings in a row have passed without a byte from the peer.
/// Counting pings instead of time keeps a node that was paused from blaming its peers.
const MAX_SILENT_PINGS: u32 = 4;

/// A connection to another node.
#[derive(Default)]
pub(crate) struct Link {
    state: Mutex<State>,
    has_output: Notify,
    /// Held while a large request is decoded. The lock is fair, so no append overtakes another. An append
    /// that came too early would get a conflict, and the leader's openraft would conclude that entries were
    /// lost.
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
        // This drops the unsent frames, and the senders in `calls`, which makes their callers fail.
        *lock(&self.0.state) = State { is_closed: true, ..State::default() };
    }
}

impl Link {
    /// Lets `add` add frames to the output, and wakes `write` to send them. Does nothing if the link is
    /// closed.
    fn queue(&self, add: impl FnOnce(&mut Output)) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            add(&mut state.output);
            self.has_output.notify_one();
        }
    }

    pub(crate) fn send(&self, number: u64, body: &impl Serialize) {
        self.queue(|output| output.push(number, body));
    }

    /// Encodes and queues a frame that may be large. The encoding may take long, so don't call this on the
    /// thread that runs the node's connections.
    pub(crate) fn send_large(&self, number: u64, body: &impl Serialize) {
        // Encode before `queue` takes the link's lock, which is also needed to send pings.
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
        // The first call gets the number 1, because 0 is for pings.
        state.last_call += 1;
        let number = state.last_call;
        // If the link is closed, `sender` is dropped, which makes the returned future fail.
        if !state.is_closed {
            state.calls.insert(number, sender);
        }
        (number, Pending(reply))
    }

    /// Decodes a request that has arrived, on another thread if it is large. Raft's messages are returned in
    /// the order of their arrival, so a small one waits for the large requests before it.
    pub(crate) async fn decode(
        &self,
        request: Bytes,
        world: &(dyn World + 'static),
    ) -> Result<Request, postcard::DeserializerError<postcard::UnexpectedEnd, std::convert::Infallible>> {
        if request.len() >= LARGE_BYTES {
            // Hold the lock during the decoding, so that no later Raft message overtakes this request.
            let _turn = self.raft_order.lock().await;
            return world.unblock(move || postcard::from_bytes(&request)).await;
        }
        let decoded = postcard::from_bytes(&request)?;
        // Only Raft's messages wait for their turn, because the wait can be long: a disk that hangs can block
        // all the threads that decode large requests.
        if matches!(decoded, Request::Group(_, _, Rpc::Raft(..))) {
            // The lock is released at once. Getting it shows that the earlier large requests are decoded.
            let _turn = self.raft_order.lock().await;
        }
        Ok(decoded)
    }

    pub(crate) fn deliver_reply(&self, number: u64, reply: Bytes) {
        if let Some(caller) = lock(&self.state).calls.remove(&number) {
            // The caller may have lost interest.
            let _ = caller.send(reply);
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Runs the connection until it fails, or the peer is silent for `timeout`, and returns the reason. Then
    /// all its calls fail. `receive` gets the number and the body of each frame that arrives.
    pub(crate) async fn run<P: Serialize>(
        &self,
        socket: Socket,
        timeout: Duration,
        make_ping: impl Fn() -> P,
        receive: impl FnMut(u64, Bytes),
    ) -> io::Error {
        let _closing = CloseOnDrop(self);
        let (reader, writer) = tokio::io::split(socket);
        let silent_pings = AtomicU32::new(0);
        // Relaxed: only this task uses the counter.
        let reset_silence = || silent_pings.store(0, Ordering::Relaxed);
        let ping_until_silent = async {
            // Relaxed: only this task uses the counter.
            while silent_pings.fetch_add(1, Ordering::Relaxed) < MAX_SILENT_PINGS {
                self.send(PING, &make_ping());
                tokio::time::sleep(timeout / MAX_SILENT_PINGS).await;
            }
        };
        tokio::select! {
            biased;
            Err(error) = read(reader, reset_silence, receive) => error,
            Err(error) = self.write(writer) => error,
            () = ping_until_silent => io::Error::new(io::ErrorKind::TimedOut, "it doesn't respond"),
        }
    }

    async fn write(&self, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut output = Output::default();
        loop {
            self.has_output.notified().await;
            // Take the frames and leave an empty buffer, so that the lock isn't held during the write.
            std::mem::swap(&mut output, &mut lock(&self.state).output);
            output.write_to(&mut socket).await?;
        }
    }
}

/// The future of a call's reply. It fails if the link closes, or if the peer refuses the call.
pub(crate) struct Pending(oneshot::Receiver<Bytes>);

impl Pending {
    /// Waits for the reply, and leaves its decoding to the caller.
    pub(crate) async fn raw(self) -> io::Result<Bytes> {
        self.0.await.map_err(|_| not_connected())
    }
}

impl Future for Pending {
    type Output = io::Result<Reply>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|reply| decode_reply(&reply.map_err(|_| not_connected())?))
    }
}

/// Decodes a reply, and turns a refusal into an error with the peer's reason.
pub(crate) fn decode_reply(bytes: &[u8]) -> io::Result<Reply> {
    match postcard::from_bytes(bytes).map_err(|_| unexpected())? {
        Reply::Refused(reason) => Err(io::Error::other(reason)),
        reply => Ok(reply),
    }
}

pub(crate) fn not_connected() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the other server can't be reached")
}

pub(crate) fn unexpected() -> io::Error {
    io::Error::other("the other server's reply is unknown; run the same version on all servers")
}
