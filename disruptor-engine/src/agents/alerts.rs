//! Reports agents that are stuck, fall behind or keep failing.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use disruptor_runtime::Sequence;

use super::shared::{Shared, StatusSource};
use super::{Backend, Engine, MessageType};
use crate::health::{AlertLimits, AlertReason, Reading, Tracker};
use crate::supervise::{Latency, Status as AgentStatus};

/// How often the status of the agents is read.
const READ_INTERVAL: Duration = Duration::from_secs(1);

/// A report about an agent. It prints as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    /// Why the engine reports it.
    pub reason: AlertReason,
    /// The agent's state.
    pub agent: AgentStatus,
    /// The latency of the messages of the last few seconds.
    pub latency: Option<Latency>,
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AgentStatus { name, lag, restarts, errors, busy_for, message, last_error, .. } = &self.agent;
        let error = last_error.as_deref().unwrap_or("unknown");
        match self.reason {
            AlertReason::Stuck => {
                let busy_for = busy_for.unwrap_or_default();
                write!(f, "agent `{name}` has been handling one message for {busy_for:.0?}")?;
                let which_message = message.map_or(String::new(), |number| format!("number {number}, "));
                write!(f, " ({which_message}{lag} messages wait, thread `{name}`)")
            }
            AlertReason::Behind => write!(f, "agent `{name}` is {lag} messages behind"),
            AlertReason::Failing => {
                write!(f, "agent `{name}` keeps failing, {restarts} times so far: {error}")
            }
            AlertReason::Slow => {
                let latency = self.latency.unwrap_or_default().p99;
                write!(f, "messages take up to {latency:.0?} to reach agent `{name}`")
            }
            AlertReason::Errors => write!(f, "agent `{name}` has failed {errors} times; last error: {error}"),
            AlertReason::Stalled => write!(f, "agent `{name}` makes no progress; last error: {error}"),
            AlertReason::Halted => {
                write!(f, "agent `{name}` has halted: {}", self.agent.halted.as_deref().unwrap_or(error))
            }
        }
    }
}

pub(super) type Hook = Box<dyn FnMut(&Alert) + Send>;

/// Reads the status of an engine's agents, as input for the alert rules.
pub(super) struct Probe {
    source: StatusSource,
    workers: Vec<Arc<Shared>>,
    /// For each worker, the indices of the workers directly upstream.
    upstream: Vec<Vec<usize>>,
}

impl Probe {
    /// Returns each worker's status, its reading, and its recent latency.
    fn read_workers(&self) -> Vec<(AgentStatus, Reading, Option<Latency>)> {
        let statuses = self.source.statuses(&self.workers);
        let lags: Vec<_> = statuses.iter().map(|status| status.lag).collect();
        let mut probed = Vec::with_capacity(statuses.len());
        for (worker, status) in statuses.into_iter().enumerate() {
            // A worker's lag includes the messages that its upstream workers haven't handled yet. The worker
            // can't take those messages, so subtract them.
            let upstream_lag = self.upstream[worker].iter().map(|index| lags[*index]).max().unwrap_or(0);
            let waiting = status.lag.saturating_sub(upstream_lag);
            let recent_latency = self.workers[worker].recent_latency(&status.histogram);
            let p99 = recent_latency.map(|latency| latency.p99);
            let reading = Reading { waiting, latency: p99, ..Reading::from(&status) };
            probed.push((status, reading, recent_latency));
        }
        probed
    }

    /// Evaluates the alert rules every second, until the sender of `stop_signal` is dropped.
    pub(super) fn watch(&self, limits: AlertLimits, mut hook: Hook, stop_signal: &Receiver<()>) {
        let mut trackers = vec![Tracker::new(Reading::default(), Instant::now()); self.workers.len()];
        // A problem is reported once, and again only after a round without it.
        let mut problems = BTreeSet::new();
        while stop_signal.recv_timeout(READ_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let last_round = std::mem::take(&mut problems);
            let now = Instant::now();
            for (worker, (agent, reading, latency)) in self.read_workers().into_iter().enumerate() {
                let tracker = &mut trackers[worker];
                tracker.record(reading, now);
                for violation in tracker.violations(&limits) {
                    let reason = violation.reason;
                    if problems.insert((worker, reason)) && !last_round.contains(&(worker, reason)) {
                        hook(&Alert { reason, agent: agent.clone(), latency });
                    }
                }
            }
        }
    }
}

impl<M: MessageType> Engine<M> {
    /// Returns a probe for all workers, which can read their status without borrowing the engine.
    pub(super) fn probe(&self) -> Probe {
        let upstream = self.workers.iter().map(|worker| self.upstream_workers(&worker.agent)).collect();
        Probe { source: self.backend.status_source(), workers: self.workers.clone(), upstream }
    }

    /// Returns the workers of the agents directly upstream of this agent, as indices into `self.workers`.
    fn upstream_workers(&self, agent: &str) -> Vec<usize> {
        let is_upstream = |worker: &Shared| {
            let mut entries = self.upstream_by_agent.iter();
            entries.any(|(name, upstream)| name == agent && upstream.contains(&worker.agent))
        };
        (0..self.workers.len()).filter(|index| is_upstream(&self.workers[*index])).collect()
    }

    /// Returns each agent's status, its input for the alert rules, and its direct upstream agents.
    #[doc(hidden)]
    #[must_use]
    pub fn readings(&self) -> Vec<(AgentStatus, Reading, Vec<String>)> {
        let probe = self.probe();
        let mut readings = Vec::with_capacity(self.workers.len());
        for ((status, reading, _), upstream) in probe.read_workers().into_iter().zip(&probe.upstream) {
            let upstream_names = upstream.iter().map(|index| self.workers[*index].name.clone()).collect();
            readings.push((status, reading, upstream_names));
        }
        readings
    }

    /// Returns the limits of the [alert hook](super::EngineBuilder::on_alert), or the default ones.
    pub fn alert_limits(&self) -> AlertLimits {
        self.alert_limits
    }

    /// Returns the number of published messages. A durable engine counts all messages committed since its
    /// stream was created.
    #[must_use]
    pub fn published(&self) -> Sequence {
        match &self.backend {
            Backend::Memory(ring) => ring.monitor.published(),
            Backend::Durable(stream, _) => stream.committed(),
        }
    }
}
