//! Dials a node's seeds. One seed's name may resolve to many nodes, as a headless service's does.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use disruptor_engine::lock;
use futures_util::future::join_all;

use super::endpoint::Endpoint;
use crate::raft::formats::message::Seeds;

const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

impl Endpoint {
    /// Looks the seeds up, begins to dial each of their addresses, and returns which are connected already.
    pub(crate) async fn dial_seeds(self: &Arc<Self>) -> Seeds {
        let names = lock(&self.seeds).clone();
        let lookups = join_all(names.iter().map(|name| self.world.addresses_of(name))).await;
        let mut seeds = Seeds::default();
        for (name, lookup) in names.iter().zip(lookups) {
            let addresses = lookup.unwrap_or_else(|error| {
                seeds.silent.push(format!("{name} ({error})"));
                Vec::new()
            });
            for address in addresses.into_iter().filter(|address| !self.is_own(address)) {
                self.ensure_dialling(&address);
                match self.peers.connected.borrow().get(&address) {
                    Some(peer) => _ = seeds.connected.insert(peer.member.disk),
                    None => seeds.silent.push(address),
                }
            }
        }
        seeds
    }

    /// Adds a seed until the node stops. A node with `peers` has no use for it.
    pub(crate) async fn add_seed(self: &Arc<Self>, seed: &str) {
        if self.settings.seeds.is_some() {
            lock(&self.seeds).insert(seed.to_owned());
            self.dial_seeds().await;
        }
    }

    /// Whether this `HOST:PORT` is that of a connected node, or of this one.
    pub(crate) async fn is_connected_to(&self, name: &str) -> bool {
        let mut addresses = self.world.addresses_of(name).await.unwrap_or_default();
        addresses.push(name.to_owned());
        addresses
            .iter()
            .any(|address| self.is_own(address) || self.peers.connected.borrow().contains_key(address))
    }

    /// Whether this node is at the address. Dialling shows that for addresses that it doesn't advertise.
    fn is_own(&self, address: &str) -> bool {
        // Debian resolves a machine's own name to 127.0.1.1, where the node doesn't listen.
        if let (Ok(seed), Ok(own)) = (address.parse::<SocketAddr>(), self.address.parse::<SocketAddr>())
            && seed.ip().is_loopback()
            && !own.ip().is_loopback()
            && seed.port() == own.port()
        {
            return true;
        }
        let addresses = lock(&self.peers.addresses);
        let failure = addresses.get(address).and_then(|state| state.failure.as_ref());
        address == self.address || failure.is_some_and(|error| error.kind() == ErrorKind::AlreadyExists)
    }

    /// Dials the seeds whenever this node is alone. One connection leads it to all other nodes.
    pub(super) async fn keep_dialling_seeds(self: Arc<Self>) {
        let mut connected = self.peers.connected.subscribe();
        loop {
            self.dial_seeds().await;
            tokio::time::sleep(SEARCH_INTERVAL).await;
            drop(connected.wait_for(|peers| peers.is_empty()).await);
        }
    }
}
