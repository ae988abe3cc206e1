//! How a connection begins: with the [`MAGIC`] and a [`Greeting`] from each side.

use std::io::{self, ErrorKind};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::raft::formats::types::{Member, encode};
use crate::raft::storage::identity::Lineage;
use crate::raft::world::Socket;
use crate::wire;

/// The protocol and its version.
const MAGIC: [u8; 8] = [b'D', b'P', b'R', b'a', b'f', b't', 0, wire::VERSION];

const MAX_GREETING_BYTES: u32 = 1 << 20;

/// What each side sends first on a connection.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) cluster: String,
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) is_second_site: bool,
    pub(crate) address: String,
    /// The id of the sender's disk, with a record of its recent boots.
    pub(crate) lineage: Lineage,
    /// The addresses of the nodes that this one has heard from lately.
    pub(crate) known: Vec<String>,
    /// How long the sender waits for a sign of life. Both sides use the longer time.
    pub(crate) timeout: Duration,
    /// Set in a response if the receiver's disk is an outdated copy, and so has lost data. That disk must
    /// then take a new id.
    pub(crate) is_outdated: bool,
}

impl Greeting {
    pub(crate) fn member(&self) -> Member {
        Member { disk: self.lineage.disk, name: self.name.clone() }
    }
}

/// Sends `MAGIC`, the greeting's length, and the greeting.
pub(crate) async fn write_greeting(socket: &mut Socket, greeting: &Greeting) -> io::Result<()> {
    let body = encode(greeting, Vec::new());
    let length = (body.len() as u32).to_le_bytes();
    let message = [&MAGIC[..], &length[..], &body[..]].concat();
    socket.write_all(&message).await?;
    socket.flush().await
}

/// Reads what `write_greeting` sends: `MAGIC`, the greeting's length, and the greeting.
pub(crate) async fn read_greeting(socket: &mut Socket) -> io::Result<Greeting> {
    // Check each byte as it arrives, so that a mismatch is noticed without waiting for more. For example, a
    // peer that speaks TLS differs in its first byte, and is itself waiting for a response.
    for (index, expected) in MAGIC.into_iter().enumerate() {
        let byte = socket.read_u8().await?;
        if byte != expected {
            // Send `MAGIC`, so that the peer notices the mismatch, too.
            let _ = socket.write_all(&MAGIC).await;
            if index == MAGIC.len() - 1 {
                return Err(io::Error::new(ErrorKind::InvalidData, wire::MISMATCH));
            }
            return Err(other_protocol());
        }
    }

    let length = socket.read_u32_le().await?;
    if length > MAX_GREETING_BYTES {
        return Err(other_protocol());
    }
    let mut body = vec![0; length as usize];
    socket.read_exact(&mut body).await?;
    postcard::from_bytes(&body).map_err(|_| other_protocol())
}

fn other_protocol() -> io::Error {
    let reason =
        "it speaks another protocol; check the port, and that both servers have `secrets` or neither";
    io::Error::new(ErrorKind::InvalidData, reason)
}
