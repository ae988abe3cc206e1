//! The servers' configuration files.

use std::{fs, io};

use serde_json::{Value, json};

use crate::network::Host;
use crate::servers::{Backend, Servers};

const SECRET: &str = "no secret: this cluster has a network of its own";

const PEER_PORT: usize = 7_946;

impl Servers {
    fn peer_address(&self, node: Host) -> String {
        self.address(node, PEER_PORT)
    }

    pub(crate) fn configure(&self) -> io::Result<()> {
        match self.access().backend {
            Backend::Raft => self.configure_raft(),
            Backend::Nats => self.configure_nats(),
        }
    }

    fn configure_raft(&self) -> io::Result<()> {
        let peers: Value =
            Host::NODES.into_iter().map(|peer| (peer.to_string(), self.peer_address(peer))).collect();
        Host::NODES.into_iter().try_for_each(|node| self.configure_node(node, json!({"peers": peers})))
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
        (cluster["node"], cluster["secrets"]) = (node.to_string().into(), json!([SECRET]));
        if self.programs.redirects {
            cluster["redirect"] = true.into();
        }
        let config = json!({"server": {"tokens": [self.token_entry], "cluster": cluster}});
        fs::write(self.data(node).with_extension("json"), config.to_string())
    }
}
