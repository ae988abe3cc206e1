//! The servers of a cluster: three `disruptor` nodes, and three nats-servers unless the nodes use Raft.

use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use serde_json::Value;
use testkit::Process;

use crate::network::{Host, Hosts, Network};

/// How the nodes replicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backend {
    Raft,
    Nats,
}

impl Backend {
    /// Returns the hosts of the nats-servers, if there are any.
    pub(crate) fn nats(self) -> &'static [Host] {
        if self == Self::Nats { &Host::NATS } else { &[] }
    }

    /// Returns the servers that share a machine with the node of this index.
    pub(crate) fn machine(self, index: usize) -> Hosts {
        Hosts::new(self.nats().get(index).copied().into_iter().chain([Host::NODES[index]]))
    }
}

/// The programs to run.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Programs {
    /// The program `disruptor`
    #[arg(long, env = "DISRUPTOR", global = true, default_value = "disruptor")]
    pub(crate) disruptor: PathBuf,
    /// Run the service of `examples/ledger` on the nodes, and check its replies against a model
    #[arg(long, global = true)]
    pub(crate) ledger: bool,
    /// The program `ledger`
    #[arg(long, env = "LEDGER", global = true, default_value = "ledger")]
    ledger_program: PathBuf,
    /// Replicate through three nats-servers, instead of by Raft
    #[arg(long, global = true)]
    pub(crate) nats: bool,
    /// The program `nats-server`
    #[arg(long, env = "NATS_SERVER", global = true, default_value = "nats-server")]
    nats_server: PathBuf,
    /// Where to put logs and data
    #[arg(long, global = true, default_value = "target/cluster")]
    pub(crate) directory: PathBuf,
    /// With --nats, how much of the pipeline JetStream retains. With a small value, nodes that were down need snapshots
    #[arg(long, global = true, default_value = "1 GiB")]
    pub(crate) keep: String,
    /// Whether nats-server syncs each message.
    #[arg(skip)]
    pub(crate) sync_nats: bool,
    /// Whether standbys redirect requests instead of forwarding them.
    #[arg(skip)]
    pub(crate) redirects: bool,
}

impl Programs {
    pub(crate) fn backend(&self) -> Backend {
        if self.nats { Backend::Nats } else { Backend::Raft }
    }
}

/// How clients reach the nodes.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// The address of each node, such as `10.0.0.2:8081`.
    pub(crate) nodes: [String; 3],
    pub(crate) token: String,
    /// The pipeline under test.
    pub(crate) pipeline: &'static str,
    /// How the nodes replicated at their start.
    pub(crate) backend: Backend,
}

/// The fields are dropped in order, the servers before their network.
pub(crate) struct Servers {
    running: Vec<(Host, Process)>,
    /// The simulated network. If `None`, all servers use this machine's network.
    network: Option<Network>,
    pub(crate) programs: Programs,
    access: Access,
    /// The token of the clients, as a configuration lists it.
    pub(crate) token_entry: Value,
}

