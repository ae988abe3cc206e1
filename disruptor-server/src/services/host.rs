//! Runs a service while its log and its outputs are both open.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use disruptor_api::Definition;
use disruptor_engine::{Options, Sequence, Stream};
use disruptor_service::__private::{RenewLease, WriteJson};
use disruptor_service::{Isolation, Partition};

use super::log_stages::LogStages;
use super::replica::ReplicaState;
use super::{Backend, is_log, outputs_name};
use crate::util::{lock, log};

/// A service on this server.
#[derive(Debug)]
pub(crate) struct ServiceHost {
    /// The name of the log: that of the service, followed by `-INDEX` for a partition.
    pub(crate) name: String,
    pub(crate) service: String,
    pub(crate) partition: Option<Partition>,
    pub(crate) backend: Arc<dyn Backend>,
    /// Held while the service is attached, promoted or detached, so that these steps happen in order.
    streams: Mutex<Streams>,
    pub(crate) replica: ReplicaState,
    /// The last failure that was written to the server's log.
    pub(super) last_logged_failure: Mutex<String>,
    pub(super) log_stages: LogStages,
    pub(crate) leader_check: Mutex<LeaderCheck>,
    /// Each client's connection holds a clone.
    connections: Arc<()>,
}

/// The state of the checks in which a majority confirms that this server still leads. All connections with
/// heartbeats share these checks.
#[derive(Debug, Default)]
pub(crate) struct LeaderCheck {
    pub(crate) is_running: bool,
    /// How long a connection may be silent, from which the timing of the checks is derived. It is `None`
    /// until a connection has asked for a check.
    pub(crate) silence: Option<Duration>,
    pub(crate) began: Option<Instant>,
    /// When the first check since the last success began.
    pub(crate) unconfirmed_since: Option<Instant>,
}

/// The service is attached if and only if both streams are present and the log is usable.
#[derive(Debug, Default)]
struct Streams {
    log: Option<Stream>,
    outputs: Option<Stream>,
    /// Whether this server may write to the log.
    leads: bool,
    log_state: LogState,
    /// The first sequence of the next outputs stream that is created, if the cluster has chosen it.
    chosen_first_output: Option<Sequence>,
}

/// Whether the service may use its log. A local log is always usable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LogState {
    /// The replica is still fetching the leader's events and snapshots.
    #[default]
    Restoring,
    /// The replica is complete, but the cluster hasn't yet checked that the outputs match the log.
    Restored,
    Usable,
}

/// What the service may do with its log at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogAccess {
    pub(crate) state: LogState,
    /// Whether this server may write to the log.
    pub(crate) leads: bool,
}

impl Streams {
    /// Returns the log and the outputs if both are open and the log is usable.
    fn both_if_usable(&self) -> Option<(&Stream, &Stream)> {
        match (&self.log, &self.outputs, self.log_state) {
            (Some(log), Some(outputs), LogState::Usable) => Some((log, outputs)),
            _ => None,
        }
    }

    /// Whether the service is attached: it has been given these streams to run on.
    fn is_service_attached(&self) -> bool {
        self.both_if_usable().is_some()
    }
}

impl ServiceHost {
    pub(super) fn new(service: &str, backend: Arc<dyn Backend>) -> Self {
        let partition = backend.partition();
        Self {
            name: partition.map_or_else(|| service.to_owned(), |it| it.name(service)),
            service: service.to_owned(),
            partition,
            backend,
            streams: Mutex::default(),
            replica: ReplicaState::default(),
            last_logged_failure: Mutex::default(),
            log_stages: LogStages::default(),
            leader_check: Mutex::default(),
            connections: Arc::new(()),
        }
    }

    /// Counts a client's connection until the result is dropped.
    pub(crate) fn count_connection(&self) -> Arc<()> {
        Arc::clone(&self.connections)
    }

    /// Returns the number of the clients' connections.
    pub(super) fn connections(&self) -> usize {
        Arc::strong_count(&self.connections) - 1
    }

    /// Adjusts the options of the outputs stream, and chooses its first sequence in case it is new.
    pub(crate) fn outputs_options(&self, options: Options) -> Options {
        // The service replies without waiting for the outputs' syncs, so `fallocate_in_bulk` suits them.
        let options = options.fallocate_in_bulk().use_half_of_reserve();
        // In a cluster, the leader decides on retention, so that all servers keep the same outputs.
        let options = if self.replica.is_clustered() { options.share_retention() } else { options };
        match self.choose_first_output() {
            Some(first) => options.first_sequence(first),
            None => options,
        }
    }

    /// Returns the first sequence for a new outputs stream. Returns `None` if the cluster hasn't chosen one,
    /// and either the log isn't open or the outputs stream exists already.
    fn choose_first_output(&self) -> Option<Sequence> {
        let chosen_by_cluster = lock(&self.streams).chosen_first_output;
        if chosen_by_cluster.is_some() {
            return chosen_by_cluster;
        }
        let log = lock(&self.streams).log.clone()?;
        // An existing stream needs no first sequence, so avoid the cost of reading a whole snapshot below.
        // The log's stream is in `DATA/NAME/stream`.
        if let Some(data) = log.directory().ancestors().nth(2)
            && data.join(outputs_name(&self.name)).join("stream").exists()
        {
            return None;
        }
        // Begin after the outputs that the log's snapshot covers, because a recovery doesn't produce those
        // again. If the snapshot can't be read, the service's recovery reports the error.
        Some(disruptor_service::first_output(&log).unwrap_or(0))
    }

