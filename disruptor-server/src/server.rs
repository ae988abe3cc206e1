//! A running server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use disruptor_api::{Consistency, Definition, Problem, build};
use disruptor_cluster::{outside_runtime, unblock};
use disruptor_engine::IdlePolicy;
use disruptor_engine::config::Document;
use disruptor_engine::memory::Budget;
use disruptor_runtime::Monitor;
use sd_notify::NotifyState;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::app::{App, Policy};
use crate::auth::{Grant, check_scopes};
use crate::builder::Builder;
use crate::cluster::Cluster;
use crate::config::Config;
use crate::observe::{Observer, Watch};
use crate::pipeline::{Pipeline, StageKinds, read_definition};
use crate::pipelines::{Created, Opener, Pipelines, Refusal};
use crate::services::{Services, outputs_name};
use crate::settings::{ADDRESS, with_scheme};
use crate::signals::{HangUps, Request, Signals};
use crate::traces::Traces;
use crate::util::log;
use crate::{Error, http, memory, tls};

/// The cap on the default number of request threads. The default is half the CPUs, because journals and
/// stages also have threads, and responses are delayed if all threads compete for the CPUs.
const MAX_DEFAULT_THREADS: usize = 8;

/// A busy thread runs this many tasks before it resumes those that have given way. tokio's default of 61 would
/// end a batch of requests after about twenty.
const TASKS_PER_SOCKET_POLL: u32 = 255;

/// How long the server waits for its services to recover before it serves requests. A short recovery
/// therefore raises no alert, and a long recovery can be monitored through the API.
const RECOVERY_WAIT: Duration = Duration::from_secs(1);

/// How long an idle thread for blocking requests is kept alive.
const SPARE_THREAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A server starts to answer requests after at most this delay, even if it is still opening its first
/// pipelines.
const MAX_START_DELAY: Duration = Duration::from_millis(500);

/// A running server. Dropping it stops the server immediately. All acknowledged events are already on disk.
///
/// The server has its own tokio runtime, so it can be started, stopped and dropped anywhere, even inside
/// another runtime.
pub struct Server {
    address: SocketAddr,
    /// `None` once the server stops.
    running: Option<Running>,
}

struct Running {
    /// The opener and the watch are dropped first, because they use the pipelines.
    opener: Option<Opener>,
    watch: Watch,
    runtime: Runtime,
    app: Arc<App>,
    connections: JoinHandle<()>,
    builder: Builder,
    /// Sends the last spans when it is dropped.
    traces: Option<Traces>,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Builder {
    /// Checks the configuration without starting a server, and without looking up any host name.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with every error, its location and a hint.
    pub fn check(&self) -> Result<(), Error> {
        let mut builder = self.clone();
        builder.kinds.services = Services::new(&self.services)?;
        let (config, _) = read_config(&builder)?;
        let mut problems = Vec::new();
        let address = self.address.as_ref().or(config.server.bind.as_ref());
        problems.extend(address.and_then(|it| check_address(it, &config)).map(|it| it.at("/server/bind")));
        problems.extend(config.find_unworkable(address.map_or(ADDRESS, String::as_str)));
        if let Err(error) = tls::acceptor(config.server.tls.as_ref()) {
            problems.push(Problem::new(error.to_string()).at("/server/tls"));
        }
        if let Some(cluster) = &config.server.cluster {
            let found = cluster.check(&config.cluster_options);
            problems.extend(found.into_iter().map(|problem| problem.within("/server/cluster")));
        }
        match &self.config {
            _ if problems.is_empty() => Ok(()),
            Some(path) => Err(Document::open(path)?.place_all(problems).into()),
            None => Err(problems.into()),
        }
    }

    /// Starts the server on threads of its own, and blocks until its pipelines can be used. A server with
    /// many pipelines opens most of them in the background, or at their first request. This method may be
    /// called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns an [`Error`] if a setting is invalid or the OS rejects it.
    pub fn start(self) -> Result<Server, Error> {
        outside_runtime(|| Server::start(self))
    }

    /// Like [`start`](Self::start), but doesn't block the thread.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_async(self) -> Result<Server, Error> {
        unblock(|| self.start()).await
    }

