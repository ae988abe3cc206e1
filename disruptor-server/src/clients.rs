//! What the server knows about each address that calls it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use crate::util::lock;

/// The clients that have a connection.
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<HashMap<IpAddr, Weak<Client>>>);

impl Clients {
    /// Returns what the connections from this address share.
    pub(crate) fn get(&self, address: IpAddr) -> Arc<Client> {
        let mut clients = lock(&self.0);
        if let Some(client) = clients.get(&address).and_then(Weak::upgrade) {
            return client;
        }
        clients.retain(|_, client| client.strong_count() > 0);
        let client = Arc::new(Client::new(address));
        clients.insert(address, Arc::downgrade(&client));
        client
    }
}

/// The connections from one address.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) address: IpAddr,
    since: Instant,
    /// The second to which `requests` belongs.
    second: AtomicU32,
    requests: AtomicU32,
    /// Set once the address is found among the members, whose list is too slow for each request.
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

    /// Counts a request. Returns false if there were too many in this second.
    pub(crate) fn may_call(&self, now: Instant, most: u32) -> bool {
        let second = now.duration_since(self.since).as_secs() as u32;
        // Relaxed: a request that is counted for the wrong second does no harm.
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.requests.store(0, Ordering::Relaxed);
        }
        self.requests.fetch_add(1, Ordering::Relaxed) < most
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_client_may_call_so_often_in_each_second() {
        let client = Client::new([127, 0, 0, 1].into());
        let now = client.since;
        assert_eq!([0; 4].map(|_| client.may_call(now, 3)), [true, true, true, false]);
        assert!(client.may_call(now + Duration::from_secs(1), 3));
    }
}
