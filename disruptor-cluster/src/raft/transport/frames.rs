//! Writes and reads frames.
//!
//! A frame has a head and a body. The head is the body's length and the call's number, both `u64` and
//! little-endian. A reply has the number of its call.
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

/// The size of the first field in a head, which is the body's length.
const LENGTH_BYTES: usize = 8;

/// How much a connection reads or writes before the other tasks get a turn.
const STEP_BYTES: usize = 1 << 20;

/// Small frames share a buffer of this size. A larger frame gets a buffer of its own.
const BUFFER_BYTES: usize = 64 << 10;

/// The least room in the buffer that is worth a read.
const MIN_READ_BYTES: usize = BUFFER_BYTES / 16;

/// The buffer for a frame grows by at most this much at a time, so that a wrong length in a head can't cause
/// a huge allocation. The limit exceeds the largest event, because growing again may copy the buffer.
const MAX_GROWTH_BYTES: usize = 256 << 20;

/// Frames that wait to be written.
#[derive(Default)]
pub(crate) struct Output {
    buffers: Vec<Vec<u8>>,
}

impl Output {
    pub(crate) fn push(&mut self, number: u64, body: &impl Serialize) {
        // Append to the last buffer while it is small, so that small frames share one write.
        let mut buffer = self.buffers.pop_if(|last| last.len() < BUFFER_BYTES).unwrap_or_default();
        let start = buffer.len();
        let length_field = start..start + LENGTH_BYTES;
        // The length is filled in once the body is encoded.
        let head = [[0; LENGTH_BYTES], number.to_le_bytes()];
        buffer.extend(head.as_flattened());
        let mut buffer = encode(body, buffer);
        let body_bytes = (buffer.len() - start - HEAD_BYTES) as u64;
        buffer[length_field].copy_from_slice(&body_bytes.to_le_bytes());
        self.buffers.push(buffer);
    }

    /// Adds the frames of `other`, without copying them.
    pub(crate) fn append(&mut self, other: Self) {
        self.buffers.extend(other.buffers);
    }

    pub(crate) async fn write_to(&mut self, socket: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let mut steps = Steps::default();
        for buffer in self.buffers.drain(..) {
            for step in buffer.chunks(STEP_BYTES) {
                socket.write_all(step).await?;
                steps.yield_if_due(step.len()).await;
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
    async fn yield_if_due(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= STEP_BYTES {
            self.bytes = 0;
            // tokio runs its timers before it resumes this task. So a long transfer doesn't hold up pings.
            yield_now().await;
        }
    }
}

/// Passes each frame's number and body to `receive`, until the connection fails.
pub(crate) async fn read(
    mut socket: impl AsyncRead + Unpin,
    on_bytes_read: impl Fn(),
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
        on_bytes_read();
        steps.yield_if_due(read_bytes).await;
    }
}

/// Makes room in the buffer for the next read. `missing_bytes` is how much the next frame still lacks.
fn make_room(buffer: &mut BytesMut, missing_bytes: usize) {
    let room = buffer.capacity() - buffer.len();
    let next_read_bytes = missing_bytes.clamp(MIN_READ_BYTES, BUFFER_BYTES);
    // Reserving may copy the buffer, so avoid it for as long as the next read fits.
    if room >= next_read_bytes {
        return;
    }
    let mut wanted_room = missing_bytes.max(BUFFER_BYTES);
    if missing_bytes >= LARGE_BYTES {
        // Even the frame's last read needs `MIN_READ_BYTES` of room. Reserve that now, because reserving it
        // later could copy the large buffer.
        wanted_room += MIN_READ_BYTES;
    }
    buffer.reserve(wanted_room);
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
        let body = buffer.split_to(frame_bytes).freeze().slice(HEAD_BYTES..);
        receive(number, body);
        if frame_bytes > 16 * BUFFER_BYTES {
            // Copy the remaining bytes into a new buffer. They share an allocation with the large frame, and
            // would keep that memory from being freed.
            *buffer = BytesMut::from(&buffer[..]);
        }
    }
    HEAD_BYTES - buffer.len()
}
