//! Calls Melin through the functions of `melin-client` that do no I/O, so that calls can share a write.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use melin_client::framing::FrameDecoder;
use melin_client::{
    Ack, Connection, REQUEST_HEADER_LEN, Reply, RequestId, SigningKey, next_reply, seal_request,
};

use crate::Outcome;
use crate::load::Halves;
use crate::process::TIMEOUT;

const CALL_BYTES: usize = REQUEST_HEADER_LEN + size_of::<u64>();
const READ_BYTES: usize = 64 << 10;

/// Reads the total with a call that adds nothing.
pub(super) fn total(leader: SocketAddr, key: &SigningKey) -> Outcome<i128> {
    let reply = Connection::connect(leader, key)?.request_one(&0_u64.to_le_bytes())?;
    Ok(parse_total(&reply)?.into())
}

fn parse_total(reply: &[u8]) -> Outcome<u64> {
    Ok(u64::from_le_bytes(reply.try_into().map_err(|_| "Melin refused a call")?))
}

pub(super) fn connect(leader: SocketAddr, key: &SigningKey) -> Outcome<Halves> {
    let mut socket = Connection::connect(leader, key)?.into_stream();
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut replies =
        Replies { socket: socket.try_clone()?, decoder: FrameDecoder::new(), buffer: vec![0; READ_BYTES] };
    let mut calls = Vec::new();
    let mut last_id = 0;
    let send = move |count: usize| {
        calls.resize(count * CALL_BYTES, 0);
        for call in calls.as_chunks_mut::<CALL_BYTES>().0 {
            last_id += 1;
            call[REQUEST_HEADER_LEN..].copy_from_slice(&1_u64.to_le_bytes());
            seal_request(call, RequestId(last_id), size_of::<u64>())?;
        }
        Ok(socket.write_all(&calls)?)
    };
    Ok(Halves { send: Box::new(send), receive: Box::new(move || replies.receive()) })
}

struct Replies {
    socket: TcpStream,
    decoder: FrameDecoder,
    buffer: Vec<u8>,
}

impl Replies {
    fn receive(&mut self) -> Outcome<usize> {
        let mut answered = 0;
        while answered == 0 {
            match self.socket.read(&mut self.buffer)? {
                0 => return Err("Melin closed the connection".into()),
                bytes => self.decoder.push(&self.buffer[..bytes]),
            }
            while let Some(reply) = next_reply(&mut self.decoder)? {
                match reply {
                    Reply::Response(total) => _ = parse_total(total)?,
                    Reply::BatchEnd { ack: Ack::Policy, .. } => answered += 1,
                    Reply::Heartbeat => {}
                    other => return Err(format!("Melin didn't confirm a call: {other:?}").into()),
                }
            }
        }
        Ok(answered)
    }
}
