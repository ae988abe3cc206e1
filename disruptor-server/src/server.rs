//! A running server.

mod configuration;
mod start;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use disruptor_cluster::{outside_runtime, unblock};
use disruptor_runtime::Monitor;
use sd_notify::NotifyState;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::app::{App, Policy};
use crate::builder::Builder;
use crate::config::Config;
use crate::observe::MonitoringThreads;
use crate::pipelines::Opener;
use crate::signals::{HangUps, Request, Signals};
use crate::traces::Traces;
use crate::util::log;
use crate::{Error, Result, init, memory, tls};
use configuration::read_config;
use start::{create_pipelines, log_failures, with_default_consistency};

/// A running server. Dropping it stops the server immediately. All acknowledged events are already on disk.
///
/// The server has its own tokio runtime, so it can be started, stopped and dropped anywhere, even inside
/// another runtime.
#[derive(derive_more::Debug)]
pub struct Server {
    address: SocketAddr,
    /// `None` once the server stops.
    #[debug(skip)]
    running: Option<Running>,
}

struct Running {
    /// The opener and the monitoring are dropped first, because they use the pipelines.
    opener: Option<Opener>,
    monitoring: MonitoringThreads,
    runtime: Runtime,
    app: Arc<App>,
    connections: JoinHandle<()>,
    builder: Builder,
    /// Sends the last spans when it is dropped.
    traces: Option<Traces>,
}

impl Builder {
    /// Starts the server on threads of its own, and blocks until its pipelines can be used. A server with
    /// many pipelines opens most of them in the background, or at their first request. This method may be
    /// called inside a tokio runtime.
    ///
    /// # Errors
    /// Returns an [`Error`] if a setting is invalid or the OS rejects it.
    pub fn start(self) -> Result<Server> {
        outside_runtime(|| Server::start(self))
    }

    /// Like [`start`](Self::start), but doesn't block the thread.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_async(self) -> Result<Server> {
        unblock(|| self.start()).await
    }

    /// Runs the server until the process gets SIGINT or SIGTERM. SIGHUP reloads the configuration.
    ///
    /// # Errors
    /// Fails for the same reasons as [`start`](Self::start), or with [`Error::Busy`] if the server doesn't
    /// stop in time.
    pub fn run(self) -> Result {
        self.run_with(|_| ())
    }

    /// Starts the server, and runs it until SIGINT or SIGTERM. Calls `started` once no step of the start can
    /// fail any more.
    pub(crate) fn run_with(self, started: impl FnOnce(&Server) + Send) -> Result {
        init::act_as_init();
        // Catch SIGHUP before the start, which can take seconds. The signal would otherwise end the process.
        let hang_ups = HangUps::catch().map_err(Error::Start)?;
        let server = self.start()?;
        outside_runtime(|| server.run_until_signal(hang_ups, started))
    }
}

