//! Calls and replies on one connection.
//!
//! A frame is its body's length and its call's number, both `u64` and little-endian, and then the body. The
//! dialling node calls, and the other replies in any order. Both send pings, which have the number 0.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use disruptor_engine::lock;
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};

use crate::raft::formats::message::{Reply, Request};
use crate::raft::formats::types::encode;
use crate::raft::world::Socket;

pub(crate) const PING: u64 = 0;

const HEAD_BYTES: usize = 16;

/// How much is read at a time. A larger frame gets a buffer of its own.
const READ_BYTES: usize = 64 << 10;

/// The buffer for a frame grows by at most this much, so that a wrong length can't allocate the memory.
const MAX_GROWTH_BYTES: usize = 64 << 20;

/// A connection is dead when this many of our pings in a row have passed without a byte from the peer.
/// Counting pings instead of time keeps a node that was paused from blaming its peers.
const MAX_SILENT_PINGS: u32 = 4;

#[derive(Default)]
pub(crate) struct Link {
    state: Mutex<State>,
    has_output: Notify,
}

#[derive(Default)]
struct State {
    output: Vec<Vec<u8>>,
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

/// Appends a frame to `into`, and returns that buffer.
pub(crate) fn frame(number: u64, body: &impl Serialize, mut into: Vec<u8>) -> Vec<u8> {
    let start = into.len();
    // The length is filled in once the body is encoded.
    into.extend([[0; 8], number.to_le_bytes()].as_flattened());
    let mut into = encode(body, into);
    let length = (into.len() - start - HEAD_BYTES) as u64;
    into[start..start + 8].copy_from_slice(&length.to_le_bytes());
    into
}

impl Link {
    /// Queues a frame, unless the link is closed.
    pub(crate) fn send(&self, number: u64, body: &impl Serialize) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            // Append to the last buffer while it is small, so that small frames share one write.
            let buffer = state.output.pop_if(|last| last.len() < READ_BYTES).unwrap_or_default();
            state.output.push(frame(number, body, buffer));
            self.has_output.notify_one();
        }
    }

    /// Sends a large [frame], which another thread has encoded.
    pub(crate) fn send_frame(&self, frame: Vec<u8>) {
        lock(&self.state).output.push(frame);
        self.has_output.notify_one();
    }

    /// Queues a request, and returns the future of its reply. The request is queued even before that future
    /// is polled, so requests arrive in the order of the calls. On a closed link, the future fails.
    pub(crate) fn call(&self, request: &Request) -> Pending {
        let (sender, reply) = oneshot::channel();
        let mut state = lock(&self.state);
        state.last_call += 1;
        let number = state.last_call;
        if !state.is_closed {
            state.calls.insert(number, sender);
        }
        drop(state);
        self.send(number, request);
        Pending(reply)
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
        let mut output = Vec::new();
        loop {
            self.has_output.notified().await;
            std::mem::swap(&mut output, &mut lock(&self.state).output);
            for frames in output.drain(..) {
                socket.write_all(&frames).await?;
            }
            socket.flush().await?;
        }
    }
}

/// Passes each frame's number and body to `receive`, until the connection fails. `heard` is called whenever
/// bytes arrive.
async fn read(
    mut socket: impl AsyncRead + Unpin,
    heard: impl Fn(),
    mut receive: impl FnMut(u64, Bytes),
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        let missing_bytes = receive_whole_frames(&mut buffer, &mut receive);
        make_room(&mut buffer, missing_bytes.min(MAX_GROWTH_BYTES));
        if socket.read_buf(&mut buffer).await? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed the connection"));
        }
        heard();
    }
}

/// Makes room in the buffer for the next read. `missing_bytes` is how much the next frame still lacks.
fn make_room(buffer: &mut BytesMut, missing_bytes: usize) {
    let room = buffer.capacity() - buffer.len();
    // Reserving may copy the buffer, so it waits until the room is too small for a useful read.
    let smallest_read = READ_BYTES / 16;
    let useful_read = missing_bytes.clamp(smallest_read, READ_BYTES);
    if room < useful_read {
        buffer.reserve(missing_bytes.max(READ_BYTES));
    }
}

/// Removes the whole frames from the buffer, and passes them to `receive`. Returns how many bytes the next
/// frame lacks, or how many its head lacks if the frame's length is still unknown.
fn receive_whole_frames(buffer: &mut BytesMut, receive: &mut impl FnMut(u64, Bytes)) -> usize {
    while let Some(mut head) = buffer.get(..HEAD_BYTES) {
        let body_bytes = head.get_u64_le() as usize;
        let number = head.get_u64_le();
        let frame_bytes = body_bytes.saturating_add(HEAD_BYTES);
        if buffer.len() < frame_bytes {
            return frame_bytes - buffer.len();
        }
        receive(number, buffer.split_to(frame_bytes).freeze().slice(HEAD_BYTES..));
        if frame_bytes > 16 * READ_BYTES {
            // The buffer would otherwise keep the memory of this large frame.
            *buffer = BytesMut::from(&buffer[..]);
        }
    }
    HEAD_BYTES - buffer.len()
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
