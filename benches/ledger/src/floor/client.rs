//! The floor's callers. A connection returns replies in the order of its calls.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use super::{CALL_BYTES, REPLY_BYTES};
use crate::Outcome;
use crate::load::Caller;

const TRANSFER: [u8; CALL_BYTES] = [1; CALL_BYTES];

/// Reads the balance with a transfer of nothing.
pub(super) fn balance(mut socket: TcpStream) -> Outcome<i128> {
    let mut reply = [0; REPLY_BYTES];
    socket.write_all(&[0; CALL_BYTES])?;
    socket.read_exact(&mut reply)?;
    Ok(i128::from_le_bytes(reply))
}

/// Returns a caller that has the connection to itself, for up to `depth` calls in flight.
pub(super) fn alone(mut socket: TcpStream, depth: usize) -> Caller {
    let (calls, mut replies, mut unread_bytes) = (TRANSFER.repeat(depth), vec![0; depth * REPLY_BYTES], 0);
    Box::new(move |new| {
        socket.write_all(&calls[..new * CALL_BYTES])?;
        while unread_bytes < REPLY_BYTES {
            match socket.read(&mut replies)? {
                0 => return Err("the floor closed the connection".into()),
                bytes => unread_bytes += bytes,
            }
        }
        let answered = unread_bytes / REPLY_BYTES;
        unread_bytes %= REPLY_BYTES;
        Ok(answered)
    })
}

/// Returns callers that share the connection, each for one call at a time. A further thread reads the
/// replies.
pub(super) fn sharing(socket: TcpStream, callers: usize) -> Outcome<Vec<Caller>> {
    let (queue, waiting) = mpsc::channel::<mpsc::SyncSender<()>>();
    let mut replies = BufReader::new(socket.try_clone()?);
    // The thread ends with the last caller, or with the connection. Callers then find their channels closed.
    thread::spawn(move || {
        for caller in waiting {
            if replies.read_exact(&mut [0; REPLY_BYTES]).is_err() || caller.send(()).is_err() {
                break;
            }
        }
    });
    // One lock for both keeps the queue in the order of the calls.
    let shared = Arc::new(Mutex::new((socket, queue)));
    let caller = |_| -> Caller {
        let shared = Arc::clone(&shared);
        Box::new(move |_| {
            let (answer, reply) = mpsc::sync_channel(1);
            {
                let (socket, queue) = &mut *shared.lock().expect("callers don't panic");
                queue.send(answer)?;
                socket.write_all(&TRANSFER)?;
            }
            Ok(reply.recv().map(|()| 1)?)
        })
    };
    Ok((0..callers).map(caller).collect())
}
