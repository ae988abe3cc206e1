//! What all requests share.

use std::collections::HashMap;
use std::io::Write;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::{Instant, SystemTime};

use tokio::sync::watch;

use crate::http::{Acceptor, Connections, Engines};
use crate::outages::{Detector, Outages};
use crate::pipelines::Pipelines;
use crate::settings::Settings;
use crate::watch::Past;

/// The state of the server.
pub(crate) struct App {
    pub(crate) pipelines: Arc<Pipelines>,
    /// The engines of the program that the server belongs to.
    pub(crate) engines: Engines,
    pub(crate) past: Past,
    detector: Detector,
    /// For requests that are forwarded to other servers.
    pub(crate) connections: Connections,
    settings: RwLock<Arc<Settings>>,
    acceptor: RwLock<Acceptor>,
    /// Whether each request is logged.
    logs: bool,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
    clients: Mutex<HashMap<IpAddr, Weak<Client>>>,
    stops: watch::Sender<bool>,
    is_stopping: AtomicBool,
}

/// What the server has done since its start.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Answers by the first digit of their status.
    pub(crate) answers: [AtomicU64; 6],
    pub(crate) refused_connections: AtomicU64,
}

impl App {
    pub(crate) fn new(
        pipelines: Arc<Pipelines>,
        engines: Engines,
        past: Past,
        settings: Settings,
        acceptor: Acceptor,
        logs: bool,
    ) -> Self {
        Self {
            pipelines,
            engines,
            past,
            detector: Detector::default(),
            connections: Connections::default(),
            acceptor: RwLock::new(acceptor),
            logs,
            settings: RwLock::new(Arc::new(settings)),
            counters: Counters::default(),
            started: Instant::now(),
            clients: Mutex::default(),
            stops: watch::Sender::new(false),
            is_stopping: AtomicBool::new(false),
        }
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the pipelines that take no events.
    pub(crate) fn outages(&self) -> Outages {
        self.detector.look(&self.pipelines)
    }

    pub(crate) fn acceptor(&self) -> Acceptor {
        self.acceptor.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether requests are logged.
    pub(crate) fn logs(&self) -> bool {
        self.logs
    }

    /// Uses new settings for the next requests, and a new certificate for the next connections.
    pub(crate) fn reload(&self, settings: Settings, acceptor: Acceptor) {
        *self.acceptor.write().unwrap_or_else(PoisonError::into_inner) = acceptor;
        *self.settings.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(settings);
        self.connections.reset();
    }

    /// Writes a line to the log, which is the standard error.
    pub(crate) fn log(&self, line: std::fmt::Arguments<'_>) {
        log(line);
    }

    /// Returns a receiver that turns true when the server stops.
    pub(crate) fn stops(&self) -> watch::Receiver<bool> {
        self.stops.subscribe()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        // Relaxed: whoever must see the change is also woken.
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Ends all open streams of events, and makes every connection close after its present request.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.stops.send_replace(true);
    }

    /// Whether a client has the address of a server of the cluster.
    pub(crate) fn is_member(&self, client: &Client) -> bool {
        let is_listed = || {
            let Some(cluster) = self.pipelines.cluster() else { return false };
            let address = client.address.to_canonical();
            cluster.membership.members().iter().any(|member| member.address.ip().to_canonical() == address)
        };
        client.is_member.get().is_some() || is_listed() && *client.is_member.get_or_init(|| true)
    }

    /// Returns what the connections from this address share.
    pub(crate) fn client(&self, address: IpAddr) -> Arc<Client> {
        let mut clients = lock(&self.clients);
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
    is_member: OnceLock<bool>,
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

/// Does what [`App::log`] does, for threads that begin before there is an [`App`].
pub(crate) fn log(line: std::fmt::Arguments<'_>) {
    // Nobody can be told that the log can't be written.
    let _ =
        writeln!(std::io::stderr().lock(), "{} {line}", humantime::format_rfc3339_millis(SystemTime::now()));
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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
