//! The settings of a node that replicates by Raft.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use crate::membership::Secret;
use crate::{Error, Settings};

/// The settings of a node that replicates by Raft.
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
    /// because one that is down may have the cluster's data.
    pub bootstrap_expect: Option<usize>,
}

impl RaftSettings {
    /// Returns the default settings for the node with this name. `peers` has each node's name and `HOST:PORT`.
    pub fn new<N: Into<String>, A: Into<String>>(
        node: impl Into<String>,
        peers: impl IntoIterator<Item = (N, A)>,
        directory: impl Into<PathBuf>,
    ) -> Self {
        Self {
            cluster: Settings::default().cluster,
            node: node.into(),
            peers: peers.into_iter().map(|(name, address)| (name.into(), address.into())).collect(),
            bind: None,
            directory: directory.into(),
            url: String::new(),
            secrets: Vec::new(),
            lease: Duration::from_millis(400),
            bootstrap_expect: None,
        }
    }

    /// Checks the settings, and resolves this node's address in [`peers`](Self::peers).
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting.
    pub fn address(&self) -> Result<SocketAddr, Error> {
        let wrong =
            |setting, value: &str, remedy| Error::Setting { setting, value: value.to_owned(), remedy };
        self.common().check()?;
        for (name, address) in &self.peers {
            let peer = format!("{name}={address}");
            Settings { node: name.clone(), ..self.common() }.check().map_err(|_| {
                wrong("peers", &peer, "name each node with 1 to 100 ASCII letters, digits, `-` and `_`")
            })?;
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            if host.is_empty() || host.contains(['/', ' ']) || !port.parse::<u16>().is_ok_and(|port| port > 0)
            {
                return Err(wrong(
                    "peers",
                    &peer,
                    "write each node as `NAME=HOST:PORT`, such as `n1=10.0.0.1:7946`",
                ));
            }
            if self.peers.values().filter(|other| *other == address).count() > 1 {
                return Err(wrong("peers", &peer, "give each node its own address"));
            }
            if address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_unspecified()) {
                return Err(wrong(
                    "peers",
                    &peer,
                    "give the address at which the other nodes reach this one",
                ));
            }
        }
        let own = self
            .peers
            .get(&self.node)
            .ok_or_else(|| wrong("node", &self.node, "use one of the names in `peers`"))?;
        let mut found: Vec<_> = own.to_socket_addrs().into_iter().flatten().collect();
        // Gossip uses one address family, so all nodes must choose alike.
        found.sort_by_key(SocketAddr::is_ipv6);
        let address = *found.first().ok_or_else(|| wrong("peers", own, "use a host name that resolves"))?;
        let literal = self.peers.values().filter_map(|address| address.parse::<SocketAddr>().ok());
        match literal
            .chain([address])
            .chain(self.bind)
            .find(|it| !it.ip().is_loopback() && self.secrets.is_empty())
        {
            Some(open) => {
                Err(wrong("peers", &open.to_string(), "beyond loopback, give all nodes the same `secrets`"))
            }
            None => Ok(address),
        }
    }

    pub(super) fn common(&self) -> Settings {
        let (cluster, node, url) = (self.cluster.clone(), self.node.clone(), self.url.clone());
        Settings { cluster, node, url, lease: self.lease, servers: Vec::new(), ..Settings::default() }
    }
}
