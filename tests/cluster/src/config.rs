//! The servers' configuration files, which follow the nodes' names and addresses.

use std::{fs, io};

use serde_json::{Value, json};

use crate::network::Host;
use crate::servers::{Backend, Servers};

const SECRET: &str = "no secret: this cluster has a network of its own";

const PEER_PORT: usize = 7_946;

/// The distance between the ports that a node has before and after a move.
const MOVE_PORTS: usize = 100;

/// What an operator has changed. A node is listed once for each change.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) renamed: Vec<Host>,
    pub(crate) moved: Vec<Host>,
}

impl Servers {
    /// Returns a node's name, which always begins with that of its host.
    fn name(&self, node: Host) -> String {
        match self.changes.renamed.iter().filter(|it| **it == node).count() {
            0 => node.to_string(),
            count => format!("{node}-{count}"),
        }
    }

    fn peer_address(&self, node: Host) -> String {
        let moves = self.changes.moved.iter().filter(|it| **it == node).count();
        self.address(node, PEER_PORT + moves * MOVE_PORTS)
    }

    /// Writes all files. A running server keeps its old settings until it restarts.
    pub(crate) fn configure(&self) -> io::Result<()> {
        match self.access().backend {
            Backend::Raft => self.configure_raft(),
            Backend::Nats => self.configure_nats(),
        }
    }

    fn configure_raft(&self) -> io::Result<()> {
        for node in Host::NODES.into_iter().chain([Host::SPARE]) {
            // Only the spare lists itself, so the others have to learn of it.
            let peers = Host::NODES.into_iter().chain([node]);
            let peers: Value = peers.map(|peer| (self.name(peer), self.peer_address(peer))).collect();
            self.configure_node(node, json!({"peers": peers}))?;
        }
        Ok(())
    }

    fn configure_nats(&self) -> io::Result<()> {
        for (index, node) in Host::NODES.into_iter().enumerate() {
            let seeds = Host::NODES.into_iter().filter(|seed| *seed != node);
            // List the nats-server on the node's own machine first.
            let nats = (index..index + 3).map(|index| self.address(Host::NATS[index % 3], 4_222));
            let cluster = json!({
                "keep": self.programs.keep,
                "bind": self.peer_address(node),
                "seeds": seeds.map(|seed| self.peer_address(seed)).collect::<Value>(),
                "nats": nats.map(|address| format!("nats://{address}")).collect::<Value>(),
            });
            self.configure_node(node, cluster)?;
        }
        let sync_interval = if self.programs.sync_nats { "always" } else { "2m" };
        let routes = Host::NATS.map(|nats| format!("nats://{}", self.address(nats, 6_222)));
        for nats in Host::NATS {
            let config = json!({
                "server_name": nats.to_string(),
                "listen": self.address(nats, 4_222),
                "jetstream": {"store_dir": self.data(nats), "sync_interval": sync_interval},
                "cluster": {
                    "name": "test",
                    "listen": self.address(nats, 6_222),
                    "routes": routes,
                    "ping_interval": "1s",
                    "ping_max": 2,
                },
            });
            fs::write(self.data(nats).with_extension("json"), config.to_string())?;
        }
        Ok(())
    }

    fn configure_node(&self, node: Host, mut cluster: Value) -> io::Result<()> {
        (cluster["node"], cluster["secrets"]) = (self.name(node).into(), json!([SECRET]));
        if self.programs.redirects {
            cluster["redirect"] = true.into();
        }
        let config = json!({"server": {"tokens": [self.token_entry], "cluster": cluster}});
        fs::write(self.data(node).with_extension("json"), config.to_string())
    }
}
