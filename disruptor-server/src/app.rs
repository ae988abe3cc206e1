//! The state that all requests share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use disruptor_engine::memory::Budget;
use tokio::sync::{Semaphore, watch};

use crate::clients::{Client, Clients};
use crate::cluster::Cluster;
use crate::observe::{Observer, Outages};
use crate::peers::Connections;
use crate::pipelines::Pipelines;
use crate::settings::Settings;
use crate::tls::Acceptor;

/// The state of the server.
pub(crate) struct App {
    pub(crate) pipelines: Arc<Pipelines>,
    /// The cluster to which the server belongs.
    pub(crate) cluster: Option<Arc<Cluster>>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) memory: Budget,
    /// Limits how many readers run filters at the same time, because each of them blocks a thread.
    pub(crate) filtering: Arc<Semaphore>,
    /// Held from the check of a definition's revision until the definition has been replaced.
    pub(crate) editing: Mutex<()>,
    /// For requests that are forwarded to other servers.
    pub(crate) connections: Connections,
    settings: RwLock<Arc<Settings>>,
    acceptor: RwLock<Acceptor>,
    /// Whether each request is logged.
    logs: bool,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
    pub(crate) clients: Clients,
    stops: watch::Sender<bool>,
    is_stopping: AtomicBool,
}

/// Counters of the server's activity since startup.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Responses by the first digit of their status.
    pub(crate) answers: [AtomicU64; 6],
    pub(crate) refused_connections: AtomicU64,
    /// Requests and connections that were refused because the memory budget was exhausted.
    pub(crate) refused_for_memory: AtomicU64,
}

impl App {
    pub(crate) fn new(
        pipelines: Arc<Pipelines>,
        cluster: Option<Arc<Cluster>>,
        observer: Arc<Observer>,
        settings: Settings,
        acceptor: Acceptor,
        logs: bool,
    ) -> Self {
        Self {
            filtering: Arc::new(Semaphore::new(
                2 * std::thread::available_parallelism().map_or(1, usize::from),
            )),
            memory: pipelines.kinds().memory().clone(),
            pipelines,
            cluster,
            observer,
            editing: Mutex::default(),
            connections: Connections::default(),
            acceptor: RwLock::new(acceptor),
            logs,
            settings: RwLock::new(Arc::new(settings)),
            counters: Counters::default(),
            started: Instant::now(),
            clients: Clients::default(),
            stops: watch::Sender::new(false),
            is_stopping: AtomicBool::new(false),
        }
    }

    pub(crate) fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the pipelines that accept no events.
    pub(crate) fn outages(&self) -> Outages {
        self.observer.outages()
    }

    pub(crate) fn acceptor(&self) -> Acceptor {
        self.acceptor.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether requests are logged.
    pub(crate) fn logs(&self) -> bool {
        self.logs
    }

    /// Applies new settings to subsequent requests, and a new certificate to subsequent connections.
    pub(crate) fn reload(&self, settings: Settings, acceptor: Acceptor) {
        *self.acceptor.write().unwrap_or_else(PoisonError::into_inner) = acceptor;
        *self.settings.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(settings);
        self.connections.reset();
    }

    /// Returns a receiver that turns true when the server stops.
    pub(crate) fn stops(&self) -> watch::Receiver<bool> {
        self.stops.subscribe()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        // Relaxed: every task that must see the change is also woken.
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Ends all open event streams, and makes every connection close after its current request.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.stops.send_replace(true);
    }

    /// Whether a client's IP address belongs to a server in the cluster.
    pub(crate) fn is_member(&self, client: &Client) -> bool {
        let is_listed = || {
            let Some(cluster) = &self.cluster else { return false };
            let address = client.address.to_canonical();
            cluster.membership.members().iter().any(|member| member.address.ip().to_canonical() == address)
        };
        client.is_member.get().is_some() || is_listed() && *client.is_member.get_or_init(|| true)
    }
}
