//! A node's connection to the NATS servers.
//!
//! | module | purpose |
//! |---|---|
//! | `login` | credentials and certificates |
//! | `api`, `provision` | requests to JetStream, and the streams that they create |
//! | `list` | the list of pipelines |
//! | `requests` | requests from one node to another |
//! | `presence`, `echo` | whether another node's process has exited, and how late messages arrive |

mod api;
mod echo;
mod list;
mod login;
pub(super) mod presence;
pub(super) mod provision;
mod requests;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::connection::State;
use async_nats::jetstream::context::ContextBuilder;
use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerAddr, ServerError, jetstream,
};
use disruptor_engine::lock;
use disruptor_engine::supervise::Backoff;
use futures_util::StreamExt;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use super::lease::Leases;
use super::returns::ReturningLeaders;
use crate::blocking::outside_runtime;
use crate::listing::List;
use crate::{Access, Error, Settings};
use echo::Echo;
use presence::Presence;

/// The timeout for JetStream requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum delay between attempts to connect.
const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// The initial and maximum delay between checks of whether the nearest server is back.
const MIN_NEAREST_DELAY: Duration = Duration::from_secs(2);
const MAX_NEAREST_DELAY: Duration = Duration::from_secs(300);

/// How often a disconnected node probes the servers to find the cause.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(1);

/// A node's connection to the NATS servers, with its own tokio runtime.
#[derive(Debug)]
pub(crate) struct Nats {
    settings: Settings,
    client: Client,
    context: jetstream::Context,
    disconnects: Disconnects,
    link: Arc<Mutex<Link>>,
    pub(crate) presence: Presence,
    pub(crate) echo: Echo,
    pub(crate) leases: Leases,
    pub(crate) returning_leaders: ReturningLeaders,
    /// The list of pipelines as it was last read.
    pub(crate) last_list: Mutex<Option<List>>,
    /// Dropped last, because the connection uses it.
    runtime: Option<Runtime>,
}

/// The state of the connection, for diagnostics.
#[derive(Debug, Default)]
struct Link {
    /// The name of the server at the first URL in the settings.
    nearest: Option<String>,
    fault: Option<Fault>,
    /// The last permission violation that NATS reported. A request that violates permissions gets no
    /// response.
    denial: Option<(String, Instant)>,
}

/// Why there is no connection.
#[derive(Clone, Debug)]
struct Fault {
    reason: String,
    /// Set if the cause is permanent.
    remedy: Option<&'static str>,
}

impl Nats {
    /// Starts the runtime, the client and its background tasks. This succeeds even if no server is reachable,
    /// because the client keeps connecting in the background.
    pub(crate) fn start(settings: Settings, access: &Access) -> Result<Arc<Self>, Error> {
        settings.check()?;
        // `login` has the options for credentials and TLS. The client uses them, and so do the separate
        // connections with which `stay_near` and `diagnose` probe the servers.
        let (servers, login) = access.options(&settings.servers)?;
        let login = login.name(&settings.node).connection_timeout(REQUEST_TIMEOUT);
        let link = Arc::<Mutex<Link>>::default();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("cluster")
            .enable_all()
            .build()
            .map_err(Error::Thread)?;
        let (disconnects_sender, disconnects_receiver) = watch::channel(0);
        let options = lasting_options(login.clone(), disconnects_sender, Arc::clone(&link));
        let client = runtime
            .block_on(options.connect(servers.clone()))
            .map_err(|error| Error::nats("connect to the NATS servers", error))?;
        // `build` spawns a task, so it must run inside the runtime.
        let context = runtime.block_on(async {
            ContextBuilder::new().timeout(REQUEST_TIMEOUT).ack_timeout(REQUEST_TIMEOUT).build(client.clone())
        });
        if let Some(first) = servers.first() {
            runtime.spawn(stay_near(client.clone(), login.clone(), first.clone(), Arc::clone(&link)));
        }
        runtime.spawn(diagnose(client.clone(), login, servers, Arc::clone(&link)));
        let disconnects = Disconnects(disconnects_receiver);
        let last_list = Mutex::default();
        let echo = Echo::start(&client, runtime.handle());
        let presence = Presence::start(&client, runtime.handle(), &settings);
        let runtime = Some(runtime);
        Ok(Arc::new(Self {
            settings,
            client,
            context,
            disconnects,
            link,
            presence,
            echo,
            leases: Leases::default(),
            returning_leaders: ReturningLeaders::default(),
            last_list,
            runtime,
        }))
    }

    pub(crate) fn wait_for_connection(&self, action: &'static str) -> Result<(), Error> {
        self.block_on(async || self.wait_until_connected(action).await)
    }

