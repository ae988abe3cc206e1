//! The settings of a node.

use std::fmt;
use std::time::Duration;

use crate::{Error, hide_login};

/// The settings of a node that replicates streams.
#[derive(Clone)]
pub struct Settings {
    /// The cluster's name. Several clusters can use the same NATS servers.
    pub cluster: String,
    /// This node's name. No other node of the cluster has it.
    pub node: String,
    /// The URL at which clients reach this node, such as `http://10.0.0.1:8080`.
    pub url: String,
    /// The URLs of NATS servers, such as `nats://10.0.0.1:4222`. One reachable server is enough. The first is
    /// preferred, so list the local one first. A URL can include credentials: `nats://user:password@host` or
    /// `nats://token@host`.
    pub servers: Vec<String>,
    /// How long the leader may be silent before another node takes over. The default is 1.5 s. The leader
    /// sends five heartbeats per lease.
    pub lease: Duration,
    /// The number of NATS servers that keep each stream. The default is 3 in a cluster, and otherwise 1.
    pub replicas: Option<usize>,
    /// How many bytes JetStream retains of each stream. The default is 1 GiB. Nodes that need older events
    /// fetch them from the leader.
    pub keep: u64,
}

/// Hides the logins in the addresses.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, node, url, servers, lease, replicas, keep } = self;
        f.debug_struct("Settings")
            .field("cluster", cluster)
            .field("node", node)
            .field("url", url)
            .field("servers", &servers.iter().map(|address| hide_login(address)).collect::<Vec<_>>())
            .field("lease", lease)
            .field("replicas", replicas)
            .field("keep", keep)
            .finish()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster: "disruptor".to_owned(),
            node: String::new(),
            url: String::new(),
            servers: vec!["nats://127.0.0.1:4222".to_owned()],
            lease: Duration::from_millis(1500),
            replicas: None,
            keep: 1 << 30,
        }
    }
}

impl Settings {
    /// Rejects values that other nodes or NATS would misinterpret.
    ///
    /// # Errors
    /// Returns [`Error::Setting`] for an invalid setting.
    pub fn check(&self) -> Result<(), Error> {
        let is_plain = |name: &str| {
            (1..=100).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
        };
        for (setting, value) in [("cluster", &self.cluster), ("node", &self.node)] {
            if !is_plain(value) {
                let remedy = "use 1 to 100 ASCII letters, digits, `-` and `_`";
                return Err(Error::Setting { setting, value: value.clone(), remedy });
            }
        }
        if self.lease < Duration::from_millis(100) {
            let remedy = "use at least 100 ms, or the leadership will keep changing";
            return Err(Error::Setting { setting: "lease", value: format!("{:?}", self.lease), remedy });
        }
        Ok(())
    }
}
