//! The state that all requests share.

use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use disruptor_api::Defaults;
use disruptor_engine::memory::Budget;
use tokio::sync::{Semaphore, watch};

use crate::auth::Token;
use crate::clients::{Client, Clients};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::observe::{Observer, Outages};
use crate::peers::Connections;
use crate::pipelines::Pipelines;
use crate::settings::Settings;
use crate::tickets::TicketKeys;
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
    /// Held while a page of dead letters is built, because the budget counts a page only once it is complete.
    pub(crate) listing_letters: Arc<tokio::sync::Mutex<()>>,
    /// Held from the check of a definition's revision until the definition has been replaced.
    pub(crate) editing: Mutex<()>,
    /// For requests that are forwarded to other servers.
    pub(crate) connections: Connections,
    settings: RwLock<Arc<Policy>>,
    reloads: watch::Sender<()>,
    acceptor: RwLock<Acceptor>,
    pub(crate) logs_requests: bool,
    pub(crate) counters: Counters,
    pub(crate) started: Instant,
    pub(crate) clients: Clients,
    stops: watch::Sender<bool>,
    is_stopping: AtomicBool,
}

/// The settings that are in effect. A reload replaces all of them together.
pub(crate) struct Policy {
    settings: Settings,
    pub(crate) ticket_keys: TicketKeys,
    /// For pipelines that clients create.
    pub(crate) defaults: Defaults,
}

impl Policy {
    pub(crate) fn new(config: &Config, data: &Path) -> Self {
        let settings = &config.server;
        let cluster_secrets = settings.cluster.as_ref().map(|cluster| &cluster.secrets[..]);
        Self {
            settings: settings.clone(),
            ticket_keys: TicketKeys::new(settings.ticket_secret.as_ref(), cluster_secrets, data),
            defaults: config.defaults.clone(),
        }
    }

    /// Whether any token is limited to some pipelines.
    pub(crate) fn has_scopes(&self) -> bool {
        self.tokens.iter().any(|grant| grant.pipelines.is_some())
    }

    /// Returns what the token with this SHA-256 may do, if the token is known. The comparison needn't take
    /// constant time, because comparing hashes leaks nothing about the token.
    pub(crate) fn grant(&self, sha256: &str) -> Option<&Arc<Token>> {
        self.tokens.iter().find(|grant| grant.sha256 == sha256)
    }
}

impl Deref for Policy {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.settings
    }
}

/// Counters of the server's activity since startup.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Responses by the first digit of their status.
    pub(crate) responses_by_class: [AtomicU64; 6],
    pub(crate) refused_connections: AtomicU64,
    /// Requests and connections that were refused because the memory budget was exhausted.
    pub(crate) refused_for_memory: AtomicU64,
}

impl Counters {
    /// Counts responses with this status.
    pub(crate) fn count_answers(&self, status: u16, count: u64) {
        // A status above 599 counts as 5xx.
        let first_digit = usize::from(status / 100).min(5);
        // Relaxed: the counter guards no other data.
        self.responses_by_class[first_digit].fetch_add(count, Ordering::Relaxed);
    }
}

impl App {
    pub(crate) fn new(
        pipelines: Arc<Pipelines>,
        cluster: Option<Arc<Cluster>>,
        observer: Arc<Observer>,
        settings: Policy,
        acceptor: Acceptor,
        logs_requests: bool,
    ) -> Self {
        // A stage's error must not reveal the names of other pipelines to a token with a limited scope.
        pipelines.kinds().hide_names(settings.has_scopes());
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let max_filtering_readers = 2 * cores;
        Self {
            filtering: Arc::new(Semaphore::new(max_filtering_readers)),
            memory: pipelines.kinds().memory().clone(),
            listing_letters: Arc::default(),
            pipelines,
            cluster,
            observer,
            editing: Mutex::default(),
            connections: Connections::default(),
            acceptor: RwLock::new(acceptor),
            logs_requests,
            settings: RwLock::new(Arc::new(settings)),
            reloads: watch::Sender::new(()),
            counters: Counters::default(),
            started: Instant::now(),
            clients: Clients::default(),
            stops: watch::Sender::new(false),
            is_stopping: AtomicBool::new(false),
        }
    }

    pub(crate) fn settings(&self) -> Arc<Policy> {
        Arc::clone(&self.settings.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the pipelines that accept no events.
    pub(crate) fn outages(&self) -> Outages {
        self.observer.outages()
    }

    pub(crate) fn acceptor(&self) -> Acceptor {
        self.acceptor.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Applies new settings to subsequent requests, and a new certificate to subsequent connections.
    pub(crate) fn reload(&self, settings: Policy, acceptor: Acceptor) {
        // A stage's error must not reveal the names of other pipelines to a token with a limited scope.
        self.pipelines.kinds().hide_names(settings.has_scopes());
        *self.acceptor.write().unwrap_or_else(PoisonError::into_inner) = acceptor;
        *self.settings.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(settings);
        // Reset the connections to other servers, so that the next forwarded request reads the CA
        // certificates again.
        self.connections.reset();
        // Wake the tasks that wait for a reload.
        self.reloads.send_replace(());
    }

    /// Returns a receiver that is notified after each reload.
    pub(crate) fn reloads(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    /// Returns a receiver that turns true when the server stops.
    pub(crate) fn stops(&self) -> watch::Receiver<bool> {
        self.stops.subscribe()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        // Relaxed: `stop` also wakes every task that needs to see the new value.
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Ends all open event streams, and makes every connection close after its current request.
    pub(crate) fn stop(&self) {
        // Clients can't reconnect to a stopping server, so keep their sessions from timing out.
        for service in self.pipelines.services().all() {
            service.backend.hold_sessions();
        }
        self.is_stopping.store(true, Ordering::Relaxed);
        self.stops.send_replace(true);
    }

    /// Whether a client's IP address belongs to a server in the cluster. Only a positive result is cached,
    /// because a server can join later.
    pub(crate) fn is_member(&self, client: &Client) -> bool {
        if client.is_member.get().is_some() {
            return true;
        }
        let Some(cluster) = &self.cluster else { return false };
        // `to_canonical` turns an IPv4-mapped IPv6 address, such as `::ffff:10.0.0.1`, into plain IPv4.
        let address = client.address.to_canonical();
        let members = cluster.membership.members();
        let is_listed = members.iter().any(|member| member.address.ip().to_canonical() == address);
        if is_listed {
            client.is_member.get_or_init(|| true);
        }
        is_listed
    }
}