    /// Waits until the client is connected. After `REQUEST_TIMEOUT`, this fails with the cause that
    /// `diagnose` has found. `action` says in the error what couldn't be done.
    ///
    /// Call this before sending a request. While disconnected, the client would queue the request, which
    /// could then take effect long after it has timed out.
    pub(crate) async fn wait_until_connected(&self, action: &'static str) -> Result<(), Error> {
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while self.client.connection_state() != State::Connected {
            if Instant::now() >= deadline {
                return Err(match lock(&self.link).fault.clone() {
                    Some(Fault { reason, remedy: Some(remedy) }) => Error::Refused { action, reason, remedy },
                    Some(Fault { reason, remedy: None }) => Error::nats(action, reason),
                    None => Error::nats(action, "no NATS server answers"),
                });
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }

    /// Returns the error for a request that got no response. NATS doesn't respond to a forbidden request, so
    /// a recent permission violation counts as the cause.
    pub(crate) fn unanswered(&self, action: &'static str, error: impl std::fmt::Display) -> Error {
        match lock(&self.link).denial.clone() {
            Some((reason, denied_at)) if denied_at.elapsed() < 2 * REQUEST_TIMEOUT => {
                let remedy = "let the NATS user publish and subscribe to `disruptor.>`, `$JS.>`, `$KV.>` \
                              and `_INBOX.>`";
                Error::Refused { action, reason, remedy }
            }
            _ => Error::nats(action, error),
        }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the number of NATS replicas for each stream. Send a request before calling this, because the
    /// client only knows whether the server is clustered after the server has responded.
    pub(crate) fn replicas(&self) -> usize {
        let is_cluster = self.client.server_info().cluster.is_some();
        self.settings.replicas.unwrap_or(if is_cluster { 3 } else { 1 })
    }

    /// Returns the name of the first (local) server in the settings, if it has ever responded. The current
    /// connection may go to another server.
    pub(crate) fn nearest_server(&self) -> Option<String> {
        lock(&self.link).nearest.clone()
    }

    /// Waits up to `limit` until a node announces a change of the list of pipelines. Returns false on a
    /// timeout.
    pub(crate) fn wait_for_declarations(&self, limit: Duration) -> bool {
        self.block_on(async || {
            let Ok(mut changes) = self.client().subscribe(self.list_change_subject()).await else {
                // Wait anyway, so that a caller that calls this in a loop doesn't spin.
                tokio::time::sleep(limit).await;
                return false;
            };
            tokio::time::timeout(limit, changes.next()).await.is_ok()
        })
    }

    /// Returns the subject on which changes of the list of pipelines are announced.
    fn list_change_subject(&self) -> String {
        format!("disruptor.{}.declared", self.settings().cluster)
    }

    /// Tells all nodes that the list of pipelines has changed.
    pub(crate) async fn announce_list_change(&self) {
        // The other nodes also poll, so a lost notification is harmless.
        let _ = self.client().publish(self.list_change_subject(), Default::default()).await;
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn disconnects(&self) -> &Disconnects {
        &self.disconnects
    }

    pub(crate) fn context(&self) -> &jetstream::Context {
        &self.context
    }

    /// Runs a future on the connection's runtime, and waits for it.
    pub(crate) fn block_on<T: Send>(&self, call: impl AsyncFnOnce() -> T + Send) -> T {
        outside_runtime(|| self.runtime().block_on(call()))
    }

    pub(crate) fn runtime(&self) -> &Handle {
        self.runtime.as_ref().expect("it ends with this value").handle()
    }
}

/// Extends `login` to the options of a connection that keeps reconnecting. The connection counts its
/// disconnects in `disconnects`, and stores the last permission violation in `link`.
fn lasting_options(
    login: ConnectOptions,
    disconnects: watch::Sender<u64>,
    link: Arc<Mutex<Link>>,
) -> ConnectOptions {
    login
        .retry_on_initial_connect()
        // Prefer the first server: it is usually local, so losing another machine doesn't break the
        // connection.
        .retain_servers_order()
        .request_timeout(Some(REQUEST_TIMEOUT))
        .event_callback(move |event| {
            match event {
                Event::Disconnected => disconnects.send_modify(|count| *count += 1),
                Event::ServerError(ServerError::Other(text)) if text.starts_with("Permissions") => {
                    lock(&link).denial = Some((text, Instant::now()));
                }
                _ => {}
            }
            std::future::ready(())
        })
        // Two unanswered pings close the connection to a dead server.
        .ping_interval(Duration::from_secs(1))
        .reconnect_delay_callback(reconnect_delay)
}

/// Returns the delay before an attempt to connect. It grows by 20 ms with each attempt, up to a maximum.
fn reconnect_delay(attempts: usize) -> Duration {
    // The first attempts have no delay. If a leader's NATS server fails, the leader must reach another server
    // quickly, or the standbys conclude that its process has exited.
    const IMMEDIATE_ATTEMPTS: usize = 2;
    // This limit only keeps the cast from overflowing.
    const MAX_STEPS: usize = 100;
    let steps = attempts.saturating_sub(IMMEDIATE_ATTEMPTS).min(MAX_STEPS) as u32;
    (Duration::from_millis(20) * steps).min(MAX_RECONNECT_DELAY)
}

/// Signals when the connection to a NATS server is lost.
#[derive(Clone, Debug)]
pub(crate) struct Disconnects(watch::Receiver<u64>);

impl Disconnects {
    /// Waits until the current connection is lost. Requests in flight then get no response.
    pub(crate) fn next(&self) -> impl Future<Output = ()> + Send + 'static {
        let mut count = self.0.clone();
        // Ignore the disconnects so far.
        count.mark_unchanged();
        async move {
            if count.changed().await.is_err() {
                // The client has ended, so it will never report a disconnect.
                std::future::pending().await
            }
        }
    }
}

/// Runs forever, and moves the client back to the nearest server whenever it is connected to another one.
///
/// `address` is the first URL in the settings. Its server counts as the nearest, because it usually shares
/// this node's machine.
async fn stay_near(client: Client, login: ConnectOptions, address: ServerAddr, link: Arc<Mutex<Link>>) {
    let mut backoff = Backoff::new(2 * MIN_NEAREST_DELAY, MAX_NEAREST_DELAY);
    let mut pause = MIN_NEAREST_DELAY;
    loop {
        // The nearest server's name is unknown until `probe_nearest` has stored it in `link`.
        let known_nearest = lock(&link).nearest.clone();
        let current_server = client.server_info().server_name;
        let is_on_nearest = known_nearest.as_ref() == Some(&current_server);
        if is_on_nearest {
            backoff.reset();
            pause = MIN_NEAREST_DELAY;
        } else if let Some(probe) = probe_nearest(&login, &address, &link).await {
            let has_reconnected = reconnect_if_ready(&client, &current_server, probe).await;
            if has_reconnected {
                // If `address` is a load balancer, each probe may find a different "nearest" server. Back
                // off, so that the client doesn't reconnect constantly.
                pause = backoff.next_delay();
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// A separate connection to the nearest server.
struct Probe {
    connection: Client,
    server_name: String,
}

/// Connects to the nearest server, which is at `address`, and stores its name in `link`.
async fn probe_nearest(login: &ConnectOptions, address: &ServerAddr, link: &Mutex<Link>) -> Option<Probe> {
    let connection = login.clone().connect(address.clone()).await.ok()?;
    let server_name = connection.server_info().server_name;
    lock(link).nearest = Some(server_name.clone());
    Some(Probe { connection, server_name })
}

/// Moves the client from `current_server` to the nearest server, if these differ and the nearest is ready.
/// Returns whether the reconnection was requested.
async fn reconnect_if_ready(client: &Client, current_server: &str, nearest: Probe) -> bool {
    if nearest.server_name == current_server || client.connection_state() != State::Connected {
        return false;
    }
    // A server that has just started accepts connections before its JetStream is ready, so test it with a
    // request.
    let is_ready = jetstream::new(nearest.connection).query_account().await.is_ok();
    // The client prefers the first server in the settings when it connects, and that is the nearest one.
    is_ready && client.force_reconnect().await.is_ok()
}

/// Keeps `link` informed of why there is no connection. The client retries in the background, but reports
/// almost nothing.
async fn diagnose(client: Client, login: ConnectOptions, servers: Vec<ServerAddr>, link: Arc<Mutex<Link>>) {
    loop {
        tokio::time::sleep(DIAGNOSIS_INTERVAL).await;
        let is_connected = client.connection_state() == State::Connected;
        let fault = if is_connected { None } else { find_fault(&login, &servers).await };
        lock(&link).fault = fault;
    }
}

/// Tries to connect to all servers at once, and returns the most informative fault, if any attempt fails.
async fn find_fault(login: &ConnectOptions, servers: &[ServerAddr]) -> Option<Fault> {
    let attempts = futures_util::future::join_all(servers.iter().map(|address| fault_of(login, address)));
    let faults = attempts.await.into_iter().flatten();
    // Prefer a fault with a remedy (`false` sorts first). A server that rejects us tells more than a server
    // that is down.
    faults.min_by_key(|fault| fault.remedy.is_none())
}

/// Tries to connect to one server, and returns the fault if that fails.
async fn fault_of(login: &ConnectOptions, address: &ServerAddr) -> Option<Fault> {
    let error = login.clone().connect(address.clone()).await.err()?;
    Some(Fault { reason: format!("{}: {error}", address.as_url_str()), remedy: remedy_for(&error) })
}

/// Returns what the operator must fix, for an error that retrying can't cure, such as a wrong login or
/// certificate. Returns `None` for any other error.
fn remedy_for(error: &ConnectError) -> Option<&'static str> {
    match error.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => Some(
            "provide a valid NATS login: in the address (`nats://user:password@host`), or with \
             `nats_token_file`, `nats_credentials_file` or `nats_nkey_file` in `server.cluster`",
        ),
        // The client reports a failed TLS handshake as an I/O error, so look at the error's text too.
        kind if kind == ConnectErrorKind::Tls || error.to_string().to_lowercase().contains("certificate") => {
            Some(
                "check `nats_ca_file` in `server.cluster`, and `nats_certificate_file` and `nats_key_file` \
                 if NATS verifies its clients",
            )
        }
        _ => None,
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        // The last handle may be dropped on one of the runtime's own threads, which must not block on the
        // runtime's shutdown.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
