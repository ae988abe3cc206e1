//! The settings of a server that belongs to a cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use axum::http::Uri;
use disruptor_api::{Problem, Secret, TimeSpan};
use disruptor_cluster::{RaftSettings, membership};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const DEFAULT_GOSSIP_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);

/// The settings of a server that belongs to a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSettings {
    /// The cluster's name. Servers of different clusters refuse each other. The default is `disruptor`.
    pub name: Option<String>,
    /// This server's name in the cluster. The default is the host name.
    pub node: Option<String>,
    /// The address and port on which this server listens for the other servers. The default is its address
    /// in `peers`, or `127.0.0.1:7946`.
    #[schemars(with = "Option<String>")]
    pub bind: Option<SocketAddr>,
    /// The address at which other servers reach this server. The default is the value of `bind`.
    #[schemars(with = "Option<String>")]
    pub advertise: Option<SocketAddr>,
    /// Instead of `peers`, the addresses (`HOST:PORT`) through which this server finds the others. One
    /// running seed is enough to join a cluster. A new cluster begins once all seeds respond.
    pub seeds: Vec<String>,
    /// The secrets with which the servers authenticate each other and encrypt, at least 16 bytes each. The
    /// server presents the first secret and accepts any of them, so a secret can be rotated without
    /// downtime. Required beyond loopback.
    pub secrets: Vec<Secret>,
    /// How often this server probes another server for liveness. The default is 1 s.
    pub probe_interval: Option<TimeSpan>,
    /// How often this server gossips updates to others. The default is 200 ms.
    pub gossip_interval: Option<TimeSpan>,
    /// How long a server that missed a probe has to prove that it is alive, before it is declared down.
    /// The default is 5 s.
    pub suspicion_timeout: Option<TimeSpan>,
    /// The URL at which clients and other servers reach this server. The default is derived from
    /// `server.bind`.
    pub url: Option<String>,
    /// How long a pipeline's leader may be silent before another server takes over. The default is
    /// 400 ms.
    pub lease: Option<TimeSpan>,
    /// The `HOST:PORT` of each server by its name, including this one. The servers use
    /// the port for both TCP and UDP.
    pub peers: Option<BTreeMap<String, String>>,
    /// Whether a standby redirects requests to the leader (307) instead of forwarding them. The default
    /// is false.
    pub redirect: Option<bool>,
    /// Whether this server takes part in balancing, so that all servers lead about the same number of
    /// pipelines. The default is true.
    pub balance: Option<bool>,
    /// Whether this server is at the second site. It is then a remote standby, which copies everything and
    /// doesn't vote, until `disruptor cluster recover` continues the cluster there. The default is false.
    pub second_site: Option<bool>,
    /// How many servers, including this one, must be up to found a new cluster. The default is all `peers`.
    /// Without `peers`, the default is 2, and all seeds must be up too.
    pub bootstrap_expect: Option<usize>,
    /// The CA certificates for verifying the other servers, in PEM format.
    pub ca_file: Option<PathBuf>,
}

/// Completes a URL that begins with its host.
pub(crate) fn with_scheme(url: &str, scheme: &str) -> String {
    if url.contains("://") { url.to_owned() } else { format!("{scheme}://{url}") }
}

/// Returns a problem with this key of `server.cluster`.
fn problem_at(key: &str, text: String) -> Problem {
    Problem::new(text).at(format!("/{key}"))
}

impl ClusterSettings {
    /// Returns the address at which others reach this server, which listens at `local`. That is `local`
    /// itself, except that a wildcard such as 0.0.0.0 is replaced with this server's host in `peers`.
    pub(crate) fn reachable_address(&self, local: SocketAddr) -> String {
        if local.ip().is_unspecified()
            && let (Some(node), Some(peers)) = (&self.node, &self.peers)
            && let Some(own_address) = peers.get(node)
            && let Some((own_host, _port)) = own_address.rsplit_once(':')
        {
            return format!("{own_host}:{}", local.port());
        }
        local.to_string()
    }

