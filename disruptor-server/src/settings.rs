//! The settings of the server itself: the `server` table of a configuration.

mod cluster;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use disruptor_api::{ByteSize, CoreList, Defaults, Secret, TimeSpan, WaitStrategy};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::auth::{Grant, Token};
use cluster::ClusterTable;
pub(crate) use cluster::with_scheme;
pub use cluster::{ClusterOptions, ClusterSettings};

/// The default address.
pub(crate) const ADDRESS: &str = "127.0.0.1:8080";

/// The settings of the server. A reload applies all of them except the address and the number of threads.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
#[schemars(transform = add_options)]
pub struct Settings {
    /// The address and port to listen on. The default is `127.0.0.1:8080`.
    pub bind: Option<String>,
    /// The number of threads that serve requests. The default is one per two CPUs, up to 8.
    pub threads: Option<usize>,
    /// The tokens that clients may send. If there are no tokens, anyone who can reach the server has full
    /// access.
    #[schemars(with = "Vec<Grant>")]
    pub tokens: Vec<Token>,
    /// The certificate and key for HTTPS. Without them, the server speaks HTTP.
    pub tls: Option<Tls>,
    /// The origins whose pages may call the server from a browser, such as `https://example.com`.
    pub origins: Vec<String>,
    /// Limits on clients.
    #[schemars(schema_with = "limits_schema")]
    pub limits: Limits,
    /// The cluster to which the server belongs. Without it, pipelines aren't replicated.
    #[schemars(with = "Option<ClusterTable>")]
    pub cluster: Option<ClusterSettings>,
}

/// Further keys of the `server` table. [`Settings`] can't gain fields without breaking released programs.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub(crate) struct ServerOptions {
    /// The memory budget for requests, readers, queues, stages and caches. The default is half of the memory
    /// that the process's limits, its container and the machine allow.
    pub(crate) memory: Option<ByteSize>,
    /// How long a pipeline keeps its threads and its queue after its last event. The default is 5 seconds. A
    /// change takes effect at the next start.
    idle_timeout: Option<TimeSpan>,
    /// How the server reads its files in the background, to find damage while another copy still exists.
    #[serde(default)]
    pub(crate) scrub: ScrubOptions,
    /// The secret that signs tickets, at least 16 bytes. Servers with the same secret and the same tokens
    /// accept each other's tickets. By default, a cluster uses `cluster.secrets`, and a single server
    /// generates a secret.
    #[schemars(with = "Option<String>")]
    pub(crate) ticket_secret: Option<Secret>,
    /// Where and how the program's services run on this machine, by the service's name. A change takes effect
    /// at the next start.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) services: BTreeMap<String, ServiceOptions>,
    /// The tokens with their scopes.
    #[serde(skip)]
    pub(crate) grants: Vec<Grant>,
    /// The defaults for pipelines that clients create.
    #[serde(skip)]
    pub(crate) defaults: Defaults,
}

impl ServerOptions {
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

/// Adds the keys of [`ServerOptions`] to the schema of the `server` table.
fn add_options(schema: &mut schemars::Schema) {
    let options = schemars::schema_for!(ServerOptions).to_value();
    if let (Some(Value::Object(keys)), Value::Object(option_keys)) =
        (schema.get_mut("properties"), &options["properties"])
    {
        keys.extend(option_keys.clone());
    }
}

/// Returns the schema of [`Limits`].
///
/// It also registers `ServiceOptions` and `ScrubOptions` with `generator`, on behalf of [`add_options`].
/// `add_options` adds keys that refer to these two types, but has no access to the generator.
fn limits_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    generator.subschema_for::<ServiceOptions>();
    generator.subschema_for::<ScrubOptions>();
    generator.subschema_for::<Limits>()
}

/// The `server` table of a file. It has the [`Settings`], the [`ServerOptions`] and the [`ClusterOptions`].
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ServerTable {
    bind: Option<String>,
    threads: Option<usize>,
    tokens: Vec<Grant>,
    ticket_secret: Option<Secret>,
    tls: Option<Tls>,
    origins: Vec<String>,
    limits: Limits,
    cluster: Option<ClusterTable>,
    memory: Option<ByteSize>,
    idle_timeout: Option<TimeSpan>,
    scrub: ScrubOptions,
    services: BTreeMap<String, ServiceOptions>,
}

/// The three types into which the `server` table is split.
pub(crate) struct ServerParts {
    pub(crate) server: Settings,
    pub(crate) options: ServerOptions,
    pub(crate) cluster_options: ClusterOptions,
}

impl ServerTable {
    /// Splits this table into `Settings`, `ServerOptions` and `ClusterOptions`. `ServerOptions::defaults` is
    /// left empty, because it isn't part of this table.
    pub(crate) fn split(self) -> ServerParts {
        let Self {
            bind,
            threads,
            tokens: grants,
            ticket_secret,
            tls,
            origins,
            limits,
            cluster,
            memory,
            idle_timeout,
            scrub,
            services,
        } = self;
        let (cluster, cluster_options) = cluster.map(ClusterTable::split).unzip();
        // A `Grant` is a token with its scope. `Settings` has no field for the scopes, so it gets the bare
        // tokens, and `ServerOptions` keeps the whole grants.
        let tokens = grants.iter().map(Grant::token).collect();
        ServerParts {
            server: Settings { bind, threads, tokens, tls, origins, limits, cluster },
            options: ServerOptions {
                memory,
                idle_timeout,
                scrub,
                ticket_secret,
                services,
                grants,
                defaults: Defaults::default(),
            },
            cluster_options: cluster_options.unwrap_or_default(),
        }
    }
}

/// The files for HTTPS, in PEM format.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Tls {
    /// The server's certificate, followed by the rest of its chain.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Limits on clients.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// The maximum size of a buffered request body. NDJSON is streamed, and has no limit.
    #[serde(alias = "max_request")]
    pub request: ByteSize,
    /// The maximum number of concurrent connections.
    pub connections: usize,
    /// The maximum number of requests per second from one IP address.
    #[serde(alias = "requests_per_second")]
    pub requests: u32,
    /// The timeout for reading a request's headers, and the maximum delay between two chunks of its body.
    #[serde(alias = "read_timeout")]
    pub pause: TimeSpan,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            request: ByteSize(64 << 20),
            connections: 10_000,
            requests: 10_000_000,
            pause: TimeSpan(Duration::from_secs(60)),
        }
    }
}
