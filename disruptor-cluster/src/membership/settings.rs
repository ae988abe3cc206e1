//! The settings of a node.

use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use super::packet::OVERHEAD_BYTES;
use super::{Error, Secret};

/// The settings of a node: `Settings::new("node-1", "10.0.0.1:7946".parse()?).seed("node-2:7946")`.
#[derive(Clone, Debug)]
#[must_use = "settings do nothing before `Membership::start`"]
pub struct Settings {
    pub(super) name: String,
    pub(super) bind: SocketAddr,
    pub(super) advertise: Option<SocketAddr>,
    pub(super) seeds: Vec<String>,
    pub(super) secrets: Vec<Secret>,
    pub(super) http: Option<String>,
    pub(super) version: String,
    pub(super) probe_interval: Duration,
    pub(super) gossip_interval: Duration,
    pub(super) suspicion_timeout: Duration,
    pub(super) forget_after: Duration,
    pub(super) packet_size: usize,
    pub(super) format: u8,
}

/// The minimum packet size. Every IPv4 host accepts packets of this size, and they have room for
/// 100-character names.
const MIN_PACKET_BYTES: usize = 548;
const MAX_PACKET_BYTES: usize = 1_400;

impl Settings {
    /// Sets the node's name and its gossip address. With port 0, the OS chooses a port.
    pub fn new(name: impl Into<String>, bind: SocketAddr) -> Self {
        Self {
            name: name.into(),
            bind,
            advertise: None,
            seeds: Vec::new(),
            secrets: Vec::new(),
            http: None,
            version: String::new(),
            probe_interval: Duration::from_secs(1),
            gossip_interval: Duration::from_millis(200),
            suspicion_timeout: Duration::from_secs(5),
            forget_after: Duration::from_secs(24 * 3_600),
            packet_size: 1_232,
            format: crate::wire::VERSION,
        }
    }

    /// Sets the address at which other nodes reach this one, if it differs from the bind address.
    pub fn advertise(self, address: SocketAddr) -> Self {
        Self { advertise: Some(address), ..self }
    }

    /// Adds a node to join, as `host:port`. The node contacts its seeds whenever it knows no other live node,
    /// so seeds may start later. A node ignores its own address, so all nodes can use the same list.
    pub fn seed(mut self, seed: impl Into<String>) -> Self {
        self.seeds.push(seed.into());
        self
    }

    /// Adds a secret. The first secret is used for encryption. All secrets are accepted for decryption.
    pub fn secret(mut self, secret: Secret) -> Self {
        self.secrets.push(secret);
        self
    }

    /// Sets the address of this node's HTTP server, which other nodes see.
    pub fn http(self, address: impl Into<String>) -> Self {
        Self { http: Some(address.into()), ..self }
    }

    /// Sets the software version that this node advertises.
    pub fn version(self, version: impl Into<String>) -> Self {
        Self { version: version.into(), ..self }
    }

    /// Sets how often the node probes another node. The default is 1 s. A probe times out after a third of
    /// this interval.
    pub fn probe_interval(self, interval: Duration) -> Self {
        Self { probe_interval: interval, ..self }
    }

    /// Sets how often the node sends updates, if there are any, to three other nodes. The default is 200 ms.
    pub fn gossip_interval(self, interval: Duration) -> Self {
        Self { gossip_interval: interval, ..self }
    }

    /// Sets how long a suspected node has to refute the suspicion. The default is 5 s.
    pub fn suspicion_timeout(self, time: Duration) -> Self {
        Self { suspicion_timeout: time, ..self }
    }

    /// Sets how long nodes that are down stay in the list. The default is 24 hours.
    pub fn forget_after(self, time: Duration) -> Self {
        Self { forget_after: time, ..self }
    }

    /// Sets the largest UDP payload in bytes, from 548 to 1,400. It must be the same on all nodes. The
    /// default of 1,232 fits into every IPv6 network.
    pub fn packet_size(self, bytes: usize) -> Self {
        Self { packet_size: bytes, ..self }
    }

