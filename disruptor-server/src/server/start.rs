//! Starts a server: from its builder to the first response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use disruptor_api::Definition;
use disruptor_engine::IdlePolicy;
use disruptor_engine::memory::Budget;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::configuration::{check_service_directories, read_config, set_cores_and_wait_strategies};
use super::{Running, Server};
use crate::app::{App, Policy};
use crate::builder::Builder;
use crate::cluster::{Cluster, log_stays_local};
use crate::config::Config;
use crate::observe::{MonitoringThreads, Observer};
use crate::pipeline::{Pipeline, StageKinds};
use crate::pipelines::{Opener, Pipelines, Refusal};
use crate::services::Services;
use crate::settings::{ADDRESS, with_scheme};
use crate::traces::Traces;
use crate::util::log;
use crate::{Error, http, memory, tls};

/// The cap on the default number of request threads. The default is half the CPUs, because journals and
/// stages also have threads, and responses are delayed if all threads compete for the CPUs.
const MAX_DEFAULT_THREADS: usize = 8;

/// A busy thread runs this many tasks before it resumes those that have given way. tokio's default of 61
/// would end a batch of requests after about twenty.
const TASKS_PER_SOCKET_POLL: u32 = 255;

/// How long the server waits for its services to recover before it serves requests. A short recovery
/// therefore raises no alert, and a long recovery can be monitored through the API.
const RECOVERY_WAIT: Duration = Duration::from_secs(1);

/// How long an idle thread for blocking requests is kept alive.
const SPARE_THREAD_TIMEOUT: Duration = Duration::from_secs(3);

/// A server starts to answer requests after at most this delay, even if it is still opening its first
/// pipelines.
const MAX_START_DELAY: Duration = Duration::from_millis(500);

/// How long a server whose start has failed waits for its pipelines to stop.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    /// Binds the address, opens the data directory and its first pipelines, and begins to serve requests.
    pub(super) fn start(mut builder: Builder) -> Result<Self, Error> {
        let (config, kinds) = prepare(&mut builder)?;
        let runtime = start_runtime(&config)?;
        let (listener, local) = listen(&runtime, &builder, &config)?;
        let acceptor = tls::acceptor(config.server.tls.as_ref())?;
        let traces = builder.traces.as_deref().map(Traces::start).transpose()?.flatten();

        for host in kinds.services.all() {
            // Blocking requests then wait for the service's start instead of failing.
            host.backend.expect_start();
        }
        let pipelines = Pipelines::open(&builder.data, kinds)
            .map_err(|error| Error::Data { path: builder.data.clone(), error })?;
        let pipelines = Arc::new(pipelines);
        let cluster = join_cluster(&config, &pipelines, local)?;
        let embedded = std::mem::take(&mut builder.embedded);
        let observer = Arc::new(Observer::open(Arc::clone(&pipelines), cluster.clone(), embedded));
        observer.scrubs.configure(config.server.scrub);
        if let Some(cluster) = &cluster {
            // A strong reference would form a cycle, because the observer owns the cluster.
            let observer = Arc::downgrade(&observer);
            cluster.own_alerts.get_or_init(|| {
                Box::new(move |thresholds| Some(observer.upgrade()?.evaluate(thresholds).alerts))
            });
        }
        let policy = Policy::new(&config, &builder.data);
        let app = Arc::new(App::new(pipelines, cluster, observer, policy, acceptor, builder.logs));

        // The cluster's threads would otherwise go on, and keep the data directory locked.
        let abandon = |_: &Error| {
            if let Some(cluster) = &app.cluster {
                cluster.stop(ABANDON_TIMEOUT);
                app.pipelines.close(ABANDON_TIMEOUT);
            }
        };
        let config = with_default_consistency(&app, config).inspect_err(abandon)?;
        app.pipelines.set_entries(&config);
        // Once serving begins, a request may ask for a configured pipeline that isn't created yet. Queue the
        // definitions first, so that the request can create that pipeline itself.
        app.pipelines.queue_configured(&config.pipelines);
        // Serving begins at `started.send` below, or after `max_delay` if the start takes longer.
        let max_delay =
            if builder.services.is_empty() { MAX_START_DELAY } else { MAX_START_DELAY + RECOVERY_WAIT };
        let (started, connections) = serve_later(&runtime, listener, &app, max_delay);
        let opener = open_and_create_pipelines(&app, config).inspect_err(abandon)?;
        builder.kinds.services.wait_for_recovery(RECOVERY_WAIT);
        let monitoring = MonitoringThreads::start(Arc::clone(&app.observer)).map_err(Error::Start)?;
        runtime.spawn(http::groups::maintain(Arc::downgrade(&app.pipelines)));
        runtime.spawn(memory::return_unused(app.memory.clone()));

        // The send fails if the delay has passed and serving has already begun.
        let _ = started.send(());

        let running = Running { opener, monitoring, runtime, app, connections, builder, traces };
        Ok(Self { address: local, running: Some(running) })
    }
}

