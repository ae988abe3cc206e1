//! A node's identity in the gossip protocol.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

/// The identity of a node. It changes at each start, and after other nodes have declared the node dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// A random number that identifies the node's process, and to which packets are addressed. It is drawn at
    /// the start and by `change_session`. It is the first field, so that most comparisons don't need the
    /// others.
    pub(super) session: u64,
    /// Orders the identities with the same name: the newest wins.
    pub(super) generation: u64,
    /// Whether the node left gracefully, so that others don't report it as dead.
    pub(super) left: bool,
    /// Replaces the name in comparisons, which are slow for strings. It is only valid in this process.
    pub(super) name_hash: u64,
    pub(super) address: SocketAddr,
    pub(super) name: Arc<str>,
}

impl Identity {
    pub(super) fn new(name: &str, address: SocketAddr, session: u64, generation: u64) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self { session, generation, left: false, name_hash: hasher.finish(), address, name: name.into() }
    }

    /// Returns the next identity of the same process. Its generation is higher, so all nodes prefer it.
    pub(super) fn successor(&self) -> Self {
        self.successor_above(self.generation)
    }

    /// Like `successor`, with a generation above `generation` too.
    pub(super) fn successor_above(&self, generation: u64) -> Self {
        Self { generation: self.generation.max(generation) + 1, left: false, ..self.clone() }
    }

    /// Returns the next identity of the same process, which says that the node has left.
    pub(super) fn leaving(&self) -> Self {
        Self { left: true, ..self.successor() }
    }
}

impl foca::Identity for Identity {
    type Addr = u64;

    /// Returns `None`, so that `foca` doesn't automatically give this node a new identity after it was
    /// declared down. Otherwise two nodes with the same name would keep replacing each other. The node renews
    /// its identity itself, after it has checked whether another node uses its name.
    fn renew(&self) -> Option<Self> {
        None
    }

    /// `foca` keeps one identity for each "address". Nodes are told apart by their names, and not by their
    /// sockets, so this returns the hash of the name.
    fn addr(&self) -> u64 {
        self.name_hash
    }

    /// The random session breaks a tie.
    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.generation, self.session) > (other.generation, other.session)
    }
}
