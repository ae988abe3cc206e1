//! Per-client state, by IP address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use crate::util::lock;

/// The clients that have an open connection, or that have sent requests in the current second.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<HashMap<IpAddr, Arc<Client>>>);

impl Clients {
    /// Returns the state that all connections from this address share.
    pub(crate) fn get(&self, address: IpAddr) -> Arc<Client> {
        let mut clients = lock(&self.0);
        let would_grow = clients.len() == clients.capacity() && !clients.contains_key(&address);
        if would_grow {
            // Remove stale entries only when the map is full, because that visits every entry. Then leave
            // room for as many new entries as are kept, so that the amortized cost of a new address is
            // constant.
            let now = Instant::now();
            clients.retain(|_, client| {
                // The map holds one reference, and any other belongs to a connection.
                let has_connection = Arc::strong_count(client) > 1;
                // Keep a recent caller too. Otherwise it could reset its rate limit by reconnecting.
                // Relaxed: a request that is counted for the wrong second does no harm.
                has_connection || client.second.load(Ordering::Relaxed) == client.second_of(now)
            });
            let kept = clients.len();
            clients.reserve(kept);
        }
        Arc::clone(clients.entry(address).or_insert_with(|| Arc::new(Client::new(address))))
    }
}

/// The connections from one address.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) address: IpAddr,
    since: Instant,
    /// The second to which `requests` belongs, counted from `since`.
    second: AtomicU32,
    requests: AtomicU32,
    /// Set once the address is found among the cluster's members. Searching the member list on every request
    /// would be too slow.
    pub(crate) is_member: OnceLock<bool>,
}

impl Client {
    fn new(address: IpAddr) -> Self {
        Self {
            address,
            since: Instant::now(),
            second: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            is_member: OnceLock::new(),
        }
    }

    /// Returns the number of whole seconds from this entry's creation to `now`.
    fn second_of(&self, now: Instant) -> u32 {
        now.duration_since(self.since).as_secs() as u32
    }

    /// Adds `requests` to this second's count, and returns how many of them fit within `per_second`.
    pub(crate) fn allow(&self, now: Instant, per_second: u32, requests: u32) -> u32 {
        let second = self.second_of(now);
        // Relaxed: a request that is counted for the wrong second does no harm.
        // The first request of a new second restarts the count.
        if second > self.second.fetch_max(second, Ordering::Relaxed) {
            self.requests.store(0, Ordering::Relaxed);
        }
        let earlier_requests = self.requests.fetch_add(requests, Ordering::Relaxed);
        per_second.saturating_sub(earlier_requests).min(requests)
    }

    /// Returns when this client's next second begins, in which its rate limit allows requests again.
    pub(crate) fn next_second(&self, now: Instant) -> Instant {
        self.since + Duration::from_secs(u64::from(self.second_of(now)) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_of_an_address_outlives_its_connections_and_other_addresses() {
        let clients = Clients::default();
        let address = [127, 0, 0, 1].into();
        let now = Instant::now();
        assert_eq!(clients.get(address).allow(now, 1, 1), 1);
        assert_eq!(clients.get(address).allow(now, 1, 1), 0);
        let connected = clients.get(address);
        (2..100).for_each(|host| drop(clients.get([127, 0, 0, host].into())));
        assert!(Arc::ptr_eq(&connected, &clients.get(address)));
    }

    #[test]
    fn a_client_may_call_so_often_in_each_second() {
        let client = Client::new([127, 0, 0, 1].into());
        let now = client.since;
        assert_eq!([0; 4].map(|_| client.allow(now, 3, 1)), [1, 1, 1, 0]);
        assert_eq!(client.allow(now + Duration::from_secs(1), 3, 1), 1);
        assert_eq!([0; 3].map(|_| client.allow(client.next_second(now), 8, 5)), [5, 2, 0]);
    }
}