    /// Checks the settings without starting a node.
    ///
    /// # Errors
    /// Returns the first setting that [`Membership::start`](super::Membership::start) would reject.
    pub fn check(&self) -> Result<(), Error> {
        let allowed = |letter: u8| letter.is_ascii_alphanumeric() || b"-_.".contains(&letter);
        if !(1..=100).contains(&self.name.len()) || !self.name.bytes().all(allowed) {
            return Err(Error::Name { name: self.name.clone() });
        }
        let wrong = |setting, value: String, remedy| Err(Error::Setting { setting, value, remedy });
        // This is the address that other nodes are told to use. `0.0.0.0` is fine to bind, but can't be
        // dialled.
        let advertised = self.advertise.unwrap_or(self.bind);
        if advertised.ip().is_unspecified() {
            let hint = "set the address at which other nodes can reach this node";
            return wrong("advertise", advertised.to_string(), hint);
        }
        if let IpAddr::V6(ip) = advertised.ip()
            && ip.is_unicast_link_local()
        {
            let hint = "use an address that is valid on all networks";
            return wrong("advertise", advertised.to_string(), hint);
        }
        // Only `advertise` must have a port. In `bind`, port 0 lets the OS choose one.
        if let Some(address) = self.advertise.filter(|address| address.port() == 0) {
            return wrong(
                "advertise",
                address.to_string(),
                "set the port at which other nodes can reach this node",
            );
        }
        // Without a secret, packets are neither encrypted nor authenticated. Allow that only on loopback.
        if self.secrets.is_empty()
            && let Some(address) =
                [self.bind, advertised].into_iter().find(|address| !address.ip().is_loopback())
        {
            return Err(Error::Unprotected { address });
        }
        if self.gossip_interval < Duration::from_millis(10) {
            return wrong("gossip_interval", format!("{:?}", self.gossip_interval), "use at least 10 ms");
        }
        if self.probe_interval < self.gossip_interval {
            let hint = "use at least the gossip interval";
            return wrong("probe_interval", format!("{:?}", self.probe_interval), hint);
        }
        if self.suspicion_timeout < self.probe_interval {
            let hint = "use at least the probe interval, or healthy nodes are declared dead";
            return wrong("suspicion_timeout", format!("{:?}", self.suspicion_timeout), hint);
        }
        if self.forget_after < self.suspicion_timeout {
            let hint = "use at least `suspicion_timeout`";
            return wrong("forget_after", format!("{:?}", self.forget_after), hint);
        }
        if !(MIN_PACKET_BYTES..=MAX_PACKET_BYTES).contains(&self.packet_size) {
            return wrong("packet_size", format!("{} bytes", self.packet_size), "use 548 to 1,400 bytes");
        }
        if self.http.as_ref().is_some_and(|http| http.len() > 200) {
            return wrong("http", "longer than 200 bytes".into(), "use a shorter address");
        }
        if self.version.len() > 50 {
            return wrong("version", "longer than 50 bytes".into(), "use a shorter text");
        }
        Ok(())
    }

    /// Returns the timeout for another node's response.
    pub(super) fn response_timeout(&self) -> Duration {
        self.probe_interval / 3
    }

    /// Returns the configuration for `foca`, the library that implements the gossip protocol SWIM.
    ///
    /// The library's packets are smaller than `packet_size` by `OVERHEAD_BYTES`, which this crate adds for
    /// its header and the encryption. `check` has made sure that some bytes remain.
    pub(super) fn swim(&self) -> Config {
        let three = NonZeroUsize::new(3).expect("not zero");
        Config {
            probe_period: self.probe_interval,
            probe_rtt: self.response_timeout(),
            num_indirect_probes: three,
            // Retransmitting each update 15 times is enough for about 10,000 nodes, even with 10% packet
            // loss.
            max_transmissions: NonZeroU8::new(15).expect("not zero"),
            suspect_to_down_after: self.suspicion_timeout,
            remove_down_after: Some(self.forget_after),
            max_packet_size: NonZeroUsize::new(self.packet_size - OVERHEAD_BYTES).expect("checked"),
            notify_down_members: true,
            // Disable the library's periodic announcements, because nodes exchange their member lists
            // themselves (see `node::join`).
            periodic_announce: None,
            periodic_announce_to_down_members: None,
            periodic_gossip: Some(PeriodicParams { frequency: self.gossip_interval, num_members: three }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_are_refused_with_the_remedy() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let settings = |name: &str| Settings::new(name, address("127.0.0.1:0"));
        let open = Settings::new("a", address("0.0.0.0:0"));
        let none = Duration::ZERO;
        let cases = [
            (settings("a b"), "`a b` can't be a node's name: use 1 to 100 ASCII letters"),
            (settings(""), "`` can't be a node's name"),
            (open.clone(), "the setting `advertise` can't be 0.0.0.0:0: set the address"),
            (
                open.advertise(address("127.0.0.1:7946")),
                "0.0.0.0:0 is reachable from other machines, so gossip needs",
            ),
            (settings("a").advertise(address("127.0.0.1:0")), "the setting `advertise` can't be 127.0.0.1:0"),
            (settings("a").advertise(address("[fe80::1]:1")), "the setting `advertise` can't be [fe80::1]:1"),
            (settings("a").gossip_interval(none), "the setting `gossip_interval` can't be 0ns"),
            (settings("a").probe_interval(none), "the setting `probe_interval` can't be 0ns"),
            (settings("a").suspicion_timeout(none), "the setting `suspicion_timeout` can't be 0ns"),
            (settings("a").forget_after(none), "the setting `forget_after` can't be 0ns"),
            (
                settings("a").packet_size(9_000),
                "the setting `packet_size` can't be 9000 bytes: use 548 to 1,400",
            ),
            (settings("a").http("h".repeat(201)), "the setting `http` can't be longer than 200 bytes"),
            (settings("a").version("v".repeat(51)), "the setting `version` can't be longer than 50 bytes"),
        ];
        for (settings, expected) in cases {
            let error = settings.check().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        settings("a").check().unwrap();
    }
}
