//! The demo's ports and configuration files.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::process::Process;
use crate::failure::{CommandError, Result};

pub(super) const NODES: [&str; 3] = ["a", "b", "c"];

/// How many free TCP ports are tried, to find one that is also free for UDP.
const MAX_PORT_ATTEMPTS: usize = 16;

struct Ports {
    http: u16,
    /// For Raft over TCP, and gossip over UDP.
    peer: u16,
}

pub(super) struct Layout<'a> {
    directory: &'a Path,
    ports: Vec<Ports>,
}

impl<'a> Layout<'a> {
    /// Chooses the ports. The servers get `first_port` and the next two, or free ones if it is 0.
    pub(super) fn new(directory: &'a Path, first_port: u16) -> Result<Self> {
        // All ports stay bound until the last one is chosen, so that none is picked twice.
        let mut taken = Vec::new();
        let mut take = |port: u16| {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
            let port = tcp.local_addr()?.port();
            taken.push(tcp);
            io::Result::Ok(port)
        };
        let node = |index: u16| {
            let http = if first_port == 0 { 0 } else { first_port + index };
            let mut choose = || {
                let mut free = (0..MAX_PORT_ATTEMPTS).filter_map(|_| take(0).ok());
                let peer = free.find(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
                let peer = peer.ok_or(io::ErrorKind::AddrInUse)?;
                io::Result::Ok(Ports { http: take(http)?, peer })
            };
            choose().map_err(|error| {
                CommandError::failed(format!("cannot listen on port {http}: {error}"))
                    .help("choose other ports with `--port`")
            })
        };
        Ok(Self { directory, ports: (0..NODES.len() as u16).map(node).collect::<Result<_, _>>()? })
    }

    /// Writes the configurations, and returns the servers.
    pub(super) fn configure(&self, program: Option<&Path>) -> io::Result<Vec<Process>> {
        let addresses = self.ports.iter().map(|ports| format!("127.0.0.1:{}", ports.peer));
        let peers: Value = NODES.into_iter().zip(addresses).collect();
        let server = |(node, ports): (&str, &Ports)| {
            let mut command = command(program.unwrap_or(&std::env::current_exe()?))?;
            command.args(program.is_none().then_some("serve")).args(["--data", node]);
            let bind = format!("127.0.0.1:{}", ports.http);
            let config = json!({"server": {"bind": bind, "cluster": {"node": node, "peers": peers}}});
            Process::new(self.directory, node, format!("http://{bind}"), command, &config)
        };
        NODES.into_iter().zip(&self.ports).map(server).collect()
    }
}

/// Makes a relative path absolute, because the child processes have a different working directory.
fn command(program: &Path) -> io::Result<Command> {
    let is_path = program.components().count() > 1;
    Ok(Command::new(if is_path { std::path::absolute(program)? } else { program.to_owned() }))
}