    /// Fills unset settings from `other`.
    #[must_use]
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            name: self.name.or(other.name),
            node: self.node.or(other.node),
            bind: self.bind.or(other.bind),
            advertise: self.advertise.or(other.advertise),
            seeds: if self.seeds.is_empty() { other.seeds } else { self.seeds },
            secrets: if self.secrets.is_empty() { other.secrets } else { self.secrets },
            probe_interval: self.probe_interval.or(other.probe_interval),
            gossip_interval: self.gossip_interval.or(other.gossip_interval),
            suspicion_timeout: self.suspicion_timeout.or(other.suspicion_timeout),
            url: self.url.or(other.url),
            lease: self.lease.or(other.lease),
            peers: self.peers.or(other.peers),
            redirect: self.redirect.or(other.redirect),
            balance: self.balance.or(other.balance),
            second_site: self.second_site.or(other.second_site),
            bootstrap_expect: self.bootstrap_expect.or(other.bootstrap_expect),
            ca_file: self.ca_file.or(other.ca_file),
        }
    }

    /// Returns the problems of these settings: values that a starting server would refuse, and values that
    /// can't work. The problems' JSON pointers are relative to `server.cluster`.
    pub(crate) fn check(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        // Without a configured `url`, the server's default address stands in for the checks.
        let url = with_scheme(self.url.as_deref().unwrap_or(super::ADDRESS), "http");
        if !url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https"))) {
            let text = format!("`{}` isn't a URL such as http://10.0.0.1:8080", url.escape_debug());
            problems.push(problem_at("url", text));
        }
        if let Some(peers) = self.peers.as_ref().map(BTreeMap::len)
            && let Some(expected) = self.bootstrap_expect
            && !(1..=peers).contains(&expected)
        {
            let text =
                format!("`bootstrap_expect` is {expected}; choose 1 to {peers}, the number of `peers`");
            problems.push(problem_at("bootstrap_expect", text));
        }
        let settings = self.with_placeholders();
        // Replication and gossip share settings. Ask gossip only if replication finds nothing, so that no
        // mistake is reported twice.
        problems.extend(settings.replication_problem(&url).or_else(|| settings.gossip_problem(&url)));
        problems
    }

    /// Returns the problem of the first setting that replication would refuse. Other errors are ignored.
    fn replication_problem(&self, url: &str) -> Option<Problem> {
        // `for_raft` fails only for an invalid secret, which `gossip_problem` reports. The check opens no
        // files.
        let error = self.for_raft(url, Path::new("")).ok()?.check().err()?;
        let key = match error {
            // The setting that replication calls `cluster` is called `name` in the configuration.
            disruptor_cluster::Error::Setting { setting: "cluster", .. } => "name",
            // Without `peers`, Raft's only peer is this server's own address, which gossip checks.
            disruptor_cluster::Error::Setting { setting: "peers", .. } if self.peers.is_none() => {
                return None;
            }
            disruptor_cluster::Error::Setting { setting, .. } => setting,
            _ => return None,
        };
        Some(problem_at(key, error.to_string()))
    }

    /// Returns the first problem for which gossip would refuse to start.
    fn gossip_problem(&self, url: &str) -> Option<Problem> {
        let error = self.for_gossip(url).and_then(|gossip| gossip.check()).err()?;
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
    fn with_placeholders(&self) -> Self {
        let mut settings = self.clone();
        if let Some(peers) = &self.peers {
            // All servers may share one configuration file without `node`, and get their names from `--node`.
            // Any name in `peers` will do for the check.
            settings.node = settings.node.or_else(|| peers.keys().next().cloned());
            // A starting server would advertise its address from `peers`. That address may be a host name,
            // which a check doesn't resolve. The default, a loopback address, stands in for it.
            settings.advertise = settings.advertise.or(Some(DEFAULT_GOSSIP_ADDRESS));
        }
        settings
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
        if let Some(time) = self.suspicion_timeout {
            gossip = gossip.suspicion_timeout(time.0);
        }
        Ok(gossip)
    }

    /// Returns the settings for Raft, for a server that clients reach at `url`.
    pub(crate) fn for_raft(&self, url: &str, directory: &Path) -> Result<RaftSettings, membership::Error> {
        let own_address = self.advertise.or(self.bind).unwrap_or(DEFAULT_GOSSIP_ADDRESS);
        let peers = self.peers.clone().unwrap_or_else(|| [(self.node(), own_address.to_string())].into());
        let mut raft = RaftSettings::new(self.node(), peers, directory);
        raft.cluster = self.name.clone().unwrap_or(raft.cluster);
        raft.lease = self.lease.map_or(raft.lease, |lease| lease.0);
        // Port 0 means a random port, which peers couldn't find. With `None`, Raft listens at this server's
        // address in `peers`.
        raft.bind = self.bind.filter(|address| address.port() != 0);
        if self.peers.is_none() {
            raft.seeds = Some(self.seeds.clone());
            raft.bind.get_or_insert(DEFAULT_GOSSIP_ADDRESS);
        }
        raft.url = url.to_owned();
        raft.bootstrap_expect = self.bootstrap_expect;
        raft.second_site = self.second_site == Some(true);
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

    /// Returns this server's name. The default is the host name, with `-` in place of any punctuation.
    fn node(&self) -> String {
        self.node.clone().unwrap_or_else(|| {
            let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
            let plain = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '-' };
            name.chars().map(plain).collect()
        })
    }
}