impl Server {
    /// Returns the default settings.
    pub fn builder() -> Builder {
        Builder::default()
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
    pub fn monitor(&self, name: impl Into<String>, monitor: Monitor) -> Result {
        Ok(self.running().app.observer.replace_monitor(name.into(), monitor)?)
    }

    /// Reloads the configuration, and applies new pipelines, tokens, origins, limits and the certificate.
    /// Open connections continue, unless the token of their current request has lost its permission.
    ///
    /// # Errors
    /// Returns an [`Error`], and changes nothing, if the configuration is invalid. Also returns one if a new
    /// pipeline can't be created, or an edit of one is refused. All else has been applied then.
    pub fn reload(&self) -> Result {
        self.add_pipelines(self.reload_settings()?)
    }

    /// Like [`reload`](Self::reload), but logs what has become of the configuration.
    fn reload_and_log(&self) {
        match self.reload_settings().map(|config| self.add_pipelines(config)) {
            Ok(Ok(())) => log(format_args!("reloaded the configuration")),
            Ok(Err(error)) => log(format_args!("reloaded the settings, but not all pipelines: {error}")),
            Err(error) => log(format_args!("kept the old configuration: {error}")),
        }
    }

    /// Reads the configuration, and applies either all of its settings or none.
    ///
    /// Returns the configuration, so that the caller can create the new pipelines afterwards. The settings
    /// must come first, so that a revoked token becomes invalid even if creating a pipeline fails, as on a
    /// full disk.
    fn reload_settings(&self) -> Result<Config> {
        let applied = self.apply_settings();
        self.running().app.observer.report_reload(applied.is_ok());
        applied
    }

    fn apply_settings(&self) -> Result<Config> {
        let Running { app, builder, .. } = self.running();
        let (config, kinds) = read_config(builder)?;
        config.server.check_exposure(self.address)?;
        if let Some(cluster) = &app.cluster {
            // A reload doesn't change the secrets.
            config.server.check_cluster_secret(&cluster.settings)?;
        }
        let acceptor = tls::acceptor(config.server.tls.as_ref())?;
        // Nothing below can fail, so the settings are never applied in part.
        let policy = Policy::new(&config, &builder.data);
        memory::set_limit(&app.memory, config.server.memory);
        app.observer.scrubs.configure(config.server.scrub);
        app.pipelines.set_kinds(kinds);
        app.reload(policy, acceptor);
        Ok(config)
    }

    /// Creates the pipelines that are new in the configuration, and logs those that can't be opened.
    fn add_pipelines(&self, config: Config) -> Result {
        let app = &self.running().app;
        app.pipelines.set_entries(&config);
        let created = with_default_consistency(app, config).and_then(|config| create_pipelines(app, config));
        log_failures(app);
        created
    }

    /// Waits for SIGINT or SIGTERM, and then stops. SIGHUP reloads the configuration. A second signal ends
    /// the process at once. If the server is still stuck 5 s after [its limit](Builder::stop_within), for
    /// example because its disk hangs, the process exits with the code 1.
    ///
    /// # Errors
    /// Returns [`Error::Start`] if signal handlers can't be installed, and [`Error::Busy`] as
    /// [`stop`](Self::stop) does.
    pub fn run(self) -> Result {
        init::act_as_init();
        let hang_ups = HangUps::catch().map_err(Error::Start)?;
        outside_runtime(|| self.run_until_signal(hang_ups, |_| ()))
    }

    /// Calls `started`, and serves until SIGINT or SIGTERM. Then stops the server. Each SIGHUP reloads the
    /// configuration, including one that `hang_ups` has caught earlier.
    fn run_until_signal(self, hang_ups: HangUps, started: impl FnOnce(&Self)) -> Result {
        let limit = self.running().builder.stop_within;
        let signals = Signals::listen(limit, hang_ups).map_err(Error::Start)?;
        // Announce the start, to the caller and to systemd, only after `Signals::listen`. Until then, a
        // SIGTERM would end the process without an orderly stop.
        started(&self);
        notify(NotifyState::Ready);
        while signals.wait() == Request::Reload {
            self.reload_and_log();
        }
        notify(NotifyState::Stopping);
        self.stop(limit)
    }

    /// Stops the server: it accepts no more connections, hands over the pipelines that it leads, completes
    /// the requests in flight, ends all event streams, and lets each stage finish its current event. Requests
    /// get two thirds of `limit`, and then lose their connections.
    ///
    /// # Errors
    /// Returns [`Error::Busy`] if a stage takes longer than `limit`. Every acknowledged event is on disk
    /// either way.
    pub fn stop(mut self, limit: Duration) -> Result {
        self.running.take().map_or(Ok(()), |running| outside_runtime(|| running.stop(limit)))
    }

    /// Like [`stop`](Self::stop), but doesn't block the thread. Use it in an async program, especially if a
    /// stage waits for one of the program's tasks. Once the future has been polled, the server stops even if
    /// the future is dropped.
    ///
    /// # Errors
    /// As [`stop`](Self::stop).
    pub async fn stop_async(self, limit: Duration) -> Result {
        unblock(move || self.stop(limit)).await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            // This drops the server's runtime, and tokio panics if that happens inside another runtime.
            outside_runtime(|| {
                // The cluster's threads keep it alive, so it would continue to vote and lead.
                if let Some(cluster) = &running.app.cluster {
                    cluster.stop(Duration::ZERO);
                }
                drop(running);
            });
        }
    }
}

impl Running {
    /// Hands the pipelines that this server leads over to other servers, waits for the requests in flight,
    /// and then closes the services and the pipelines. Returns `Error::Busy` if anything is still busy after
    /// `limit`.
    fn stop(self, limit: Duration) -> Result {
        // A caller may pass `Duration::MAX`, which would overflow the deadline.
        const MAX_LIMIT: Duration = Duration::from_secs(u32::MAX as u64);
        let limit = limit.min(MAX_LIMIT);
        let deadline = Instant::now() + limit;
        let Self { opener, monitoring, runtime, app, mut connections, traces, .. } = self;
        // End the event streams, and make each connection close after its current request.
        app.stop();
        // The handover comes before every wait: nobody can reach this server any more, so its pipelines take
        // no events until they have another leader. `cluster.stop` and `pipelines.close` each return the
        // names of whatever hasn't stopped in time.
        let mut busy = app.cluster.as_ref().map_or_else(Vec::new, |cluster| cluster.stop(limit));
        // Stop the monitoring threads, and save the metrics that they have recorded for the charts.
        drop(monitoring);
        app.observer.save_history();
        let time_left = || deadline.saturating_duration_since(Instant::now());
        // A client that stalls must neither use up the stages' time, nor make the stop a failure.
        if runtime
            .block_on(async { tokio::time::timeout(time_left() / 3 * 2, &mut connections).await })
            .is_err()
        {
            connections.abort();
            log(format_args!("closed the connections whose requests haven't ended"));
        }
        // `opener` opens pipelines in the background. Stop it only now, because requests in flight may have
        // been waiting for all pipelines to open.
        drop(opener);
        // Each local service writes a snapshot as it stops, so that its next start needs no replay. The
        // replicated services aren't affected, because `cluster.stop` has already detached them.
        for service in app.pipelines.services().all() {
            service.backend.stop();
        }
        busy.extend(app.pipelines.close(time_left()));
        // Dropping `traces` sends the last spans.
        drop(traces);
        runtime.shutdown_background();
        if !busy.is_empty() {
            return Err(Error::Busy(format!("these stages are still busy: {}", busy.join(", "))));
        }
        Ok(())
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