/// Reads and checks the configuration, and applies it to the services, the stage kinds and the memory budget.
fn prepare(builder: &mut Builder) -> Result<(Config, StageKinds), Error> {
    // Another server may have been started from a clone of this builder. Share no pipelines, services or
    // crash records with that server.
    builder.kinds = builder.kinds.without_server_state();
    // The budget gets its real limit below, once the configuration has been read and checked.
    builder.kinds.set_memory(Budget::new(usize::MAX));
    builder.kinds.services = Services::new(&builder.services)?;
    let (config, mut kinds) = read_config(builder)?;
    // Both copies need the idle policy: this start uses `kinds`, and a later reload begins with a clone of
    // `builder.kinds`.
    builder.kinds.idle = Some(IdlePolicy::new(config.server.idle_timeout()).map_err(Error::Start)?);
    kinds.idle.clone_from(&builder.kinds.idle);
    check_service_directories(builder)?;
    set_cores_and_wait_strategies(builder, &config)?;
    if config.server.cluster.is_some() {
        kinds.services.set_clustered();
    }
    memory::set_limit(kinds.memory(), config.server.memory);
    Ok((config, kinds))
}

/// Starts the threads that serve requests.
fn start_runtime(config: &Config) -> Result<Runtime, Error> {
    let threads = config.server.threads.unwrap_or_else(|| {
        let cores = thread::available_parallelism().map_or(1, |cores| cores.get());
        (cores / 2).clamp(1, MAX_DEFAULT_THREADS)
    });
    runtime::Builder::new_multi_thread()
        // The configuration may say 0, on which tokio would panic.
        .worker_threads(threads.max(1))
        .thread_name("http")
        .event_interval(TASKS_PER_SOCKET_POLL)
        .thread_keep_alive(SPARE_THREAD_TIMEOUT)
        .enable_all()
        .build()
        .map_err(Error::Start)
}

/// Binds the server's address, and returns the listener with its actual address.
fn listen(runtime: &Runtime, builder: &Builder, config: &Config) -> Result<(TcpListener, SocketAddr), Error> {
    let address = builder.address.clone().or_else(|| config.server.bind.clone());
    let address = address.unwrap_or_else(|| ADDRESS.to_owned());
    let failed = |error| Error::Bind { address: address.clone(), error };
    let listener = runtime.block_on(TcpListener::bind(&address)).map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    config.server.check_exposure(local)?;
    Ok((listener, local))
}

/// Begins to open the stored pipelines, and creates the configured ones. If some pipelines are left to open,
/// this returns the `Opener`, which opens them on background threads.
fn open_and_create_pipelines(app: &Arc<App>, config: Config) -> Result<Option<Opener>, Error> {
    let app_for_opener = Arc::clone(app);
    let opener = Opener::start(&app.pipelines, move || log_failures(&app_for_opener));
    create_pipelines(app, config)?;
    // Without an opener, all pipelines have been tried already, and nothing calls its closure.
    if opener.is_none() {
        log_failures(app);
    }
    Ok(opener)
}

