//! The nodes that this one is connected to, and what it knows of the addresses that it dials.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};

use disruptor_engine::lock;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::link::{Link, not_connected};
use crate::raft::formats::types::{DiskId, Member};

/// A node that this one can call.
pub(crate) struct Peer {
    pub(crate) member: Member,
    pub(crate) url: String,
    pub(crate) is_second_site: bool,
    pub(crate) link: Arc<Link>,
    pub(crate) address: String,
    /// The connection for snapshots, which would delay commits.
    pub(super) bulk: tokio::sync::Mutex<Option<Arc<Link>>>,
}

#[derive(Default)]
pub(crate) struct Peers {
    /// By their addresses.
    pub(crate) connected: watch::Sender<BTreeMap<String, Arc<Peer>>>,
    pub(super) addresses: Mutex<BTreeMap<String, Address>>,
    /// When a connection last ended.
    pub(crate) last_disconnect: Mutex<Option<Instant>>,
}

#[derive(Default)]
pub(super) struct Address {
    /// Makes the task that dials this address try again at once.
    pub(super) retry: Arc<Notify>,
    /// When the peer with this address last dialled this node.
    pub(super) dialled_in_at: Option<Instant>,
    /// Why the last attempt to connect has failed.
    pub(super) failure: Option<io::Error>,
}

impl Peers {
    /// Returns the peer whose data directory has the id `disk`. Fails if that peer isn't connected.
    pub(crate) fn connected_by_disk(&self, disk: DiskId) -> io::Result<Arc<Peer>> {
        let connected = self.connected.borrow();
        connected.values().find(|peer| peer.member.disk == disk).cloned().ok_or_else(not_connected)
    }

    /// Returns the connected peers. A peer that is connected under several addresses appears once.
    pub(crate) fn all(&self) -> Vec<Arc<Peer>> {
        let connected = self.connected.borrow();
        let by_disk: BTreeMap<_, _> = connected.values().map(|peer| (peer.member.disk, peer)).collect();
        by_disk.into_values().cloned().collect()
    }

    pub(crate) fn connected_by_name(&self, name: &str) -> Option<Arc<Peer>> {
        self.connected.borrow().values().find(|peer| peer.member.name == name).cloned()
    }

    /// Returns the failures that need an operator: a peer with another protocol or cluster (`InvalidData`),
    /// or a host name that doesn't resolve (`NotFound`).
    pub(crate) fn refusals(&self) -> Vec<String> {
        self.failures(|error| matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound))
    }

    /// Describes each address whose last attempt to connect has failed with an error that `is_wanted`
    /// accepts.
    pub(super) fn failures(&self, is_wanted: impl Fn(&io::Error) -> bool) -> Vec<String> {
        let mut descriptions = Vec::new();
        for (address, state) in lock(&self.addresses).iter() {
            if let Some(error) = &state.failure
                && is_wanted(error)
            {
                descriptions.push(format!("the peer at {address}: {error}"));
            }
        }
        descriptions
    }

    /// Changes what is known of an address. Does nothing if this node doesn't dial that address.
    pub(super) fn update(&self, address: &str, change: impl FnOnce(&mut Address)) {
        if let Some(address) = lock(&self.addresses).get_mut(address) {
            change(address);
        }
    }
}