    /// Runs the server until the process gets SIGINT or SIGTERM. SIGHUP reloads the configuration.
    ///
    /// # Errors
    /// Fails for the same reasons as [`start`](Self::start), or with [`Error::Busy`] if the server doesn't
    /// stop in time.
    pub fn run(self) -> Result<(), Error> {
        self.run_with(|_| ())
    }

    /// Like [`run`](Self::run), but shows the server to `started` first.
    pub(crate) fn run_with(self, started: impl FnOnce(&Server)) -> Result<(), Error> {
        let hang_ups = HangUps::catch().map_err(Error::Start)?;
        let server = self.start()?;
        started(&server);
        outside_runtime(|| server.run_until_signal(hang_ups))
    }
}

impl Server {
    /// Returns the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    fn start(mut builder: Builder) -> Result<Self, Error> {
        // Another server may have been started from a clone of this builder. Make sure that the two servers
        // share no pipelines, services or crash records.
        builder.kinds = builder.kinds.apart();
        builder.kinds.set_memory(Budget::new(usize::MAX));
        builder.kinds.services = Services::new(&builder.services)?;
        let (config, mut kinds) = read_config(&builder)?;
        builder.kinds.idle = Some(IdlePolicy::new(config.options.idle_timeout()).map_err(Error::Start)?);
        kinds.idle.clone_from(&builder.kinds.idle);
        check_service_directories(&builder)?;
        place_services(&builder, &config)?;
        if config.server.cluster.is_some() {
            kinds.services.set_clustered();
        }
        memory::set_limit(kinds.memory(), config.options.memory);
        let address = builder.address.clone().or_else(|| config.server.bind.clone());
        let address = address.unwrap_or_else(|| ADDRESS.to_owned());
        let threads = config.server.threads.unwrap_or_else(|| {
            thread::available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, MAX_DEFAULT_THREADS)
        });
        let runtime = runtime::Builder::new_multi_thread()
            .worker_threads(threads.max(1))
            .thread_name("http")
            .event_interval(TASKS_PER_SOCKET_POLL)
            .thread_keep_alive(SPARE_THREAD_TIMEOUT)
            .enable_all()
            .build()
            .map_err(Error::Start)?;
        let failed = |error| Error::Bind { address: address.clone(), error };
        let listener = runtime.block_on(TcpListener::bind(&address)).map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        if !local.ip().is_loopback() && config.server.tokens.is_empty() {
            return Err(Error::Open { address });
        }
        let acceptor = tls::acceptor(config.server.tls.as_ref())?;
        let traces = builder.traces.as_deref().map(Traces::start).transpose()?.flatten();
        kinds.services.all().for_each(|host| host.backend.expect_start());
        let pipelines = Pipelines::open(&builder.data, kinds)
            .map_err(|error| Error::Data { path: builder.data.clone(), error })?;
        let pipelines = Arc::new(pipelines);
        let cluster = match &config.server.cluster {
            Some(settings) => {
                pipelines.find_replicas();
                let scheme = if config.server.tls.is_some() { "https" } else { "http" };
                let default_url = || config.cluster_options.reachable_address(settings, local);
                let url = with_scheme(&settings.url.clone().unwrap_or_else(default_url), scheme);
                Some(Cluster::start(settings, &config.cluster_options, &url, Arc::clone(&pipelines))?)
            }
            None => None,
        };
        let observer =
            Observer::open(Arc::clone(&pipelines), cluster.clone(), std::mem::take(&mut builder.embedded));
        observer.scrubs.configure(config.options.scrub);
        let observer = Arc::new(observer);
        if let Some(cluster) = &cluster {
            let observer = Arc::downgrade(&observer);
            cluster
                .share_alerts_of(Box::new(move |limits| Some(observer.upgrade()?.evaluate(limits).alerts)));
        }
        let app = Arc::new(App::new(
            pipelines,
            cluster,
            observer,
            Policy::new(&config.server, &config.options, &builder.data),
            acceptor,
            builder.logs,
        ));
        app.pipelines.expect(&config.pipelines);
        let (started, has_started) = oneshot::channel();
        let serve = http::serve(listener, Arc::clone(&app), http::routes(Arc::clone(&app)));
        let delay =
            MAX_START_DELAY + if builder.services.is_empty() { Duration::ZERO } else { RECOVERY_WAIT };
        let connections = runtime.spawn(async move {
            // Serve requests once the start has finished or the delay has passed. If the start fails, the
            // channel is closed without a message, and nothing is served.
            if !matches!(tokio::time::timeout(delay, has_started).await, Ok(Err(_))) {
                serve.await;
            }
        });
        let own = Arc::clone(&app);
        let opener = Opener::start(&app.pipelines, move || log_failures(&own));
        create_pipelines(&app, config)?;
        if opener.is_none() {
            log_failures(&app);
        }
        builder.kinds.services.wait_for_recovery(RECOVERY_WAIT);
        let watch = Watch::start(Arc::clone(&app.observer)).map_err(Error::Start)?;
        runtime.spawn(crate::http::groups::maintain(Arc::downgrade(&app.pipelines)));
        runtime.spawn(memory::return_unused(app.memory.clone()));
        // The receiver is gone if the server is already answering.
        let _ = started.send(());
        let running = Running { opener, watch, runtime, app, connections, builder, traces };
        Ok(Self { address: local, running: Some(running) })
    }

    fn running(&self) -> &Running {
        self.running.as_ref().expect("only methods that consume the server take it")
    }

    /// Returns the address on which the server listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Like [`Builder::monitor`], but for a pipeline that starts after the server. It replaces any monitor
    /// with the same name, such as one left by a failed run.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the name is invalid or belongs to an engine.
    pub fn monitor(&self, name: impl Into<String>, monitor: Monitor) -> Result<(), Error> {
        Ok(self.running().app.observer.replace_monitor(name.into(), monitor)?)
    }

    /// Reloads the configuration, and applies new pipelines, tokens, origins, limits and the certificate.
    /// Open connections continue, unless the token of their current request has lost its permission.
    ///
    /// # Errors
    /// Returns an [`Error`], and changes nothing, if the configuration is invalid.
    pub fn reload(&self) -> Result<(), Error> {
        let Running { app, builder, .. } = self.running();
        let (config, kinds) = read_config(builder)?;
        if !self.address.ip().is_loopback() && config.server.tokens.is_empty() {
            return Err(Error::Open { address: self.address.to_string() });
        }
        let acceptor = tls::acceptor(config.server.tls.as_ref())?;
        let policy = Policy::new(&config.server, &config.options, &builder.data);
        memory::set_limit(&app.memory, config.options.memory);
        app.observer.scrubs.configure(config.options.scrub);
        app.pipelines.set_kinds(kinds);
        create_pipelines(app, config)?;
        log_failures(app);
        app.reload(policy, acceptor);
        Ok(())
    }

    /// Waits for SIGINT or SIGTERM, and then stops. SIGHUP reloads the configuration. A second signal ends
    /// the process at once. If the server is still stuck 5 s after [its limit](Builder::stop_within), for
    /// example because its disk hangs, the process exits with the code 1.
    ///
    /// # Errors
    /// Returns [`Error::Start`] if signal handlers can't be installed, and [`Error::Busy`] as
    /// [`stop`](Self::stop) does.
    pub fn run(self) -> Result<(), Error> {
        let hang_ups = HangUps::catch().map_err(Error::Start)?;
        outside_runtime(|| self.run_until_signal(hang_ups))
    }

    fn run_until_signal(self, hang_ups: HangUps) -> Result<(), Error> {
        let limit = self.running().builder.stop_within;
        let signals = Signals::listen(limit, hang_ups).map_err(Error::Start)?;
        notify(NotifyState::Ready);
        while signals.wait() == Request::Reload {
            match self.reload() {
                Ok(()) => log(format_args!("reloaded the configuration")),
                Err(error) => log(format_args!("kept the old configuration: {error}")),
            }
        }
        notify(NotifyState::Stopping);
        self.stop(limit)
    }

    /// Stops the server: it accepts no more connections, completes the requests in flight, ends all event
    /// streams, and lets each stage finish its current event.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if that takes longer than `limit`. Every acknowledged event is on disk either
    /// way.
    pub fn stop(mut self, limit: Duration) -> Result<(), Error> {
        self.running.take().map_or(Ok(()), |running| outside_runtime(|| running.stop(limit)))
    }

    /// Like [`stop`](Self::stop), but doesn't block the thread. Use it in an async program, especially if a
    /// stage waits for one of the program's tasks. Once the future has been polled, the server stops even if
    /// the future is dropped.
    ///
    /// # Errors
    /// As [`stop`](Self::stop).
    pub async fn stop_async(self, limit: Duration) -> Result<(), Error> {
        unblock(move || self.stop(limit)).await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            outside_runtime(|| drop(running));
        }
    }
}

