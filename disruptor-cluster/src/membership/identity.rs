//! Who a node is: its name, and which of the processes under that name.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

/// The identity of a node. It has another one after each start, and when others took it for dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// A random number for the life of the process. It is first so that comparisons end here.
    pub(super) session: u64,
    /// Orders the identities under a name: the newest counts.
    pub(super) generation: u64,
    /// Whether the node has left, so that others don't take it for dead.
    pub(super) left: bool,
    /// Stands for the name, because comparing texts is slow. Other processes may have another number for it.
    pub(super) key: u64,
    pub(super) address: SocketAddr,
    pub(super) name: Arc<str>,
}

impl Identity {
    pub(super) fn new(name: &str, address: SocketAddr, session: u64, generation: u64, left: bool) -> Self {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        Self { session, generation, left, key: hasher.finish(), address, name: name.into() }
    }

    /// Returns the identity after this one, above all up to `generation`.
    pub(super) fn after(&self, generation: u64, left: bool) -> Self {
        Self { generation: self.generation.max(generation) + 1, left, ..self.clone() }
    }
}

impl foca::Identity for Identity {
    type Addr = u64;

    /// Without this, the library takes no new identity by itself. Two nodes with the same name would
    /// otherwise replace each other for ever; instead, the node first looks who has its name.
    fn renew(&self) -> Option<Self> {
        None
    }

    fn addr(&self) -> u64 {
        self.key
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.generation, self.session) > (other.generation, other.session)
    }
}