    /// Gives the service one of its two streams: the log or the outputs, as `definition` says. Dropping the
    /// returned `Link` takes the stream away again.
    ///
    /// `isolation` records the service's crashes, and `renew_lease` confirms that this server leads. Both are
    /// used only with the log.
    pub(crate) fn link(
        self: &Arc<Self>,
        definition: &Definition,
        stream: Stream,
        isolation: Option<Arc<dyn Isolation>>,
        renew_lease: Option<RenewLease>,
    ) -> Link {
        let is_log = is_log(definition);
        let mut streams = lock(&self.streams);
        if is_log {
            self.backend.require_lease(renew_lease);
            // The stream starts to measure latencies only when they are first requested. Request them now, so
            // that the first calls count too.
            drop(stream.latencies());
            streams.log = Some(stream);
            let is_local = !definition.is_replicated();
            // If the log must be replicated but is still local, the cluster may have another log with the
            // same name. This flag then makes the service refuse calls.
            self.replica.set_log_awaiting_replication(self.replica.needs_replication() && is_local);
            if let Some(isolation) = isolation {
                self.backend.isolate(isolation);
            }
            // A replicated log isn't usable until it has been restored.
            streams.log_state = if is_local { LogState::Usable } else { LogState::Restoring };
        } else {
            streams.outputs = Some(stream);
            // This sequence was needed only to create the stream.
            streams.chosen_first_output = None;
        }
        self.attach_if_ready(&streams);
        Link { host: Arc::clone(self), is_log, is_released: AtomicBool::new(false) }
    }

    /// Starts the service if it has both streams, and its log is usable.
    fn attach_if_ready(&self, streams: &Streams) {
        let Some((log_stream, outputs)) = streams.both_if_usable() else { return };
        if streams.leads {
            self.backend.lead();
        }
        if let Err(error) = self.backend.attach(log_stream.clone(), outputs.clone()) {
            log(format_args!("service `{}` can't start: {error}", self.name));
        }
    }

    pub(crate) fn log_access(&self) -> LogAccess {
        let streams = lock(&self.streams);
        LogAccess { state: streams.log_state, leads: streams.leads }
    }

    /// Changes the log's state from `from` to `to`. The service runs only while that state is `Usable`, so
    /// this may attach or detach it. Does nothing if the state isn't `from`, as after the log was reopened.
    pub(crate) fn change_log_state(&self, from: LogState, to: LogState) {
        let mut streams = lock(&self.streams);
        if streams.log_state == from {
            if streams.is_service_attached() {
                self.backend.detach();
            }
            streams.log_state = to;
            self.attach_if_ready(&streams);
        }
    }

    /// Sets the first sequence to use if the outputs stream is recreated.
    pub(crate) fn set_first_output(&self, first: Sequence) {
        lock(&self.streams).chosen_first_output = Some(first);
    }
}

/// Connects an open pipeline to the service that owns it.
#[derive(Debug)]
pub(crate) struct Link {
    host: Arc<ServiceHost>,
    is_log: bool,
    is_released: AtomicBool,
}

impl Link {
    /// Returns the service if the pipeline is its log.
    pub(crate) fn service(&self) -> Option<&Arc<ServiceHost>> {
        self.is_log.then_some(&self.host)
    }

    pub(crate) fn output_as_json(&self) -> Option<WriteJson> {
        if self.is_log { None } else { self.host.backend.output_as_json() }
    }

    /// Whether the pipeline's stages may run on this server. The stages of the outputs run only on the
    /// leader.
    pub(crate) fn runs_stages(&self) -> bool {
        self.is_log || self.host.replica.runs_output_stages()
    }

    /// Tells the service that this server may write to the log, so that the service accepts calls. Does
    /// nothing unless `self` is the log's `Link` and hasn't been released.
    pub(crate) fn lead(&self) {
        let mut streams = lock(&self.host.streams);
        if streams.leads {
            return;
        }
        // Relaxed: the lock orders all accesses.
        let is_released = self.is_released.load(Ordering::Relaxed);
        // The cluster may have another log with the same name as one that awaits replication.
        if !self.is_log || is_released || self.host.replica.is_log_awaiting_replication() {
            return;
        }
        streams.leads = true;
        // A service that isn't attached yet is told to lead when it is attached.
        if streams.is_service_attached() {
            self.host.backend.lead();
        }
    }

    /// Stops the service, and drops its handles to the pipeline's stream. Calling this method again does
    /// nothing, because by then the service may have a newer stream.
    pub(crate) fn release(&self) {
        let mut streams = lock(&self.host.streams);
        // Relaxed: the lock orders all accesses.
        if self.is_released.swap(true, Ordering::Relaxed) {
            return;
        }
        // Forbid the stages that read the outputs to run on this server, until the cluster allows them again.
        // The flag has no effect without a cluster.
        self.host.replica.set_runs_output_stages(false);
        if streams.is_service_attached() {
            self.host.backend.detach();
        }
        if self.is_log {
            streams.log = None;
            streams.leads = false;
            // This is the initial state. `link` sets the real one when the log is opened again.
            streams.log_state = LogState::Restoring;
        } else {
            streams.outputs = None;
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.release();
    }
}