impl Running {
    fn stop(self, limit: Duration) -> Result<(), Error> {
        let deadline = Instant::now() + limit;
        let Self { opener, watch, runtime, app, connections, traces, .. } = self;
        app.stop();
        drop(watch);
        app.observer.save_history();
        let ended = runtime.block_on(async { tokio::time::timeout(limit, connections).await.is_ok() });
        // Stop the background opening only now, because requests in flight may have been waiting for all
        // pipelines to open.
        drop(opener);
        let left = || deadline.saturating_duration_since(Instant::now());
        // Other servers take over the pipelines that this server leads.
        let mut stages = app.cluster.as_ref().map_or_else(Vec::new, |cluster| cluster.stop(left()));
        // Stopping writes a snapshot, so the next start needs no replay. The cluster has already detached the
        // replicated services.
        app.pipelines.kinds().services.all().for_each(|service| service.backend.stop());
        stages.extend(app.pipelines.close(left()));
        drop(traces);
        runtime.shutdown_background();
        match (ended, &stages[..]) {
            (true, []) => Ok(()),
            (false, []) => Err(Error::Busy("some requests haven't ended".to_owned())),
            (_, stages) => Err(Error::Busy(format!("these stages are still busy: {}", stages.join(", ")))),
        }
    }
}

/// Reads the configuration, and returns it together with the stage kinds and their permissions.
fn read_config(builder: &Builder) -> Result<(Config, StageKinds), Error> {
    builder.embedded.check()?;
    let mut kinds = builder.kinds.clone();
    let mut config = match &builder.config {
        Some(path) => Config::open(path, &mut kinds)?,
        None => Config::default(),
    };
    let has_peers = builder.cluster_options.peers.is_some();
    if builder.needs_cluster && !has_peers && config.server.cluster.is_none() {
        let problem = disruptor_api::Problem::new("`--node` needs a cluster");
        return Err(
            vec![problem.help("add `--peers`, or `server.cluster.peers` in the configuration")].into()
        );
    }
    if let Some(cluster) = builder.cluster.clone().or_else(|| has_peers.then(Default::default)) {
        config.server.cluster = Some(cluster.or(config.server.cluster.unwrap_or_default()));
    }
    config.cluster_options = builder.cluster_options.clone().or(config.cluster_options);
    config.server.tokens.extend(builder.tokens.iter().map(Grant::token));
    config.server.origins.extend(builder.origins.iter().cloned());
    config.options.grants.extend(builder.tokens.iter().cloned());
    let problems = check_scopes(&config.options.grants);
    if !problems.is_empty() {
        return Err(problems.into_iter().map(|it| it.within("/server/tokens")).collect::<Vec<_>>().into());
    }
    config.pipelines.extend(builder.pipelines.iter().cloned());
    let consistency = config.cluster_options.peers.is_some().then_some(Consistency::Quorum);
    for name in &builder.streams {
        if config.pipelines.iter().all(|defined| defined.name != *name) {
            let definition = build!(Definition { consistency, ..Definition::new(name) });
            Pipeline::validate(&definition, &kinds)?;
            config.pipelines.push(definition);
        }
    }
    let is_cluster = config.server.cluster.is_some();
    kinds.services.add_pipelines(&mut config.pipelines, is_cluster).map_err(|problem| vec![problem])?;
    Ok((config, kinds))
}

