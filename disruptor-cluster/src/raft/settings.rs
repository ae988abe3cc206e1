//! The settings of a node that replicates by Raft.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::Error;
use crate::membership::Secret;

const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);

fn invalid_setting(setting: &'static str, value: &str, remedy: &'static str) -> Error {
    Error::Setting { setting, value: value.to_owned(), remedy }
}

/// Whether the address has the form `HOST:PORT`, with a port other than 0.
fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    !host.is_empty() && !host.contains(['/', ' ', ',']) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

fn is_plain_name(name: &str) -> bool {
    (1..=100).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
}

/// The settings of a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftSettings {
    /// The cluster's name. Nodes of different clusters refuse each other.
    pub cluster: String,
    /// This node's name, which is one of the [`peers`](Self::peers).
    pub node: String,
    /// The `HOST:PORT` of each node by its name, including this one. A node that joins later needs only
    /// itself and one running node.
    pub peers: BTreeMap<String, String>,
    /// If set, [`peers`](Self::peers) names only this node, which finds the others through the nodes at these
    /// addresses (`HOST:PORT`). One running seed is enough to join a cluster. A new cluster begins once all
    /// seeds respond, and all of their seeds.
    pub seeds: Option<Vec<String>>,
    /// Where this node listens. The default is its address in [`peers`](Self::peers).
    pub bind: Option<SocketAddr>,
    /// The directory for this node's id, and for its replica of the list of pipelines.
    pub directory: PathBuf,
    /// The URL at which clients reach this node, such as `http://10.0.0.1:8080`.
    pub url: String,
    /// The nodes authenticate each other with these, and encrypt. A node presents the first secret, and
    /// accepts any. Without a secret, all addresses must be on loopback.
    pub secrets: Vec<Secret>,
    /// How long a node may be silent before the others replace it as a leader. The default is 400 ms.
    pub lease: Duration,
    /// How many nodes, including this one, must be up to found a new cluster. The default is all peers,
    /// because one that is down may have the cluster's data. With [`seeds`](Self::seeds), the default is 2.
    pub bootstrap_expect: Option<usize>,
    /// Whether the node is at the second site. It then copies everything without a vote, until a
    /// [recovery](crate::Cluster::recover) moves the voters there.
    pub second_site: bool,
}

impl RaftSettings {
    /// Returns the default settings for the node with this name. `peers` has each node's name and
    /// `HOST:PORT`.
    pub fn new<N: Into<String>, A: Into<String>>(
        node: impl Into<String>,
        peers: impl IntoIterator<Item = (N, A)>,
        directory: impl Into<PathBuf>,
    ) -> Self {
        Self {
            cluster: "disruptor".to_owned(),
            node: node.into(),
            peers: peers.into_iter().map(|(name, address)| (name.into(), address.into())).collect(),
            seeds: None,
            bind: None,
            directory: directory.into(),
            url: String::new(),
            secrets: Vec::new(),
            lease: Duration::from_millis(400),
            bootstrap_expect: None,
            second_site: false,
        }
    }

