//! The floor's callers. A connection returns replies in the order of its calls.

use std::io::{BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use super::{CALL_BYTES, REPLY_BYTES};
use crate::Outcome;
use crate::load::{Caller, Halves};

const TRANSFER: [u8; CALL_BYTES] = [1; CALL_BYTES];
const READ_BYTES: usize = 16 << 10;

/// Reads the balance with a transfer of nothing.
pub(super) fn balance(mut socket: TcpStream) -> Outcome<i128> {
    let mut reply = [0; REPLY_BYTES];
    socket.write_all(&[0; CALL_BYTES])?;
    socket.read_exact(&mut reply)?;
    Ok(i128::from_le_bytes(reply))
}

/// For a caller that has the connection to itself.
pub(super) fn halves(mut socket: TcpStream) -> Outcome<Halves> {
    let mut reader = socket.try_clone()?;
    let mut calls = Vec::new();
    let send = move |count: usize| {
        calls.resize(calls.len().max(count), TRANSFER);
        Ok(socket.write_all(calls[..count].as_flattened())?)
    };
    let mut replies = vec![0; READ_BYTES];
    let mut unread_bytes = 0;
    let receive = move || {
        while unread_bytes < REPLY_BYTES {
            match reader.read(&mut replies)? {
                0 => return Err("the floor closed the connection".into()),
                bytes => unread_bytes += bytes,
            }
        }
        let answered = unread_bytes / REPLY_BYTES;
        unread_bytes %= REPLY_BYTES;
        Ok(answered)
    };
    Ok(Halves { send: Box::new(send), receive: Box::new(receive) })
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
