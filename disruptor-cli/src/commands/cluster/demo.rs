//! `disruptor cluster demo`: a whole cluster on this machine.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use disruptor_client::{Client, Definition};
use serde_json::json;

use crate::failure::{Code, Failure};

const NODES: [&str; 3] = ["a", "b", "c"];

/// How long the cluster may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The delay before a process that has exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// How often the processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Start three servers and three nats-servers on this machine, to try a cluster
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor cluster demo
  disruptor cluster demo --nats-server ~/bin/nats-server --port 9001

The cluster has a `quorum` pipeline `orders`. Kill any process to see a failover. A killed process restarts \
after 10 s. Ctrl-C stops all processes, and the data is kept for the next run.")]
pub(crate) struct Demo {
    /// The nats-server binary
    #[arg(long, value_name = "PATH", env = "NATS_SERVER", hide_env_values = true)]
    #[arg(default_value = "nats-server")]
    nats_server: PathBuf,
    /// The directory for data, configurations and logs
    #[arg(long, value_name = "DIR", default_value = "trial")]
    data: PathBuf,
    /// The port of the first server; the others get the next two. 0 picks free ports
    #[arg(long, default_value_t = 8080, value_parser = clap::value_parser!(u16).range(..=65533))]
    port: u16,
}

impl Demo {
    pub(super) fn run(self) -> Result<(), Failure> {
        let unusable = |error: io::Error| {
            Failure::new(Code::Failed, format!("cannot use {}: {error}", self.data.display()))
                .help("choose another directory with `--data`")
        };
        fs::create_dir_all(&self.data).map_err(unusable)?;
        let lock = File::create(self.data.join("lock")).map_err(unusable)?;
        lock.try_lock().map_err(|_| unusable(io::Error::other("another demo is running there")))?;
        let mut processes = self.configure(&self.ports()?).map_err(unusable)?;
        let group = Group::new()
            .map_err(|error| Failure::new(Code::Failed, format!("cannot start `sh`: {error}")))?;
        processes.iter_mut().try_for_each(|process| process.start(&group))?;
        wait_until_ready(&mut processes)?;
        for process in &processes {
            println!("{:<7} {:<23} process {}", process.name, process.url, process.id());
        }
        let first = &processes[NODES.len()].url;
        anstream::eprintln!(
            "the cluster is up, with its data and logs in {}; Ctrl-C stops it. Try:\n  \
             disruptor --url {first} event publish orders '{{\"quantity\": 5}}'\n  \
             disruptor --url {first} cluster members",
            self.data.display()
        );
        loop {
            thread::sleep(POLL_INTERVAL);
            processes.iter_mut().try_for_each(|process| process.restart_if_due(&group))?;
        }
    }

    /// Returns the ports of each node: for HTTP, gossip, NATS, and NATS's routes.
    fn ports(&self) -> Result<Vec<[u16; 4]>, Failure> {
        // All ports stay bound until the last one is chosen, so that none is picked twice.
        let mut taken = Vec::new();
        let mut take = |port: u16| {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
            let port = tcp.local_addr()?.port();
            taken.push(tcp);
            io::Result::Ok(port)
        };
        let mut gossip = Vec::new();
        let node = |index: u16| {
            let http = if self.port == 0 { 0 } else { self.port + index };
            let mut choose = || {
                gossip.push(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?);
                io::Result::Ok([
                    take(http)?,
                    gossip[usize::from(index)].local_addr()?.port(),
                    take(0)?,
                    take(0)?,
                ])
            };
            choose().map_err(|error| {
                Failure::new(Code::Failed, format!("cannot listen on port {http}: {error}"))
                    .help("choose other ports with `--port`")
            })
        };
        (0..NODES.len() as u16).map(node).collect()
    }