    /// Checks the settings, without looking up any name.
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting.
    pub fn check(&self) -> Result<(), Error> {
        for (setting, name) in [("cluster", &self.cluster), ("node", &self.node)] {
            if !is_plain_name(name) {
                return Err(invalid_setting(
                    setting,
                    name,
                    "use 1 to 100 ASCII letters, digits, `-` and `_`",
                ));
            }
        }
        if self.lease < Duration::from_millis(100) {
            let remedy = "use at least 100 ms, or the leadership will keep changing";
            return Err(invalid_setting("lease", &format!("{:?}", self.lease), remedy));
        }
        if let Some(seed) = self.seeds.iter().flatten().find(|seed| !is_host_and_port(seed)) {
            return Err(invalid_setting(
                "seeds",
                seed,
                "write each seed as `HOST:PORT`, such as `10.0.0.1:7946`",
            ));
        }
        for (name, address) in &self.peers {
            let peer = format!("{name}={address}");
            let invalid = |remedy: &'static str| invalid_setting("peers", &peer, remedy);
            if !is_plain_name(name) {
                return Err(invalid("name each node with 1 to 100 ASCII letters, digits, `-` and `_`"));
            }
            if !is_host_and_port(address) {
                return Err(invalid("write each node as `NAME=HOST:PORT`, such as `n1=10.0.0.1:7946`"));
            }
            if self.peers.values().filter(|other| *other == address).count() > 1 {
                return Err(invalid("give each node its own address"));
            }
            if address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified()) {
                return Err(invalid("give the address at which the other nodes reach this one"));
            }
        }
        if !self.peers.contains_key(&self.node) {
            return Err(invalid_setting("node", &self.node, "use one of the names in `peers`"));
        }
        // Only IP addresses can be checked now. Host names would need a lookup.
        let ip_addresses = self.peers.values().filter_map(|address| address.parse::<SocketAddr>().ok());
        for address in ip_addresses.chain(self.bind) {
            self.check_loopback_or_tls(address)?;
        }
        Ok(())
    }

    /// Requires `secrets` for any address beyond loopback, because only connections with `secrets` use TLS.
    fn check_loopback_or_tls(&self, address: SocketAddr) -> Result<(), Error> {
        if address.ip().is_loopback() || !self.secrets.is_empty() {
            return Ok(());
        }
        Err(invalid_setting(
            "peers",
            &address.to_string(),
            "beyond loopback, give all nodes the same `secrets`",
        ))
    }

    /// Checks the settings, and resolves this node's address in [`peers`](Self::peers).
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting.
    pub fn address(&self) -> Result<SocketAddr, Error> {
        self.check()?;
        let address = self.resolve_own_address()?;
        self.check_loopback_or_tls(address).map(|()| address)
    }

    /// Like [`address`](Self::address), but retries for up to `limit` until this node's name resolves to this
    /// machine.
    ///
    /// An orchestrator publishes a name only after it has started the node. Before each retry, `on_wait` gets
    /// the error.
    ///
    /// # Errors
    /// As [`address`](Self::address).
    pub fn wait_for_address(
        &self,
        limit: Duration,
        mut on_wait: impl FnMut(&Error),
    ) -> Result<SocketAddr, Error> {
        self.check()?;
        let started = Instant::now();
        let address = loop {
            match self.resolve_own_address().and_then(|address| self.check_local(address).map(|()| address)) {
                Ok(address) => break address,
                Err(error) if started.elapsed() >= limit => return Err(error),
                Err(error) => on_wait(&error),
            }
            std::thread::sleep(LOOKUP_INTERVAL);
        };
        self.check_loopback_or_tls(address)?;
        Ok(address)
    }

    /// Resolves this node's entry in `peers`. The caller must have run `check`, which ensures that the entry
    /// exists.
    fn resolve_own_address(&self) -> Result<SocketAddr, Error> {
        let own = &self.peers[&self.node];
        let unresolved = || invalid_setting("peers", own, "use a host name that resolves");
        let addresses: Vec<SocketAddr> = own.to_socket_addrs().map_err(|_| unresolved())?.collect();
        // Prefer IPv4. Gossip uses one address family, so all nodes must choose the same.
        addresses.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or_else(unresolved)
    }

    /// Fails if this node's host name has resolved to an address of another machine, on which the node can't
    /// listen. The check is skipped if `bind` is set, or if `peers` gives this node an IP address.
    fn check_local(&self, address: SocketAddr) -> Result<(), Error> {
        let own = &self.peers[&self.node];
        if self.bind.is_some() || own.parse::<SocketAddr>().is_ok() {
            return Ok(());
        }
        // Bind a socket only as a test. `AddrNotAvailable` means that this machine doesn't have the address.
        // Other errors, such as a port in use, don't show that, and are ignored.
        match UdpSocket::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => Err(invalid_setting(
                "peers",
                own,
                "use a host name that resolves to an address of this machine",
            )),
            _ => Ok(()),
        }
    }

    /// Returns how many nodes the settings expect the cluster to have, at least.
    pub(super) fn expected_nodes(&self) -> usize {
        match &self.seeds {
            None => self.peers.len(),
            Some(seeds) => seeds.len().max(self.nodes_to_found()),
        }
    }

    /// Returns how many nodes must be up to found a cluster.
    pub(super) fn nodes_to_found(&self) -> usize {
        // A node without seeds may be an emptied member of a cluster that can't reach it now. So by default,
        // it waits until some node dials it.
        self.bootstrap_expect.unwrap_or(if self.seeds.is_some() { 2 } else { self.peers.len() })
    }
}
