//! Writes and reads frames.
//!
//! A frame has a *head* and a body. The head is the body's length and the call's number, both `u64` and
//! little-endian. A *call* here is a request to another node, and its reply has the same number.
//!
//! One thread runs all connections of a node, and its peers hold elections if it sends no pings for a lease.
//! An entry can be as large as a request, so that thread must never process a large append in one go:
//! jobs encode and decode it, and other tasks get a turn after every `STEP_BYTES` on the socket.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::yield_now;

use crate::raft::formats::types::{LARGE_BYTES, encode};

const HEAD_BYTES: usize = 16;

/// How much a connection reads or writes before the other tasks get a turn.
const STEP_BYTES: usize = 1 << 20;

/// Small frames share a buffer of this size. A larger frame gets a buffer of its own.
const BUFFER_BYTES: usize = 64 << 10;

/// The buffer for a frame grows by at most this much at a time, so that a wrong length in a head can't cause
/// a huge allocation. The limit exceeds the largest event, because growing again may copy the buffer.
const MAX_GROWTH_BYTES: usize = 256 << 20;

/// Frames that wait to be written.
#[derive(Default)]
pub(crate) struct Output {
    buffers: Vec<Vec<u8>>,
}

impl Output {
    /// Encodes a frame, and adds it.
    pub(crate) fn push(&mut self, number: u64, body: &impl Serialize) {
        // Append to the last buffer while it is small, so that small frames share one write.
        let mut buffer = self.buffers.pop_if(|last| last.len() < BUFFER_BYTES).unwrap_or_default();
        let start = buffer.len();
        // The length is filled in once the body is encoded.
        buffer.extend([[0; 8], number.to_le_bytes()].as_flattened());
        let mut buffer = encode(body, buffer);
        let length = (buffer.len() - start - HEAD_BYTES) as u64;
        buffer[start..start + 8].copy_from_slice(&length.to_le_bytes());
        self.buffers.push(buffer);
    }

    /// Adds the frames of `other`, without copying them.
    pub(crate) fn append(&mut self, other: Self) {
        self.buffers.extend(other.buffers);
    }

    /// Writes and removes all frames.
    pub(crate) async fn write_to(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut steps = Steps::default();
        for buffer in self.buffers.drain(..) {
            for step in buffer.chunks(STEP_BYTES) {
                socket.write_all(step).await?;
                steps.advance(step.len()).await;
            }
        }
        socket.flush().await
    }
}

/// Counts the bytes that a connection moves, and gives the other tasks a turn after every `STEP_BYTES`.
#[derive(Default)]
struct Steps {
    bytes: usize,
}

impl Steps {
    async fn advance(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            // tokio runs its timers before it continues this task, so the pings that are due get sent.
            yield_now().await;
        }
    }
}

/// Passes each frame's number and body to `receive`, until the connection fails. `heard` is called whenever
/// bytes arrive.
pub(crate) async fn read(
    mut socket: impl AsyncRead + Unpin,
    heard: impl Fn(),
    mut receive: impl FnMut(u64, Bytes),
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    let mut steps = Steps::default();
    loop {
        let missing_bytes = receive_whole_frames(&mut buffer, &mut receive);
        make_room(&mut buffer, missing_bytes.min(MAX_GROWTH_BYTES));
        let read_bytes = socket.read_buf(&mut (&mut buffer).limit(STEP_BYTES)).await?;
        if read_bytes == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed the connection"));
        }
        heard();
        steps.advance(read_bytes).await;
    }
}

/// Makes room in the buffer for the next read. `missing_bytes` is how much the next frame still lacks.
fn make_room(buffer: &mut BytesMut, missing_bytes: usize) {
    let room = buffer.capacity() - buffer.len();
    // Reserving may copy the buffer, so it waits until the room is too small for a useful read.
    let smallest_read = BUFFER_BYTES / 16;
    let useful_read = missing_bytes.clamp(smallest_read, BUFFER_BYTES);
    if room < useful_read {
        // Reserve a little more than a large frame needs. Otherwise the room would fall below `smallest_read`
        // just before the frame is whole, and the large buffer would grow, and may be copied, once more.
        let spare_bytes = if missing_bytes >= LARGE_BYTES { smallest_read } else { 0 };
        buffer.reserve(missing_bytes.max(BUFFER_BYTES) + spare_bytes);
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
        if frame_bytes > 16 * BUFFER_BYTES {
            // Copy the remaining bytes into a new buffer. They share an allocation with the large frame, and
            // would keep that memory from being freed.
            *buffer = BytesMut::from(&buffer[..]);
        }
    }
    HEAD_BYTES - buffer.len()
}
