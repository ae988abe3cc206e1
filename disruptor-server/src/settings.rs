//! The settings of the server itself, as the table `server` of a configuration has them.

mod cluster;

use std::path::PathBuf;
use std::time::Duration;

use disruptor_api::{ByteSize, TimeSpan};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::auth::Token;
use cluster::ClusterTable;
pub use cluster::{ClusterOptions, ClusterSettings};

/// The default address.
pub(crate) const ADDRESS: &str = "127.0.0.1:8080";

/// The settings of the server. A reload takes all of them but the address and the number of threads.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The address and port to listen on.
    pub bind: Option<String>,
    /// The number of threads that serve requests. The default is one for two processors, up to 8.
    pub threads: Option<usize>,
    /// The tokens that clients may send. Without any, everybody who reaches the server may do everything.
    pub tokens: Vec<Token>,
    /// The certificate and key for HTTPS. Without them, the server speaks HTTP.
    pub tls: Option<Tls>,
    /// The origins whose pages may call the server from a browser, such as `https://example.com`.
    pub origins: Vec<String>,
    /// What clients may ask of the server.
    pub limits: Limits,
    /// The cluster to which the server belongs. Without it, pipelines have no copies.
    #[schemars(with = "Option<ClusterTable>")]
    pub cluster: Option<ClusterSettings>,
}

/// The [`Settings`] as a file has them, where the table `cluster` also has the [`ClusterOptions`].
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ServerTable {
    bind: Option<String>,
    threads: Option<usize>,
    tokens: Vec<Token>,
    tls: Option<Tls>,
    origins: Vec<String>,
    limits: Limits,
    cluster: Option<ClusterTable>,
}

impl ServerTable {
    pub(crate) fn split(self) -> (Settings, ClusterOptions) {
        let Self { bind, threads, tokens, tls, origins, limits, cluster } = self;
        let (cluster, options) = cluster.map(ClusterTable::split).unzip();
        (Settings { bind, threads, tokens, tls, origins, limits, cluster }, options.unwrap_or_default())
    }
}

/// The files for HTTPS, in PEM format.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The certificate, followed by those that signed it.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// What clients may ask of the server.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// The largest request that is read as a whole. NDJSON is read as it arrives and has no limit.
    pub request: ByteSize,
    /// The number of connections at a time.
    pub connections: usize,
    /// The number of requests a second from one address.
    pub requests: u32,
    /// How long a client may take for the head of a request, and between two parts of its body.
    pub pause: TimeSpan,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request: ByteSize(64 << 20),
            connections: 10_000,
            requests: 200_000,
            pause: TimeSpan(Duration::from_secs(60)),
        }
    }
}