impl Servers {
    /// Starts all servers.
    pub(crate) fn start(programs: Programs, network: Option<Network>) -> io::Result<Self> {
        let output = Command::new(&programs.disruptor)
            .args(["config", "token", "test", "--role", "admin", "-o", "json"])
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| io::Error::other(format!("{}: {error}", programs.disruptor.display())))?;
        let created: Value = serde_json::from_slice(&output.stdout)?;
        let token = created["token"].as_str().unwrap_or_default().to_owned();
        let pipeline = if programs.ledger { crate::ledger::NAME } else { "orders" };
        let mut servers = Self {
            access: Access {
                nodes: [const { String::new() }; 3],
                token,
                pipeline,
                backend: programs.backend(),
            },
            token_entry: created["entry"].clone(),
            network,
            programs,
            running: Vec::new(),
        };
        servers.access.nodes = Host::NODES.map(|node| servers.address(node, 8_080));
        fs::create_dir_all(&servers.programs.directory)?;
        servers.programs.directory = servers.programs.directory.canonicalize()?;
        servers.configure()?;
        for host in servers.access.backend.nats().iter().chain(&Host::NODES) {
            servers.start_one(*host)?;
        }
        Ok(servers)
    }

    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    /// Returns the simulated network, which is needed to inject faults.
    pub(crate) fn network(&self) -> &Network {
        self.network.as_ref().expect("faults are for clusters with a network")
    }

    /// Returns an address of a host. Ports differ, so that hosts can share an address.
    pub(crate) fn address(&self, host: Host, port: usize) -> String {
        let address = if self.network.is_some() { host.address() } else { "127.0.0.1".to_owned() };
        format!("{address}:{}", port + host.index())
    }

    fn start_one(&mut self, host: Host) -> io::Result<()> {
        let directory = &self.programs.directory;
        let is_nats = Host::NATS.contains(&host);
        let mut command = Command::new(match (is_nats, self.programs.ledger) {
            (true, _) => &self.programs.nats_server,
            (false, true) => &self.programs.ledger_program,
            (false, false) => &self.programs.disruptor,
        });
        if !is_nats {
            if !self.programs.ledger {
                command.arg("serve").args(self.programs.nats.then_some("--cluster"));
            }
            command.args(["--bind", &self.address(host, 8_080)]).arg("--data").arg(self.data(host));
        }
        command.arg("--config").arg(directory.join(format!("{host}.json")));
        let log = File::options().create(true).append(true).open(self.log(host))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = match &self.network {
            Some(network) => network.spawn(host, command),
            None => command.spawn(),
        };
        self.running.push((host, child?.into()));
        if is_nats {
            self.wait_for_port(host);
        }
        Ok(())
    }

    /// Waits briefly until a nats-server is listening, as systemd does before it starts dependent services.
    /// Otherwise the node on the same machine would first connect to a remote nats-server.
    fn wait_for_port(&self, nats: Host) {
        let Ok(address) = self.address(nats, 4_222).parse() else { return };
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(1)
            && TcpStream::connect_timeout(&address, Duration::from_millis(200)).is_err()
        {
            thread::sleep(Duration::from_millis(10));
        }
    }

    pub(crate) fn log(&self, host: Host) -> PathBuf {
        self.programs.directory.join(format!("{host}.log"))
    }

    /// Returns the directory with a host's data.
    pub(crate) fn data(&self, host: Host) -> PathBuf {
        self.programs.directory.join(host.to_string())
    }

    /// Kills the servers on these hosts simultaneously, to simulate a crash.
    pub(crate) fn kill(&mut self, hosts: Hosts) -> io::Result<()> {
        // Send all signals first, so that no process sees another one exit.
        self.signal(hosts, Signal::SIGKILL)?;
        for (_, mut child) in self.running.extract_if(.., |(host, _)| hosts.contains(*host)) {
            child.wait()?;
        }
        Ok(())
    }

    pub(crate) fn restart(&mut self, hosts: Hosts) -> io::Result<()> {
        // Nodes have lower host numbers than nats-servers, but must start after them.
        let mut hosts: Vec<_> = hosts.iter().collect();
        hosts.reverse();
        hosts.into_iter().try_for_each(|host| self.start_one(host))
    }

    /// Sends a signal to the programs of these hosts.
    pub(crate) fn signal(&self, hosts: Hosts, signal: Signal) -> io::Result<()> {
        for (_, child) in self.running.iter().filter(|(host, _)| hosts.contains(*host)) {
            kill(Pid::from_raw(child.id().cast_signed()), signal)?;
        }
        Ok(())
    }

    /// Returns the process of each running server.
    pub(crate) fn processes(&self) -> impl Iterator<Item = (Host, Pid)> {
        self.running.iter().map(|(host, child)| (*host, Pid::from_raw(child.id().cast_signed())))
    }

    /// Returns the CPU time that each server has used so far.
    pub(crate) fn processor_times(&self) -> io::Result<Vec<(Host, Duration)>> {
        self.processes()
            .map(|(host, process)| Ok((host, clock_getcpuclockid(process)?.now()?.into())))
            .collect()
    }

    /// Restarts and returns the servers that have exited on their own since the last call.
    pub(crate) fn ended(&mut self) -> io::Result<Vec<(Host, ExitStatus)>> {
        let mut ended = Vec::new();
        for (host, child) in &mut self.running {
            if let Some(status) = child.try_wait()? {
                ended.push((*host, status));
            }
        }
        for (host, _) in &ended {
            self.running.retain(|(other, _)| other != host);
            self.start_one(*host)?;
        }
        Ok(ended)
    }
}

/// Returns the lines of a log that report a panic.
pub(crate) fn panics(log: &Path) -> io::Result<Vec<String>> {
    let text = String::from_utf8_lossy(&fs::read(log)?).into_owned();
    Ok(text.lines().filter(|line| line.contains("panicked at")).map(str::to_owned).collect())
}
