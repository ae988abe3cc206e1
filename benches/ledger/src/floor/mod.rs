//! The floor shows what the machine's sockets and disk charge for a durable call. It has no JSON, no retries,
//! no elections and no recovery, so whatever another side takes beyond it is that side's own cost.

mod client;
mod log;
mod server;

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;

use testkit::{Process, free_port};

use crate::Outcome;
use crate::load::{Caller, Cluster, Halves};
use crate::plan::Load;
use crate::process::{retry, spawn};
pub(crate) use server::serve;

/// The first argument with which the benchmark starts itself as a node of the floor.
pub(crate) const SERVE: &str = "serve-floor";

/// About the size of a transfer in JSON. The first byte is the amount.
const CALL_BYTES: usize = 64;

/// A reply is the balance after its call.
const REPLY_BYTES: usize = size_of::<i128>();

pub(crate) struct Floor {
    /// The leader is the first.
    servers: Vec<Process>,
    leader: String,
}

impl Floor {
    pub(crate) fn start(directory: &Path, nodes: usize) -> Outcome<Self> {
        let addresses: Vec<_> = (0..nodes).map(|_| format!("127.0.0.1:{}", free_port())).collect();
        let start = |index: usize| {
            let (data, mut command) =
                (directory.join(format!("node-{index}")), Command::new(std::env::current_exe()?));
            // The leader gets the addresses of its followers after its own.
            command.arg(SERVE).arg(&data).args(if index == 0 {
                &addresses
            } else {
                &addresses[index..=index]
            });
            spawn(&command, &data.with_extension("log"))
        };
        Ok(Self { servers: (0..nodes).map(start).collect::<Outcome<_>>()?, leader: addresses[0].clone() })
    }

    pub(crate) fn at(leader: SocketAddr) -> Self {
        Self { servers: Vec::new(), leader: leader.to_string() }
    }
}

impl Cluster for Floor {
    fn callers(&self, load: Load) -> Outcome<Vec<Caller>> {
        if load.is_http || load.callers == 1 {
            (0..load.callers).map(|_| Ok(self.halves()?.into_caller())).collect()
        } else {
            client::sharing(connect(&self.leader)?, load.callers)
        }
    }

    fn halves(&self) -> Outcome<Halves> {
        client::halves(connect(&self.leader)?)
    }

    fn balance(&self) -> Outcome<i128> {
        client::balance(connect(&self.leader)?)
    }

    fn leader(&mut self) -> Outcome<&mut Process> {
        Ok(&mut self.servers[0])
    }

    fn processes(&self) -> Vec<u32> {
        self.servers.iter().map(|server| server.id()).collect()
    }
}

/// Connects to a node, which may still be starting.
fn connect(address: &str) -> Outcome<TcpStream> {
    let socket = retry("node of the floor", || Ok(TcpStream::connect(address)?))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}
