//! The three servers of a cluster.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use testkit::Process;

use crate::network::{Host, Network};

const SECRET: &str = "no secret: this cluster has a network of its own";
const HTTP_PORT: u16 = 8_080;
const PEER_PORT: u16 = 7_946;

/// The programs to run.
#[derive(Debug, clap::Args)]
pub(crate) struct Programs {
    /// The directory with `disruptor` and `ledger`
    #[arg(long, global = true, default_value = "target/debug")]
    programs: PathBuf,
    /// Where to put logs and data
    #[arg(long, global = true, default_value = "target/cluster")]
    directory: PathBuf,
}

/// How clients reach the nodes.
#[derive(Clone, Debug)]
pub(crate) struct Access {
    /// The address of each node, such as `10.0.0.2:8080`.
    pub(crate) nodes: [String; 3],
    pub(crate) token: String,
}

/// The fields are dropped in order, the servers before their network.
pub(crate) struct Servers {
    running: Vec<(Host, Process)>,
    network: Network,
    programs: Programs,
    pub(crate) access: Access,
}

fn address(node: Host, port: u16) -> String {
    format!("{}:{port}", node.address())
}

impl Servers {
    /// Starts all servers.
    pub(crate) fn start(programs: Programs) -> io::Result<Self> {
        let network = Network::new()?;
        let disruptor = programs.programs.join("disruptor");
        let output = Command::new(&disruptor)
            .args(["config", "token", "test", "--role", "admin", "-o", "json"])
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| io::Error::other(format!("{}: {error}", disruptor.display())))?;
        let created: Value = serde_json::from_slice(&output.stdout)?;
        let token = created["token"].as_str().unwrap_or_default().to_owned();
        let access = Access { nodes: Host::NODES.map(|node| address(node, HTTP_PORT)), token };
        fs::create_dir_all(&programs.directory)?;
        let mut servers = Self { running: Vec::new(), network, programs, access };

        let peers: Value =
            Host::NODES.iter().map(|peer| (peer.to_string(), address(*peer, PEER_PORT))).collect();
        for node in Host::NODES {
            let cluster = json!({"node": node.to_string(), "peers": peers, "secrets": [SECRET]});
            let config =
                json!({"server": {"tokens": [created["entry"]], "tls_proxy": true, "cluster": cluster}});
            fs::write(servers.path(node, ".json"), config.to_string())?;
        }
        servers.start_nodes(&Host::NODES)?;
        Ok(servers)
    }

    fn path(&self, node: Host, ending: &str) -> PathBuf {
        self.programs.directory.join(format!("{node}{ending}"))
    }

    pub(crate) fn start_nodes(&mut self, nodes: &[Host]) -> io::Result<()> {
        for &node in nodes {
            let mut command = Command::new(self.programs.programs.join("ledger"));
            command.args(["--bind", &address(node, HTTP_PORT)]).arg("--data").arg(self.path(node, ""));
            command.arg("--config").arg(self.path(node, ".json"));
            let log = File::options().create(true).append(true).open(self.path(node, ".log"))?;
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            self.network.set_unplugged(node, false);
            self.running.push((node, self.network.spawn(node, command)?.into()));
        }
        Ok(())
    }

    pub(crate) fn kill(&mut self, nodes: &[Host]) -> io::Result<()> {
        let mut killed: Vec<_> = self.running.extract_if(.., |(node, _)| nodes.contains(node)).collect();
        // Send all signals first, so that no process sees another one exit.
        killed.iter_mut().try_for_each(|(_, child)| Child::kill(child))?;
        killed.iter_mut().try_for_each(|(_, child)| child.wait().map(drop))
    }

    /// Unplugs the nodes before it kills them, so that nobody sees their connections close.
    pub(crate) fn lose_machines(&mut self, nodes: &[Host]) -> io::Result<()> {
        nodes.iter().for_each(|node| self.network.set_unplugged(*node, true));
        self.kill(nodes)
    }

    /// Returns a line for each server that has ended by itself.
    pub(crate) fn exits(&mut self) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for (node, child) in &mut self.running {
            lines.extend(child.try_wait()?.map(|status| format!("{node} ended by itself with {status}")));
        }
        Ok(lines)
    }

    /// Returns the lines of the logs that report a panic.
    pub(crate) fn panics(&self) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        for node in Host::NODES {
            let log = fs::read(self.path(node, ".log"))?;
            let log = String::from_utf8_lossy(&log);
            lines.extend(
                log.lines().filter(|it| it.contains("panicked at")).map(|it| format!("{node}: {it}")),
            );
        }
        Ok(lines)
    }
}
