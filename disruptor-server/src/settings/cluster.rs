//! The settings of a server that belongs to a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use axum::http::Uri;
use disruptor_api::{ByteSize, Problem, Secret, TimeSpan};
use disruptor_cluster::{Access, RaftSettings, hide_login, membership};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const DEFAULT_GOSSIP_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);

/// Declares the keys of `server.cluster` once, and generates three types from them. [`ClusterSettings`] can't
/// gain fields, because programs build it with a struct literal. Combining types with serde's `flatten` would
/// lose the locations of errors.
macro_rules! keys {
    (
        settings { $($(#[$setting_meta:meta])* $setting:ident: $setting_type:ty,)* }
        options { $($(#[$option_meta:meta])* $option:ident: $option_type:ty,)* }
    ) => {
        /// The settings of a server that belongs to a cluster. `disruptor serve --cluster` without further
        /// options uses the defaults. Further settings are in [`ClusterOptions`].
        #[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields, default)]
        pub struct ClusterSettings {
            $($(#[$setting_meta])* pub $setting: $setting_type,)*
        }

        /// The cluster settings of a server that aren't in [`ClusterSettings`].
        #[derive(Clone, Debug, Default, Serialize)]
        #[non_exhaustive]
        pub struct ClusterOptions {
            $($(#[$option_meta])* pub $option: $option_type,)*
        }

        /// The settings of a server that belongs to a cluster. `disruptor serve --cluster` without further
        /// options uses the defaults.
        #[derive(Default, Serialize, Deserialize, JsonSchema)]
        #[serde(deny_unknown_fields, default)]
        #[schemars(rename = "ClusterSettings")]
        pub(crate) struct ClusterTable {
            $($(#[$setting_meta])* $setting: $setting_type,)*
            $($(#[$option_meta])* $option: $option_type,)*
        }

        impl ClusterTable {
            pub(crate) fn split(self) -> (ClusterSettings, ClusterOptions) {
                (
                    ClusterSettings { $($setting: self.$setting,)* },
                    ClusterOptions { $($option: self.$option,)* },
                )
            }
        }

        impl ClusterOptions {
            /// Fills unset options from `other`.
            pub(crate) fn or(self, other: Self) -> Self {
                Self { $($option: self.$option.or(other.$option),)* }
            }
        }
    };
}

keys! {
    settings {
        /// The cluster's name. Servers of different clusters refuse each other. The default is `disruptor`.
        name: Option<String>,
        /// This server's name in the cluster. The default is the host name.
        node: Option<String>,
        /// The address and port on which this server listens for the other servers. The default is its address
        /// in `peers`, or `127.0.0.1:7946`.
        #[schemars(with = "Option<String>")]
        bind: Option<SocketAddr>,
        /// The address at which other servers reach this server for gossip. The default is the value of
        /// `bind`.
        #[schemars(with = "Option<String>")]
        advertise: Option<SocketAddr>,
        /// The gossip addresses (`host:port`) of other servers in the cluster. One running server is enough.
        /// `peers` replaces this.
        seeds: Vec<String>,
        /// The secrets with which the servers authenticate each other and encrypt, at least 16 bytes each. The
        /// server presents the first secret and accepts any of them, so a secret can be rotated without
        /// downtime. Required beyond loopback.
        secrets: Vec<Secret>,
        /// How often this server probes another server for liveness. The default is 1 s.
        probe_interval: Option<TimeSpan>,
        /// How often this server gossips updates to others. The default is 200 ms.
        gossip_interval: Option<TimeSpan>,
        /// How long a server that missed a probe has to prove that it is alive, before it is declared down.
        /// The default is 5 s.
        #[serde(alias = "suspicion_timeout")]
        suspicion: Option<TimeSpan>,
        /// For a cluster without `peers`, the URLs of NATS servers with JetStream. The default is
        /// `nats://127.0.0.1:4222`. A URL can include credentials: `nats://user:password@host` or `nats://token@host`.
        nats: Vec<String>,
        /// The URL at which clients and other servers reach this server. The default is derived from
        /// `server.bind`.
        url: Option<String>,
        /// How long a pipeline's leader may be silent before another server takes over. The default is
        /// 400 ms, and 1.5 s on NATS.
        lease: Option<TimeSpan>,
        /// The number of NATS servers that store each stream. The default is 3 if NATS is clustered, and
        /// otherwise 1.
        replicas: Option<usize>,
        /// How much of each stream JetStream retains. The default is 1 GiB.
        keep: Option<ByteSize>,
    }
    options {
        /// The `HOST:PORT` of each server by its name, including this one. The servers then replicate by Raft.
        /// They use the port for both TCP and UDP.
        peers: Option<BTreeMap<String, String>>,
        /// Whether a standby redirects requests to the leader (307) instead of forwarding them. The default
        /// is false.
        redirect: Option<bool>,
        /// Whether this server takes part in balancing, so that all servers lead about the same number of
        /// pipelines. The default is true.
        balance: Option<bool>,
        /// How many servers, including this one, must be up to found a new cluster. The default is all `peers`.
        /// On NATS, it applies to creating a pipeline, and the default is 1, or for a service a majority of
        /// `seeds`.
        bootstrap_expect: Option<usize>,
        /// The CA certificates for verifying the other servers, in PEM format.
        ca_file: Option<PathBuf>,
        /// A file with the token for NATS.
        nats_token_file: Option<PathBuf>,
        /// A file with the JWT and seed of a NATS user, as `nsc` writes it (`.creds`).
        nats_credentials_file: Option<PathBuf>,
        /// A file with the seed of a NATS user's nkey (`SU…`).
        nats_nkey_file: Option<PathBuf>,
        /// The CA certificates for verifying the NATS servers, in PEM format. The default is the OS trust
        /// store.
        nats_ca_file: Option<PathBuf>,
        /// This server's certificate for NATS servers that verify their clients, in PEM format.
        nats_certificate_file: Option<PathBuf>,
        /// The private key for `nats_certificate_file`, in PEM format.
        nats_key_file: Option<PathBuf>,
    }
}

/// Masks the credentials in NATS URLs.
impl fmt::Debug for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterSettings {}", self.to_shown())
    }
}

/// Completes a URL that begins with its host.
pub(crate) fn with_scheme(url: &str, scheme: &str) -> String {
    if url.contains("://") { url.to_owned() } else { format!("{scheme}://{url}") }
}

/// Returns a problem with this key of `server.cluster`.
fn problem_at(key: &str, text: String) -> Problem {
    Problem::new(text).at(format!("/{key}"))
}

/// Returns a problem unless `url` is an HTTP or HTTPS URL.
fn url_problem(url: &str) -> Option<Problem> {
    if url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https"))) {
        return None;
    }
    Some(problem_at("url", format!("`{}` isn't a URL such as http://10.0.0.1:8080", url.escape_debug())))
}

/// Returns a problem if `bootstrap_expect` is 0, or more than the number of `peers`.
fn bootstrap_problem(options: &ClusterOptions) -> Option<Problem> {
    let peers = options.peers.as_ref()?.len();
    let expected = options.bootstrap_expect?;
    if (1..=peers).contains(&expected) {
        return None;
    }
    let text = format!("`bootstrap_expect` is {expected}; choose 1 to {peers}, the number of `peers`");
    Some(problem_at("bootstrap_expect", text))
}

impl ClusterOptions {
    /// Returns the address at which others reach this server, which listens at `local`. That is `local`
    /// itself, except that a wildcard such as 0.0.0.0 is replaced with this server's host in `peers`.
    pub(crate) fn reachable_address(&self, settings: &ClusterSettings, local: SocketAddr) -> String {
        if local.ip().is_unspecified()
            && let (Some(node), Some(peers)) = (&settings.node, &self.peers)
            && let Some(own_address) = peers.get(node)
            && let Some((own_host, _port)) = own_address.rsplit_once(':')
        {
            return format!("{own_host}:{}", local.port());
        }
        local.to_string()
    }

    /// Returns the files with the credentials and certificates for NATS.
    pub(crate) fn access(&self) -> Access {
        let mut access = Access::default();
        access.token_file.clone_from(&self.nats_token_file);
        access.credentials_file.clone_from(&self.nats_credentials_file);
        access.nkey_file.clone_from(&self.nats_nkey_file);
        access.ca_file.clone_from(&self.nats_ca_file);
        access.certificate_file.clone_from(&self.nats_certificate_file);
        access.key_file.clone_from(&self.nats_key_file);
        access
    }
}

impl ClusterSettings {
    /// Fills unset settings from `other`.
    #[must_use]
    pub(crate) fn or(self, other: Self) -> Self {
        let own_or = |own: Vec<String>, other| if own.is_empty() { other } else { own };
        Self {
            name: self.name.or(other.name),
            node: self.node.or(other.node),
            bind: self.bind.or(other.bind),
            advertise: self.advertise.or(other.advertise),
            seeds: own_or(self.seeds, other.seeds),
            secrets: if self.secrets.is_empty() { other.secrets } else { self.secrets },
            probe_interval: self.probe_interval.or(other.probe_interval),
            gossip_interval: self.gossip_interval.or(other.gossip_interval),
            suspicion: self.suspicion.or(other.suspicion),
            nats: own_or(self.nats, other.nats),
            url: self.url.or(other.url),
            lease: self.lease.or(other.lease),
            replicas: self.replicas.or(other.replicas),
            keep: self.keep.or(other.keep),
        }
    }

    /// Returns the problems of these settings: values that a starting server would refuse, and values that
    /// can't work. The problems' JSON pointers are relative to `server.cluster`.
    pub(crate) fn check(&self, options: &ClusterOptions) -> Vec<Problem> {
        let mut problems = Vec::new();
        // Without a configured `url`, the server's default address stands in for the checks.
        let url = with_scheme(self.url.as_deref().unwrap_or(super::ADDRESS), "http");
        problems.extend(url_problem(&url));
        problems.extend(bootstrap_problem(options));
        let settings = self.with_placeholders(options);
        // Replication and gossip share settings. Ask gossip only if replication finds nothing, so that no
        // mistake is reported twice.
        let refusal = settings.replication_problem(options, &url).or_else(|| settings.gossip_problem(&url));
        problems.extend(refusal);
        problems
    }

    /// Returns the problem of the first setting that replication would refuse. Other errors are ignored.
    fn replication_problem(&self, options: &ClusterOptions, url: &str) -> Option<Problem> {
        let error = self.check_replication(options, url).err()?;
        let key = match error {
            // The setting that replication calls `cluster` is called `name` in the configuration.
            disruptor_cluster::Error::Setting { setting: "cluster", .. } => "name",
            disruptor_cluster::Error::Setting { setting, .. } => setting,
            _ => return None,
        };
        Some(problem_at(key, error.to_string()))
    }

    /// Returns the first problem for which gossip would refuse to start.
    fn gossip_problem(&self, url: &str) -> Option<Problem> {
        let checked = self.for_gossip(url).and_then(|gossip| gossip.check());
        let error = checked.err()?;
        let key = match error {
            membership::Error::Setting { setting, .. } => setting,
            // The other errors concern `secrets`: one is too short, or a non-loopback address has none. An
            // invalid node name doesn't get here, because `check` calls `replication_problem` first.
            _ => "secrets",
        };
        Some(problem_at(key, error.to_string()))
    }

    /// Returns a copy of the settings that can be checked without starting a server. A server with `peers`
    /// may learn `node` and `advertise` only when it starts, so the copy gets placeholders if they are unset.
    fn with_placeholders(&self, options: &ClusterOptions) -> Self {
        let mut settings = self.clone();
        if let Some(peers) = &options.peers {
            // All servers may share one configuration file without `node`, and get their names from `--node`.
            // Any name in `peers` will do for the check.
            settings.node = settings.node.or_else(|| peers.keys().next().cloned());
            // A starting server would advertise its address from `peers`. That address may be a host name,
            // which a check doesn't resolve. The default, a loopback address, stands in for it.
            settings.advertise = settings.advertise.or(Some(DEFAULT_GOSSIP_ADDRESS));
        }
        settings
    }

    /// Checks the settings for Raft if there are `peers`, and otherwise those for NATS.
    fn check_replication(&self, options: &ClusterOptions, url: &str) -> Result<(), disruptor_cluster::Error> {
        let Some(peers) = &options.peers else { return self.for_nats(url).check() };
        // The check opens no files, so the directory doesn't matter.
        match self.for_raft(options, peers, url, Path::new("")) {
            Ok(raft) => raft.check(),
            // `for_raft` fails only for an invalid secret, which `gossip_problem` reports.
            Err(_) => Ok(()),
        }
    }

    /// Returns the settings as JSON without secrets.
    pub(crate) fn to_shown(&self) -> serde_json::Value {
        // A `Secret` serializes as `***`, so only the logins in the NATS URLs need hiding here.
        let nats = self.nats.iter().map(|address| hide_login(address)).collect();
        serde_json::json!(Self { nats, ..self.clone() })
    }

    /// Returns the settings for gossip, for a server that clients reach at `url`.
    pub(crate) fn for_gossip(&self, url: &str) -> Result<membership::Settings, membership::Error> {
        let bind = self.bind.unwrap_or(DEFAULT_GOSSIP_ADDRESS);
        let mut gossip =
            membership::Settings::new(self.node(), bind).http(url).version(env!("CARGO_PKG_VERSION"));
        for seed in &self.seeds {
            gossip = gossip.seed(seed);
        }
        for secret in &self.secrets {
            gossip = gossip.secret(membership::Secret::new(secret.reveal())?);
        }
        if let Some(address) = self.advertise {
            gossip = gossip.advertise(address);
        }
        if let Some(time) = self.probe_interval {
            gossip = gossip.probe_interval(time.0);
        }
        if let Some(time) = self.gossip_interval {
            gossip = gossip.gossip_interval(time.0);
        }
        if let Some(time) = self.suspicion {
            gossip = gossip.suspicion(time.0);
        }
        Ok(gossip)
    }

    /// Returns the fingerprints of the secrets, or the single fingerprint `none` if there are no secrets. The
    /// cluster's list of pipelines stores them with each pipeline. A server uses them to tell its own
    /// cluster's pipelines from those of another cluster with the same name.
    pub(crate) fn fingerprints(&self) -> Result<BTreeSet<String>, membership::Error> {
        if self.secrets.is_empty() {
            return Ok(BTreeSet::from(["none".to_owned()]));
        }
        self.secrets
            .iter()
            .map(|secret| Ok(membership::Secret::new(secret.reveal())?.fingerprint()))
            .collect()
    }

    /// Returns the settings for Raft, for a server that clients reach at `url`. `peers` is normally
    /// `options.peers`, but can also come from a migration from NATS to Raft.
    pub(crate) fn for_raft(
        &self,
        options: &ClusterOptions,
        peers: &BTreeMap<String, String>,
        url: &str,
        directory: &Path,
    ) -> Result<RaftSettings, membership::Error> {
        let mut raft = RaftSettings::new(self.node(), peers.clone(), directory);
        raft.cluster = self.name.clone().unwrap_or(raft.cluster);
        raft.lease = self.lease.map_or(raft.lease, |lease| lease.0);
        // Port 0 means a random port, which peers couldn't find. With `None`, Raft listens at this server's
        // address in `peers`.
        raft.bind = match self.bind {
            Some(address) if address.port() == 0 => None,
            configured => configured,
        };
        raft.url = url.to_owned();
        // After a migration, `options` are still those for NATS. There, `bootstrap_expect` applies to
        // creating a pipeline. Raft would apply it to founding the cluster, so don't pass it on.
        let is_configured_for_nats = options.peers.is_none();
        raft.bootstrap_expect = if is_configured_for_nats { None } else { options.bootstrap_expect };
        raft.secrets =
            self.secrets.iter().map(|it| membership::Secret::new(it.reveal())).collect::<Result<_, _>>()?;
        Ok(raft)
    }

    /// Makes gossip listen at the address that Raft uses, and adds Raft's other peers to gossip's seeds.
    /// `own` is this server's address in `raft.peers`.
    pub(crate) fn gossip_with_peers(&mut self, raft: &RaftSettings, own: SocketAddr) {
        self.bind = raft.bind.or(Some(own));
        self.advertise = self.advertise.or(Some(own));
        let others = raft.peers.iter().filter(|(name, _)| **name != raft.node);
        self.seeds.extend(others.map(|(_, address)| address.clone()));
        self.seeds.sort();
        self.seeds.dedup();
    }

    /// Returns the settings for NATS, for a server that clients reach at `url`.
    pub(crate) fn for_nats(&self, url: &str) -> disruptor_cluster::Settings {
        let default = disruptor_cluster::Settings::default();
        disruptor_cluster::Settings {
            cluster: self.name.clone().unwrap_or(default.cluster),
            node: self.node(),
            url: url.to_owned(),
            servers: if self.nats.is_empty() { default.servers } else { self.nats.clone() },
            lease: self.lease.map_or(default.lease, |lease| lease.0),
            replicas: self.replicas,
            keep: self.keep.map_or(default.keep, |keep| keep.0),
        }
    }

    /// Returns this server's name. The default is the host name, with `-` in place of any punctuation.
    fn node(&self) -> String {
        self.node.clone().unwrap_or_else(|| {
            let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let plain = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
            name.chars().map(plain).collect()
        })
    }
}