/// Spawns the task that serves requests. The task first waits up to `max_delay` for the returned sender to
/// report that the start has finished.
fn serve_later(
    runtime: &Runtime,
    listener: TcpListener,
    app: &Arc<App>,
    max_delay: Duration,
) -> (oneshot::Sender<()>, JoinHandle<()>) {
    let (started, has_started) = oneshot::channel();
    let serve = http::serve(listener, Arc::clone(app), http::routes(Arc::clone(app)));
    let connections = runtime.spawn(async move {
        let waited = tokio::time::timeout(max_delay, has_started).await;
        if let Ok(Err(_sender_dropped)) = waited {
            return;
        }
        serve.await;
    });
    (started, connections)
}

/// Joins the configured cluster, if there is one. `local` is where the server listens for clients.
fn join_cluster(
    config: &Config,
    pipelines: &Arc<Pipelines>,
    local: SocketAddr,
) -> Result<Option<Arc<Cluster>>, Error> {
    let Some(settings) = &config.server.cluster else { return Ok(None) };
    pipelines.leave_replicas_to_cluster();
    let scheme = if config.server.tls.is_some() { "https" } else { "http" };
    let default_url = || settings.reachable_address(local);
    let url = with_scheme(&settings.url.clone().unwrap_or_else(default_url), scheme);
    Cluster::start(settings.clone(), &url, Arc::clone(pipelines)).map(Some)
}

/// Decides for each configured pipeline without a `consistency` whether it is replicated.
pub(super) fn with_default_consistency(app: &App, mut config: Config) -> Result<Config, Error> {
    if app.cluster.is_none() {
        return Ok(config);
    }
    for definition in
        config.pipelines.iter_mut().filter(|it| it.consistency.is_none() && it.service.is_none())
    {
        *definition = app.pipelines.with_default_consistency(definition.clone());
        if definition.is_replicated() {
            // A replicated pipeline has further rules, such as that no stage is named `replicate`.
            Pipeline::validate(definition, &app.pipelines.kinds())?;
        } else {
            log_stays_local(&definition.name);
        }
    }
    Ok(config)
}

/// Creates the configured pipelines, or applies their edits. A replicated pipeline is only queued here, until
/// the cluster's shared list of pipelines is reachable. One that fails holds up no other.
pub(super) fn create_pipelines(app: &App, config: Config) -> Result<(), Error> {
    let mut all = Vec::new();
    for definition in config.pipelines {
        let result = match app.cluster.as_ref().filter(|_| definition.is_replicated()) {
            Some(cluster) => app
                .pipelines
                .check_replicated_entry(&definition)
                .map(|()| cluster.list.queue_declaration(definition.clone())),
            None => create_local_pipeline(app, &definition),
        };
        if let Err(problems) = result.map_err(Refusal::problems) {
            app.pipelines.report_entry(&definition.name, problems.clone());
            all.extend(problems);
        }
    }
    if all.is_empty() { Ok(()) } else { Err(all.into()) }
}

/// Creates a pipeline on this server, or applies an edit of the configuration to it.
fn create_local_pipeline(app: &App, definition: &Definition) -> Result<(), Refusal> {
    if app.pipelines.get(&definition.name).is_none() {
        match app.pipelines.create(definition.clone()) {
            Ok(_) | Err(Refusal::Conflict(_)) => {}
            // The pipeline exists but can't be opened, perhaps because the disk is full. The other pipelines
            // still work.
            Err(_) if app.pipelines.failure(&definition.name).is_some() => return Ok(()),
            Err(refusal) => return Err(refusal),
        }
    }
    app.pipelines.apply_configured(definition)
}

/// Logs why pipelines can't be opened.
pub(super) fn log_failures(app: &App) {
    for (name, problems) in app.pipelines.failures() {
        // A replica is listed as failed until the cluster has opened it. If its replication is already
        // running, that is no real failure.
        if app.cluster.as_ref().is_some_and(|cluster| cluster.replicas.status(&name).is_some()) {
            continue;
        }
        for problem in problems {
            log(format_args!("pipeline `{name}` can't be opened: {problem}"));
        }
    }
}
