//! Runs a cluster on NATS, and carries out the procedures of `docs/operating/nats.md`.
//!
//! Each nats-server has a host of its own, so that faults can meet it alone or together with a server.

use serde_json::{Value, json};

use super::server::{Build, DATA, PEER_PORT, Server};
use super::{Cluster, Skipped};
use crate::tracer::Image;

const CLIENT_PORT: u16 = 4_222;
const ROUTE_PORT: u16 = 6_222;

/// What a server advises if JetStream doesn't work.
const EMPTYING_ADVICE: &str = "empty the stores of all NATS servers";

fn url(nats: &Server, port: u16) -> String {
    format!("nats://{}:{port}", nats.host.address.get())
}

impl Cluster {
    pub(super) fn add_nats_servers(&self) {
        for number in 1..=self.setup.nats.unwrap_or(0) {
            let host = self.machines.add_host(&format!("nats{number}"));
            let nats = Server::new(host.unwrap_or_else(|error| panic!("{error}")), Build::Nats);
            self.nats_servers.borrow_mut().push(nats);
        }
    }

    /// Returns none once the cluster has migrated.
    pub(super) fn nats_servers(&self) -> Vec<&'static Server> {
        self.nats_servers.borrow().clone()
    }

    pub(super) fn is_on_nats(&self) -> bool {
        !self.nats_servers.borrow().is_empty()
    }

    pub(super) fn start_nats(&self, nats: &Server) {
        let all = self.nats_servers();
        let address = nats.host.address.get();
        let mut config = json!({
            "server_name": nats.to_string(),
            "listen": format!("{address}:{CLIENT_PORT}"),
            "jetstream": {"store_dir": DATA},
        });
        if all.len() > 1 {
            let others = all.iter().filter(|other| **other != nats);
            config["cluster"] = json!({
                "name": "events",
                "listen": format!("{address}:{ROUTE_PORT}"),
                "routes": others.map(|other| url(other, ROUTE_PORT)).collect::<Value>(),
                "ping_interval": "1s",
                "ping_max": 2,
            });
        }
        let path = self.write_configuration(nats, &config);
        nats.launch("nats-server", &format!("--config {path}"), &[]);
        nats.is_ending.set(false);
    }

    /// Returns the keys of `server.cluster` that a server on NATS has instead of `peers`.
    pub(super) fn nats_settings(&self, server: &Server, seeds: Vec<String>) -> Value {
        let mut urls: Vec<_> = self.nats_servers().iter().map(|nats| url(nats, CLIENT_PORT)).collect();
        // Each server begins with another one, as if that ran on its machine.
        let place = self.servers.borrow().iter().position(|other| *other == server).expect("it is a server");
        let first = place % urls.len();
        urls.rotate_left(first);
        let bind = format!("{}:{PEER_PORT}", server.host.address.get());
        json!({"bind": bind, "seeds": seeds, "nats": urls, "keep": format!("{} MiB", self.setup.keep_mib)})
    }

    pub(super) fn wipe_nats(&self, servers: &[&Server]) -> Result<(), Skipped> {
        let all = self.nats_servers();
        if servers.is_empty() || !servers.iter().all(|server| all.contains(server)) {
            return Err("these are no nats-servers");
        }
        self.update_unsettled(|it| it.members = true);
        let is_partial = servers.len() < all.len();
        self.update_unsettled(|it| it.nats_data = is_partial);
        for nats in servers {
            nats.kill();
            Image::empty_directory().put(nats.host, DATA).expect("the disk has room");
            self.start(nats);
        }
        Ok(())
    }

    /// Whether JetStream has lost writes, and the text of a `failure` or an alert says to empty its stores.
    pub(super) async fn is_jetstream_broken(&self, failure: &str) -> bool {
        if !self.unsettled.get().nats_data || self.nats_servers().len() < 2 {
            return false;
        }
        let mut text = failure.to_owned();
        for server in self.members() {
            text += &self.get(server, "/api/v1/alerts").await.text();
        }
        text.contains(EMPTYING_ADVICE)
    }

    /// Empties all stores, if JetStream is [broken](Self::is_jetstream_broken). Returns whether it has.
    pub(super) async fn mend_jetstream(&self, failure: &str) -> bool {
        if !self.is_jetstream_broken(failure).await {
            return false;
        }
        self.tell("  a server says to empty the stores of NATS, so the operator does");
        self.wipe_nats(&self.nats_servers()).is_ok()
    }
}
