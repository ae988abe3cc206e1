//! The settings of a server that belongs to a cluster.

use std::net::SocketAddr;

use disruptor_engine::config::{ByteSize, TimeSpan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::pipeline::Secret;

/// The settings of a server that belongs to a cluster. With `disruptor serve --cluster` alone, all have their
/// defaults.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSettings {
    /// The cluster's name. Several clusters can use the same NATS servers. The default is `disruptor`.
    pub name: Option<String>,
    /// This server's name in the cluster. The default is that of the machine.
    pub node: Option<String>,
    /// The address and port for gossip. The default is `127.0.0.1:7946`.
    #[schemars(with = "Option<String>")]
    pub bind: Option<SocketAddr>,
    /// The address at which other servers reach this one for gossip, if that isn't `bind`.
    #[schemars(with = "Option<String>")]
    pub advertise: Option<SocketAddr>,
    /// Other servers of the cluster, as `host:port` of their gossip. One that runs is enough.
    pub seeds: Vec<String>,
    /// The secrets that encrypt gossip, at least 16 bytes each. The first encrypts, and all are understood, so
    /// that a secret can be changed without a stop. Gossip beyond this machine needs one.
    pub secrets: Vec<Secret>,
    /// How often this server checks that another one lives. The default is 1 s.
    pub probe_interval: Option<TimeSpan>,
    /// How often it sends news to others. The default is 200 ms.
    pub gossip_interval: Option<TimeSpan>,
    /// How long a server that missed a check has time to object before it counts as down. The default is 5 s.
    pub suspicion: Option<TimeSpan>,
    /// The addresses of NATS servers with JetStream. The default is `nats://127.0.0.1:4222`.
    pub nats: Vec<String>,
    /// The address at which clients and other servers reach this one. The default is made of `server.bind`.
    pub url: Option<String>,
    /// The time without a sign of a pipeline's leader after which another server takes over. The default is
    /// 1.5 s.
    pub lease: Option<TimeSpan>,
    /// The number of NATS servers that keep each stream. The default is 3 in a cluster, and otherwise 1.
    pub replicas: Option<usize>,
    /// The size that JetStream keeps of each stream. The default is 1 GiB.
    pub keep: Option<ByteSize>,
}

impl ClusterSettings {
    /// Takes from `other` what these settings don't say.
    #[must_use]
    pub(crate) fn or(self, other: Self) -> Self {
        let all = |own: Vec<String>, other| if own.is_empty() { other } else { own };
        Self {
            name: self.name.or(other.name),
            node: self.node.or(other.node),
            bind: self.bind.or(other.bind),
            advertise: self.advertise.or(other.advertise),
            seeds: all(self.seeds, other.seeds),
            secrets: if self.secrets.is_empty() { other.secrets } else { self.secrets },
            probe_interval: self.probe_interval.or(other.probe_interval),
            gossip_interval: self.gossip_interval.or(other.gossip_interval),
            suspicion: self.suspicion.or(other.suspicion),
            nats: all(self.nats, other.nats),
            url: self.url.or(other.url),
            lease: self.lease.or(other.lease),
            replicas: self.replicas.or(other.replicas),
            keep: self.keep.or(other.keep),
        }
    }

    /// Returns this server's name.
    pub(crate) fn node(&self) -> String {
        self.node.clone().unwrap_or_else(|| {
            let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let plain = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
            name.chars().map(plain).collect()
        })
    }
}
