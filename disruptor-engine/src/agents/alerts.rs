//! Reports agents that are stuck, fall behind or keep failing.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::shared::{Lags, Shared};
use crate::supervise::{Latency, Status as AgentStatus};

/// The time between two looks at the agents.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time within which restarts and errors are counted.
const MINUTE: Duration = Duration::from_secs(60);

/// The limits beyond which an engine reports an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "limits take effect with `EngineBuilder::on_alert`"]
pub struct AlertLimits {
    busy_for: Duration,
    lag: u64,
    latency: Duration,
    restarts: usize,
    errors: usize,
}

impl Default for AlertLimits {
    /// Reports an agent that handles one message for 10 seconds, is 100,000 messages behind, was created anew
    /// three times within a minute, or failed 60 times within a minute. Latencies have no limit.
    fn default() -> Self {
        Self {
            busy_for: Duration::from_secs(10),
            lag: 100_000,
            latency: Duration::MAX,
            restarts: 3,
            errors: 60,
        }
    }
}

impl AlertLimits {
    /// Sets how long an agent may handle one message.
    pub fn busy_for(self, busy_for: Duration) -> Self {
        Self { busy_for, ..self }
    }

    /// Sets how many messages an agent may be behind.
    pub fn lag(self, lag: u64) -> Self {
        Self { lag, ..self }
    }

    /// Sets within which time 99 % of the last seconds' messages must reach an agent.
    pub fn latency(self, latency: Duration) -> Self {
        Self { latency, ..self }
    }

    /// Sets how often an agent must fail within a minute to be reported.
    pub fn errors(self, errors: usize) -> Self {
        Self { errors, ..self }
    }

    /// Sets how often an agent must be created anew within a minute to be reported.
    pub fn restarts(self, restarts: usize) -> Self {
        Self { restarts, ..self }
    }
}

/// Why an engine reports an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AlertReason {
    /// It has been handling one message for too long.
    Stuck,
    /// It is too many messages behind.
    Behind,
    /// It was created anew too often.
    Failing,
    /// Messages take too long to reach it.
    Slow,
    /// It fails too often.
    Errors,
}

/// A report about an agent. It prints as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alert {
    /// Why the engine reports it.
    pub reason: AlertReason,
    /// The agent's state.
    pub agent: AgentStatus,
    /// The latency of the last seconds' messages.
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
                let message = message.map_or(String::new(), |message| format!("number {message}, "));
                write!(f, " ({message}{lag} messages wait, thread `{name}`)")
            }
            AlertReason::Behind => write!(f, "agent `{name}` is {lag} messages behind"),
            AlertReason::Failing => {
                write!(f, "agent `{name}` keeps failing, {restarts} times so far: {error}")
            }
            AlertReason::Slow => {
                let latency = self.latency.unwrap_or_default().p99;
                write!(f, "messages take up to {latency:.0?} to reach agent `{name}`")
            }
            AlertReason::Errors => write!(f, "agent `{name}` has failed {errors} times, last with: {error}"),
        }
    }
}

pub(super) type Hook = Box<dyn FnMut(&Alert) + Send>;

/// Looks at the agents every second, until the other end of `stops` is dropped.
pub(super) fn watch(
    lags: &Lags,
    agents: &[Arc<Shared>],
    limits: AlertLimits,
    mut hook: Hook,
    stops: &Receiver<()>,
) {
    let mut reported = BTreeSet::new();
    let mut restarts = vec![Recent::default(); agents.len()];
    let mut errors = restarts.clone();
    while stops.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
        for (index, agent) in lags.statuses(agents).into_iter().enumerate() {
            let latency = agents[index].recent_latency(&agent.histogram);
            for (reason, is_beyond) in [
                (AlertReason::Stuck, agent.busy_for.is_some_and(|time| time >= limits.busy_for)),
                (AlertReason::Behind, agent.lag > limits.lag),
                (AlertReason::Failing, restarts[index].count(agent.restarts) >= limits.restarts),
                (AlertReason::Slow, latency.is_some_and(|latency| latency.p99 > limits.latency)),
                (AlertReason::Errors, errors[index].count(agent.errors) >= limits.errors),
            ] {
                // Each is reported once, and again only after it was over.
                if !is_beyond {
                    reported.remove(&(index, reason));
                } else if reported.insert((index, reason)) {
                    hook(&Alert { reason, agent: agent.clone(), latency });
                }
            }
        }
    }
}

/// Counts how often something happened within the last minute.
#[derive(Clone, Debug, Default)]
struct Recent {
    seen: u64,
    times: VecDeque<Instant>,
}

impl Recent {
    /// Takes the number of all times so far, and returns that of the last minute.
    fn count(&mut self, all: u64) -> usize {
        let now = Instant::now();
        self.times.extend((self.seen..all).map(|_| now));
        self.seen = all;
        while self.times.front().is_some_and(|time| now.duration_since(*time) > MINUTE) {
            self.times.pop_front();
        }
        self.times.len()
    }
}