/// Returns why a server would refuse to listen on this address.
fn check_address(address: &str, config: &Config) -> Option<Problem> {
    if !address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        let text = format!("`{}` isn't an address with a port", address.escape_debug());
        return Some(Problem::new(text).help(format!("write it like {ADDRESS}")));
    }
    let is_reachable = address.parse::<SocketAddr>().is_ok_and(|address| !address.ip().is_loopback());
    let error = Error::Open { address: address.to_owned() };
    (is_reachable && config.server.tokens.is_empty()).then(|| Problem::new(error.to_string()))
}

/// Only a start checks `server.services`, because other programs and machines may validate the same file.
fn place_services(builder: &Builder, config: &Config) -> Result<(), Error> {
    let problems = builder.kinds.services.place(&config.options.services);
    match &builder.config {
        Some(path) if !problems.is_empty() => Err(Document::open(path)?.place_all(problems).into()),
        _ => Ok(()),
    }
}

/// Refuses to start if a service's pipeline would use a directory that holds other data. Otherwise the
/// service would replay unrelated events as calls, or would miss its real log and start with an empty state.
fn check_service_directories(builder: &Builder) -> Result<(), Error> {
    for service in builder.kinds.services.all().map(|host| &host.name) {
        for directory in [service, &outputs_name(service)].map(|name| builder.data.join(name)) {
            let problem = if read_definition(&directory).is_ok_and(|it| it.service.as_ref() != Some(service))
            {
                let text = format!("{} holds a pipeline that isn't part of the service", directory.display());
                Problem::new(text).help("choose another data directory, or delete that pipeline")
            } else if !Pipeline::exists(&directory) && directory.join("log").is_dir() {
                let text = format!("{} holds a service that ran without a server", directory.display());
                let (path, outputs) = (directory.display(), builder.data.join(outputs_name(service)));
                let outputs = outputs.display();
                Problem::new(text)
                    .help(format!("move {path}/log to {path}/stream, and {path}/outputs to {outputs}/stream"))
            } else {
                continue;
            };
            return Err(vec![problem].into());
        }
    }
    Ok(())
}

