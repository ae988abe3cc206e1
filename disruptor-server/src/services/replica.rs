//! What a clustered server knows about its replica of a service.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::util::lock;

/// What is known about a replica's outputs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum OutputsState {
    /// They haven't been checked against the log yet.
    #[default]
    Unchecked,
    /// They are being copied from another server.
    Copying,
    /// The replica has diverged.
    Wrong,
    Complete,
}

/// What a clustered server knows about its replica of a service. Relaxed: the flags guard no other data.
#[derive(Debug, Default)]
pub(crate) struct ReplicaState {
    /// Set if the server belongs to a cluster. The cluster then decides where the stages of the outputs run.
    is_clustered: AtomicBool,
    /// Set if the service's log is configured to be replicated.
    needs_replication: AtomicBool,
    /// Set while the open log is still local, although it is configured to be replicated.
    is_log_awaiting_replication: AtomicBool,
    /// Set while the cluster lets the stages of the outputs pipeline run on this server.
    runs_output_stages: AtomicBool,
    /// Set while an operator is forcing this replica to become the leader despite a divergence.
    is_forced_ready: AtomicBool,
    /// The problem with this replica's outputs that prevents it from leading.
    outputs_problem: Mutex<Option<String>>,
    outputs: Mutex<OutputsState>,
}

impl ReplicaState {
    pub(super) fn set_clustered(&self) {
        self.is_clustered.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_clustered(&self) -> bool {
        self.is_clustered.load(Ordering::Relaxed)
    }

    pub(super) fn set_needs_replication(&self) {
        self.needs_replication.store(true, Ordering::Relaxed);
    }

    pub(super) fn needs_replication(&self) -> bool {
        self.needs_replication.load(Ordering::Relaxed)
    }

    pub(crate) fn outputs(&self) -> OutputsState {
        *lock(&self.outputs)
    }

    pub(crate) fn set_outputs(&self, state: OutputsState) {
        *lock(&self.outputs) = state;
    }

    /// Records whether the open log is still local, although the configuration says that it is replicated.
    pub(super) fn set_log_awaiting_replication(&self, is_awaiting: bool) {
        self.is_log_awaiting_replication.store(is_awaiting, Ordering::Relaxed);
    }

    /// Whether the open log is still local, although it must be replicated. The service must then refuse
    /// calls, because the cluster may have another log under the same name.
    pub(super) fn is_log_awaiting_replication(&self) -> bool {
        self.is_log_awaiting_replication.load(Ordering::Relaxed)
    }

    /// Whether the stages of the outputs pipeline may run on this server.
    pub(crate) fn runs_output_stages(&self) -> bool {
        !self.is_clustered() || self.runs_output_stages.load(Ordering::Relaxed)
    }

    pub(crate) fn set_runs_output_stages(&self, runs: bool) {
        self.runs_output_stages.store(runs, Ordering::Relaxed);
    }

    pub(crate) fn set_outputs_problem(&self, problem: Option<String>) {
        *lock(&self.outputs_problem) = problem;
    }

    pub(super) fn outputs_problem(&self) -> Option<String> {
        lock(&self.outputs_problem).clone()
    }

    pub(super) fn is_forced_ready(&self) -> bool {
        self.is_forced_ready.load(Ordering::Relaxed)
    }

    /// Makes the replica count as ready to lead while `call` runs, so that an operator can make a diverged
    /// replica the leader.
    pub(crate) fn count_as_ready_during<T>(&self, call: impl FnOnce() -> T) -> T {
        self.is_forced_ready.store(true, Ordering::Relaxed);
        let result = call();
        self.is_forced_ready.store(false, Ordering::Relaxed);
        result
    }
}