    /// Writes the configurations, and returns the nats-servers followed by the servers.
    fn configure(&self, ports: &[[u16; 4]]) -> io::Result<Vec<Process>> {
        let (mut nats, mut servers) = (Vec::new(), Vec::new());
        // Make a relative path absolute, because the child processes have a different working directory.
        let is_path = self.nats_server.components().count() > 1;
        let program =
            if is_path { std::path::absolute(&self.nats_server)? } else { self.nats_server.clone() };
        for (index, (node, [http, gossip, client, route])) in NODES.into_iter().zip(ports).enumerate() {
            // Each server lists its own nats-server first.
            let all = |scheme: &str, kind: usize| -> Vec<String> {
                let from_here = ports.iter().cycle().skip(index).take(ports.len());
                from_here.map(|ports| format!("{scheme}127.0.0.1:{}", ports[kind])).collect()
            };
            let name = format!("nats-{node}");
            let config = json!({
                "server_name": name, "listen": format!("127.0.0.1:{client}"),
                "jetstream": {"store_dir": name},
                "cluster": {
                    "name": "trial", "listen": format!("127.0.0.1:{route}"), "routes": all("nats://", 3)[1..],
                    "ping_interval": "1s", "ping_max": 2,
                },
            });
            let url = format!("nats://127.0.0.1:{client}");
            nats.push(Process::new(&self.data, &name, url, Command::new(&program), &config)?);
            let config = json!({"server": {
                "bind": format!("127.0.0.1:{http}"),
                "cluster": {
                    "node": node, "bind": format!("127.0.0.1:{gossip}"), "seeds": all("", 1)[1..],
                    "nats": all("nats://", 2), "keep": "64 MiB",
                },
            }});
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["serve", "--data", node]);
            servers.push(Process::new(
                &self.data,
                node,
                format!("http://127.0.0.1:{http}"),
                command,
                &config,
            )?);
        }
        nats.extend(servers);
        Ok(nats)
    }
}

/// Waits until every server has the pipeline `orders`.
fn wait_until_ready(processes: &mut [Process]) -> Result<(), Failure> {
    let (deadline, orders) =
        (Instant::now() + START_TIMEOUT, Definition::new("orders").consistency("quorum"));
    for index in NODES.len()..processes.len() {
        let client = Client::builder(&processes[index].url).retry_for(Duration::ZERO).build()?;
        // Accept status 409 (conflict), because an earlier run may have created the pipeline with a different
        // definition.
        while let Some(error) = client.create(&orders).err().filter(|error| error.status() != Some(409)) {
            if let Some(ended) = processes.iter_mut().find_map(|it| it.has_ended().then_some(it)) {
                let help = format!("{} says why", ended.log.display());
                return Err(Failure::new(Code::Failed, format!("`{}` has ended", ended.name)).help(help));
            }
            if Instant::now() >= deadline {
                return Err(error.into());
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// A process group whose processes are killed when this program exits. A signal handler wouldn't work,
/// because it can't catch SIGKILL. Instead, a shell leads the group, and kills the group as soon as its pipe
/// from this program closes.
struct Group(Child);

impl Group {
    fn new() -> io::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", "trap '' HUP; read -r line; kill -s KILL 0"]).process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Self)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // `wait` first closes the pipe to the shell.
        let _ = self.0.wait();
    }
}

/// A server or a nats-server.
struct Process {
    name: String,
    url: String,
    command: Command,
    log: PathBuf,
    child: Option<Child>,
    ended: Option<Instant>,
}

impl Process {
    fn new(
        directory: &Path,
        name: &str,
        url: String,
        mut command: Command,
        config: &serde_json::Value,
    ) -> io::Result<Self> {
        let (file, log) = (format!("{name}.json"), directory.join(format!("{name}.log")));
        fs::write(directory.join(&file), format!("{config:#}\n"))?;
        let output = File::options().create(true).append(true).open(&log)?;
        command.args(["--config", &file]).current_dir(directory);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Self { name: name.to_owned(), url, command, log, child: None, ended: None })
    }

    fn start(&mut self, group: &Group) -> Result<(), Failure> {
        let child = self.command.process_group(group.0.id() as i32).spawn().map_err(|error| {
            let text = format!("cannot start {}: {error}", self.command.get_program().display());
            let failure = Failure::new(Code::Failed, text);
            if error.kind() != ErrorKind::NotFound {
                return failure;
            }
            failure.help("install nats-server (https://nats.io/download), or name it with `--nats-server`")
        })?;
        (self.child, self.ended) = (Some(child), None);
        Ok(())
    }

    fn id(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    fn has_ended(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| !matches!(child.try_wait(), Ok(None)))
    }

    fn restart_if_due(&mut self, group: &Group) -> Result<(), Failure> {
        if self.ended.is_some_and(|time| time.elapsed() >= RESTART_DELAY) {
            self.start(group)?;
            anstream::eprintln!("`{}` has restarted as process {}", self.name, self.id());
        } else if self.ended.is_none() && self.has_ended() {
            self.ended = Some(Instant::now());
            anstream::eprintln!("`{}` has exited, and restarts in {RESTART_DELAY:?}", self.name);
        }
        Ok(())
    }
}