/// Creates the configured pipelines that don't exist yet.
fn create_pipelines(app: &App, config: Config) -> Result<(), Error> {
    for definition in config.pipelines {
        let name = definition.name.clone();
        if definition.is_replicated()
            && let Some(cluster) = &app.cluster
        {
            cluster.want(definition);
            continue;
        }
        // If the configuration gives only a name, accept an existing pipeline with any definition.
        let is_bare = definition
            == build!(Definition { service: definition.service.clone(), ..Definition::new(&name) });
        if is_bare && app.pipelines.get(&name).is_some() {
            continue;
        }
        match app.pipelines.create(definition) {
            Ok(Created::New(_) | Created::Known(_)) => {}
            Ok(Created::Other(_)) | Err(Refusal::Conflict(_)) if is_bare => {}
            Ok(Created::Other(_)) | Err(Refusal::Conflict(_)) => {
                log(format_args!(
                    "pipeline `{name}` keeps its old definition: to change it, run `disruptor pipeline apply`"
                ));
            }
            // The pipeline exists but can't be opened, perhaps because the disk is full. The other pipelines
            // still work.
            Err(_) if app.pipelines.failure(&name).is_some() => {}
            Err(refusal) => return Err(refusal.problems().into()),
        }
    }
    Ok(())
}

/// Logs why pipelines can't be opened.
fn log_failures(app: &App) {
    for (name, problems) in app.pipelines.failures() {
        if app.cluster.as_ref().is_some_and(|cluster| cluster.status(&name).is_some()) {
            // The cluster is still opening this replica, so this isn't a failure.
            continue;
        }
        for problem in problems {
            log(format_args!("pipeline `{name}` can't be opened: {problem}"));
        }
    }
}

/// Reports the server's state to systemd, if systemd started it. Errors are ignored.
fn notify(state: NotifyState<'_>) {
    // Handle abstract sockets here, because the `sd-notify` crate would treat their names as paths.
    #[cfg(target_os = "linux")]
    if let Some(name) = std::env::var("NOTIFY_SOCKET").unwrap_or_default().strip_prefix('@') {
        use std::os::linux::net::SocketAddrExt;
        use std::os::unix::net::{SocketAddr, UnixDatagram};
        let send = |address| UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address);
        let _ = SocketAddr::from_abstract_name(name).and_then(send);
        return;
    }
    let _ = sd_notify::notify(&[state]);
}
