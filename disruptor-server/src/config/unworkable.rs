//! Finds settings that are valid one by one, but can't work. Only `config validate` refuses them, so that
//! a server whose other parts work still starts.

use std::net::SocketAddr;

use disruptor_api::{InputDefinition, Problem};

use super::Config;

/// An address on which the server listens for TCP.
struct Listener {
    address: SocketAddr,
    /// The JSON pointer to the setting that has the address, such as `/server/bind`.
    pointer: String,
    /// What listens there, in words for an error message, such as "the API".
    description: String,
}

impl Listener {
    /// Returns `None` for a host name, or for a port that the OS chooses.
    fn parse(address: &str, pointer: String, description: String) -> Option<Self> {
        let address: SocketAddr = address.parse().ok()?;
        if address.port() == 0 { None } else { Some(Self { address, pointer, description }) }
    }

    /// Whether both listeners need the same port on the same IP address. A wildcard such as `0.0.0.0` covers
    /// all addresses of its IP version.
    fn overlaps(&self, other: &Self) -> bool {
        let own = self.address;
        let other = other.address;
        let has_wildcard = own.ip().is_unspecified() || other.ip().is_unspecified();
        let has_same_ip_version = own.is_ipv4() == other.is_ipv4();
        let shares_ip = own.ip() == other.ip() || (has_wildcard && has_same_ip_version);
        shares_ip && own.port() == other.port()
    }
}

impl Config {
    /// Returns a problem for each setting that can't work. `http` is the address of the API.
    pub(crate) fn find_unworkable(&self, http: &str) -> Vec<Problem> {
        let mut problems = Vec::new();
        let listeners = self.listeners(http);
        for (index, listener) in listeners.iter().enumerate() {
            if let Some(earlier) = listeners[..index].iter().find(|it| it.overlaps(listener)) {
                let text = format!(
                    "{} and {} both listen on {}",
                    earlier.description, listener.description, listener.address
                );
                problems.push(Problem::new(text).help("give each its own port").at(&listener.pointer));
            }
        }
        let peers = self.server.cluster.iter().flat_map(|it| &it.peers).flat_map(|it| it.values());
        let addresses: Vec<SocketAddr> = peers.filter_map(|address| address.parse().ok()).collect();
        if addresses.iter().any(SocketAddr::is_ipv4) && addresses.iter().any(SocketAddr::is_ipv6) {
            let problem = Problem::new("`peers` mixes IPv4 and IPv6, but gossip uses only one of them");
            problems.push(problem.help("give all servers addresses of one kind").at("/server/cluster/peers"));
        }
        if self.server.limits.max_request.0 == 0 {
            let problem = Problem::new("a limit of 0 refuses every request with a body");
            problems.push(problem.help("choose a size such as `64 MiB`").at("/server/limits"));
        }
        if self.server.limits.connections == 0 || self.server.limits.requests_per_second == 0 {
            let problem = Problem::new("a limit of 0 connections or requests refuses every client");
            problems.push(problem.help("leave the limit out, or raise it").at("/server/limits"));
        }
        problems
    }

    /// Returns the TCP listeners of the API, the cluster and the inputs. Omits those with a host name or port
    /// 0, whose addresses are known only at run time.
    fn listeners(&self, api_address: &str) -> Vec<Listener> {
        let mut all = Vec::new();
        all.extend(Listener::parse(api_address, "/server/bind".to_owned(), "the API".to_owned()));
        if let Some(address) = self.raft_address() {
            all.extend(Listener::parse(&address, "/server/cluster".to_owned(), "the cluster".to_owned()));
        }
        for (index, pipeline) in self.pipelines.iter().enumerate() {
            for (name, input) in &pipeline.inputs {
                if let InputDefinition::Tcp(tcp) = input {
                    let description = format!("the input `{name}` of `{}`", pipeline.name);
                    let pointer = format!("/pipelines/{index}/inputs/{name}");
                    all.extend(Listener::parse(&tcp.bind, pointer, description));
                }
            }
        }
        all
    }

    /// Returns the TCP address on which Raft listens: the cluster's `bind`, or else this server's entry in
    /// `peers`.
    fn raft_address(&self) -> Option<String> {
        let cluster = self.server.cluster.as_ref()?;
        match cluster.bind {
            Some(bind) => Some(bind.to_string()),
            None => cluster.peers.as_ref()?.get(cluster.node.as_ref()?).cloned(),
        }
    }
}
