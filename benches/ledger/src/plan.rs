//! What is measured, and in which order.

use std::fmt;

/// The servers under test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Ours,
    /// Our ledger, called with the ticket of a user.
    User,
    /// A second build of our ledger.
    Other,
    /// A ledger whose calls each send a message to a second service.
    Sending,
    /// The same two services, with calls that send nothing.
    Silent,
    /// Our ledger with binary inputs, replies and outputs.
    Binary,
    /// A binary counter, which does the same work as Melin's.
    Counter,
    Melin,
    /// The ledger on ultima_cluster.
    Peer,
    Floor,
}

impl Side {
    pub(crate) const ALL: [Self; 10] = [
        Self::Ours,
        Self::User,
        Self::Other,
        Self::Sending,
        Self::Silent,
        Self::Binary,
        Self::Counter,
        Self::Melin,
        Self::Peer,
        Self::Floor,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::User => "user",
            Self::Other => "other",
            Self::Sending => "sending",
            Self::Silent => "silent",
            Self::Binary => "binary",
            Self::Counter => "counter",
            Self::Melin => "melin",
            Self::Peer => "peer",
            Self::Floor => "floor",
        }
    }

    fn takes(self, load: Load) -> bool {
        match self {
            Self::Ours | Self::Other => true,
            Self::Peer => !load.is_http && load.calls_per_second.is_none(),
            Self::Binary | Self::Counter => !load.is_http && !load.kills_leader,
            // Its client can't share a connection between threads.
            Self::Melin => !load.is_http && load.callers == 1,
            Self::User | Self::Sending | Self::Silent | Self::Floor => !load.kills_leader,
        }
    }
}

/// How the servers are called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Load {
    /// The name for `--loads`.
    pub(crate) name: &'static str,
    /// The number of threads that call.
    pub(crate) callers: usize,
    /// The number of calls that each caller keeps in flight.
    pub(crate) depth: usize,
    /// If true, each caller has a connection of its own, and sends keyed HTTP requests to our ledger.
    /// Otherwise all callers share one connection of the side's own client.
    pub(crate) is_http: bool,
    pub(crate) kills_leader: bool,
    /// If set, one caller starts calls at this rate, however many are in flight.
    pub(crate) calls_per_second: Option<u32>,
}

impl Load {
    const ONE: Self =
        Self { name: "1", callers: 1, depth: 1, is_http: false, kills_leader: false, calls_per_second: None };
    const FAILOVER: Self = Self { name: "failover", callers: 16, kills_leader: true, ..Self::ONE };
    pub(crate) const DEEP: Self = Self { name: "1024", depth: 1024, ..Self::ONE };
    pub(crate) const ALL: [Self; 11] = [
        Self::ONE,
        Self { name: "64", callers: 64, ..Self::ONE },
        Self { name: "deep-64", depth: 64, ..Self::ONE },
        Self::DEEP,
        Self { name: "rate-1000", calls_per_second: Some(1_000), ..Self::ONE },
        Self { name: "rate-10000", calls_per_second: Some(10_000), ..Self::ONE },
        Self { name: "rate-100000", calls_per_second: Some(100_000), ..Self::ONE },
        Self { name: "http-1", is_http: true, ..Self::ONE },
        Self { name: "http-64", callers: 64, is_http: true, ..Self::ONE },
        Self::FAILOVER,
        Self { name: "http-failover", is_http: true, ..Self::FAILOVER },
    ];
}

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(rate) = self.calls_per_second {
            return write!(f, "{rate} calls/s");
        }
        match (self.callers, self.depth) {
            (1, 1) => f.write_str("1 caller")?,
            (1, depth) => write!(f, "{depth} in flight")?,
            (callers, _) => write!(f, "{callers} callers")?,
        }
        f.write_str(if self.is_http { ", HTTP" } else { "" })
    }
}

/// One row of the results.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) nodes: usize,
    pub(crate) load: Load,
    pub(crate) side: Side,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = if self.nodes == 1 { "node" } else { "nodes" };
        f.pad(&format!("{} {unit}, {}: {}", self.nodes, self.load, self.side.name()))
    }
}

/// Lists the cases of a round. The sides of a load run one after the other, so that they meet the same
/// machine, and each round begins with another side.
pub(crate) fn round(nodes: &[usize], loads: &[Load], sides: &[Side], round: usize) -> Vec<Case> {
    let mut cases = Vec::new();
    for &nodes in nodes {
        for &load in loads.iter().filter(|load| nodes > 1 || !load.kills_leader) {
            let takers: Vec<_> = sides.iter().filter(|side| side.takes(load)).collect();
            let rotated = takers.iter().cycle().skip(round).take(takers.len());
            cases.extend(rotated.map(|&&side| Case { nodes, load, side }));
        }
    }
    cases
}
