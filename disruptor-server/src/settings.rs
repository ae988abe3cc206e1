//! The settings of the server itself: the `server` table of a configuration.

mod cluster;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use disruptor_api::{ByteSize, CoreList, Problem, Secret, TimeSpan, WaitStrategy};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::auth::Token;
pub use cluster::ClusterSettings;
pub(crate) use cluster::with_scheme;

/// The default address.
pub(crate) const ADDRESS: &str = "127.0.0.1:8080";

/// The settings of the server. A reload applies all of them except the address and the number of threads.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Settings {
    /// The address and port to listen on. The default is `127.0.0.1:8080`.
    pub(crate) bind: Option<String>,
    /// The number of threads that serve requests. The default is one per two CPUs, up to 8.
    pub(crate) threads: Option<usize>,
    /// The tokens that clients may send. If there are no tokens, anyone who can reach the server has full
    /// access.
    pub(crate) tokens: Vec<Arc<Token>>,
    /// The certificate and key for HTTPS. Without them, the server speaks HTTP.
    pub(crate) tls: Option<Tls>,
    /// Whether a proxy or the network encrypts all traffic to this server. Beyond loopback, the server needs
    /// either this or `tls`. The default is false.
    pub(crate) tls_proxy: bool,
    /// The origins whose pages may call the server from a browser, such as `https://example.com`.
    pub(crate) origins: Vec<String>,
    /// Limits on clients.
    pub(crate) limits: Limits,
    /// The cluster to which the server belongs. Without it, pipelines aren't replicated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<ClusterSettings>,
    /// The memory budget for requests, readers, queues, stages and caches. The default is half of the memory
    /// that the process's limits, its container and the machine allow.
    pub(crate) memory: Option<ByteSize>,
    /// How long a pipeline keeps its threads and its queue after its last event. The default is 5 seconds. A
    /// change takes effect at the next start.
    idle_timeout: Option<TimeSpan>,
    /// How the server reads its files in the background, to find damage while another copy still exists.
    pub(crate) scrub: ScrubOptions,
    /// The secret that signs tickets, at least 16 bytes. Servers with the same secret and the same tokens
    /// accept each other's tickets. By default, a cluster uses `cluster.secrets`, and a single server
    /// generates a secret.
    #[schemars(with = "Option<String>")]
    pub(crate) ticket_secret: Option<Secret>,
    /// Where and how the program's services run on this machine, by the service's name. A change takes effect
    /// at the next start.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) services: BTreeMap<String, ServiceOptions>,
}

impl Settings {
    /// Fails if other machines could use a server at this address without a token, or overhear one.
    pub(crate) fn check_exposure(&self, address: SocketAddr) -> Result<(), Error> {
        if address.ip().is_loopback() {
            Ok(())
        } else if self.tokens.is_empty() {
            Err(Error::Open { address: address.to_string() })
        } else if self.tls.is_none() && !self.tls_proxy {
            Err(Error::Unencrypted { address: address.to_string() })
        } else {
            Ok(())
        }
    }

    /// Fails if the server has tokens, but any process could read its events by joining its `cluster`.
    pub(crate) fn check_cluster_secret(&self, cluster: &ClusterSettings) -> Result<(), Problem> {
        if self.tokens.is_empty() || !cluster.secrets.is_empty() {
            return Ok(());
        }
        let text = "the server has tokens, but any process can join its cluster, and then read every event";
        let help = "set `server.cluster.secrets` on all servers, and restart them";
        Err(Problem::new(text).at("/server/cluster").help(help))
    }

    pub(crate) fn idle_timeout(&self) -> Duration {
        self.idle_timeout.map_or(Duration::from_secs(5), |timeout| timeout.0)
    }
}

/// How the server reads its files in the background.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ScrubOptions {
    /// How much it reads each second. The default is 4 MiB, and 0 turns the scrub off.
    pub(crate) rate: ByteSize,
    /// The least time between two passes over a pipeline. The default is an hour.
    pub(crate) interval: TimeSpan,
}

impl Default for ScrubOptions {
    fn default() -> Self {
        Self { rate: ByteSize(4 << 20), interval: TimeSpan(Duration::from_secs(3600)) }
    }
}

/// The threads of a service. These keys override the service's builder, but not its declaration.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ServiceOptions {
    /// The cores that the service is pinned to. The first is for the thread that reads the log. If there is a
    /// further core for each thread of the declaration, each gets its own. Otherwise the first thread runs
    /// all stages except effects.
    pub(crate) cores: Option<CoreList>,
    /// How the service's stages wait for calls.
    pub(crate) wait_strategy: Option<WaitStrategy>,
}

/// The files for HTTPS, in PEM format.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tls {
    /// The server's certificate, followed by the rest of its chain.
    pub(crate) certificate: PathBuf,
    /// The private key.
    pub(crate) key: PathBuf,
}

/// Limits on clients.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    /// The maximum size of a buffered request body. NDJSON is streamed, and has no limit.
    pub(crate) max_request: ByteSize,
    /// The maximum number of concurrent connections.
    pub(crate) connections: usize,
    /// The maximum number of requests per second from one IP address.
    pub(crate) requests_per_second: u32,
    /// The timeout for reading a request's headers, and the maximum delay between two chunks of its body.
    pub(crate) read_timeout: TimeSpan,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_request: ByteSize(64 << 20),
            connections: 10_000,
            requests_per_second: 10_000_000,
            read_timeout: TimeSpan(Duration::from_secs(60)),
        }
    }
}
