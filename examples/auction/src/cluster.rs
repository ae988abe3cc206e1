//! Runs the auction's service in three processes on this machine.

use std::net::TcpListener;
use std::path::Path;
use std::process::{self, Child, Command, Stdio};
use std::{env, io, thread};

use clap::Args;
use disruptor_server::{Arguments, Builder};
use disruptor_service::BoxError;

const NAMES: [&str; 3] = ["a", "b", "c"];

/// The flags of one of these processes.
#[derive(Args)]
pub(crate) struct Replica {
    #[arg(long)]
    origin: Vec<String>,
    #[command(flatten)]
    server: Arguments,
}

impl Replica {
    pub(crate) fn run(self, server: Builder) -> Result<(), BoxError> {
        // The input ends when the process with the page does, however that ends.
        thread::spawn(|| process::exit(io::copy(&mut io::stdin(), &mut io::sink()).map_or(1, |_| 0)));
        let server = self.origin.into_iter().fold(server, Builder::origin);
        Ok(server.arguments(self.server).run()?)
    }
}

pub(crate) struct Servers {
    ports: Vec<u16>,
    processes: Vec<Child>,
}

/// Starts the servers. They take six ports from `first_port` on, or any free ones if that is 0.
pub(crate) fn start(first_port: u16, data: &Path, origins: &[String]) -> Result<Servers, BoxError> {
    let mut ports = choose_ports(first_port)?;
    let peer_ports = ports.split_off(NAMES.len());
    let peers: Vec<_> =
        NAMES.iter().zip(peer_ports).map(|(name, port)| format!("{name}=127.0.0.1:{port}")).collect();
    let mut processes = Vec::new();
    for (name, port) in NAMES.iter().zip(&ports) {
        let mut command = Command::new(env::current_exe()?);
        command.args(["replica", "--node", name, "--peers", &peers.join(",")]);
        command.arg(format!("--bind=127.0.0.1:{port}"));
        command.arg("--data").arg(data.join(name));
        command.args(origins.iter().map(|origin| format!("--origin={origin}")));
        let process = command.stdin(Stdio::piped()).spawn()?;
        println!("The server {name} has the port {port}. To lose it, run: kill -9 {}", process.id());
        processes.push(process);
    }
    Ok(Servers { ports, processes })
}

fn choose_ports(first_port: u16) -> Result<Vec<u16>, BoxError> {
    // Holding all of them at once keeps the kernel from choosing one twice.
    let mut listeners = Vec::new();
    for offset in 0..2 * NAMES.len() as u16 {
        let port = if first_port == 0 { 0 } else { first_port.saturating_add(offset) };
        let listener = TcpListener::bind(("127.0.0.1", port))
            .map_err(|error| format!("cannot listen on port {port}, so change --server-port: {error}"))?;
        listeners.push(listener);
    }
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

impl Servers {
    pub(crate) fn urls(&self) -> Vec<String> {
        self.ports.iter().map(|port| format!("http://127.0.0.1:{port}")).collect()
    }

    /// Returns once all servers have ended.
    pub(crate) fn wait(self) -> Result<(), BoxError> {
        for mut process in self.processes {
            // Waiting would close the server's input.
            let _input = process.stdin.take();
            process.wait()?;
        }
        Err("all servers have ended".into())
    }
}
