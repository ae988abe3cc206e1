//! Alerts: what is wrong, since when, and what to do about it.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// An active alert.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Alert {
    /// The severity.
    pub level: AlertLevel,
    /// The kind of problem.
    pub kind: AlertKind,
    /// The affected pipeline. Absent if the alert is about the whole server.
    #[cfg_attr(feature = "describe", schema(example = "orders"))]
    pub pipeline: Option<String>,
    /// The affected stage or input, if any.
    #[cfg_attr(feature = "describe", schema(example = "notify"))]
    pub stage: Option<String>,
    /// The sequence of the stage's current event.
    pub event: Option<u64>,
    /// The number of affected events.
    pub events: Option<u64>,
    /// What is wrong.
    #[cfg_attr(
        feature = "describe",
        schema(example = "notify can't get past event 41: the target refuses connections")
    )]
    pub text: String,
    /// What to do about it.
    #[cfg_attr(
        feature = "describe",
        schema(example = "Check that the stage's target works. The stage retries, and no event is lost.")
    )]
    pub help: String,
    /// When the server first observed the problem.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub since: String,
}

/// The severity of an alert. The most severe sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertLevel {
    /// Events aren't being accepted or handled.
    Critical,
    /// The problem may get worse, or needs someone's attention.
    #[default]
    Warning,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

/// The kind of an alert.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertKind {
    /// A pipeline isn't accepting events.
    Unavailable,
    /// The disk is nearly full.
    Disk,
    /// The server is close to the OS's limit of open files, threads or memory mappings.
    SystemLimit,
    /// A stage has stopped at an event or a snapshot that it can't decode, or a service's channel has halted.
    Halted,
    /// A stage has been handling one event for a long time.
    Stuck,
    /// A stage or a service's channel makes no progress, although events are waiting for it.
    NoProgress,
    /// A stage's backlog is more than it handles in ten seconds.
    Backlog,
    /// A stage fails or restarts often, or a service has a warning.
    Failing,
    /// A stage's latency exceeds the limit.
    Slow,
    /// An input is blocked by an error, has stopped, or has skipped data.
    Input,
    /// The stages were stopped, an agent is paused, or an embedded pipeline has shut down.
    Stopped,
    /// A replicated pipeline isn't accepting events, or one of its replicas needs attention.
    Replication,
    /// Other servers of the cluster don't respond.
    ServerDown,
    /// This server can't reach part of the cluster, or the cluster is less fault-tolerant or secure than it
    /// should be.
    Cluster,
    /// A stage has dead letters that nobody has resent or dismissed.
    DeadLetters,
    /// Retention has removed events before a stage got them.
    Expired,
    /// A service has stopped, and needs an operator.
    ServiceFailed,
    /// A service has computed different results than its leader or an earlier run did.
    Diverged,
    /// A service is replaying its log, and answers no calls yet.
    Recovering,
    /// A service can't write a snapshot, or has ignored an unusable snapshot.
    Snapshot,
    /// A file is damaged, missing or unreadable, and isn't repaired yet.
    Damaged,
    /// Two replicas have different events with the same sequences.
    ReplicasDiffer,
    /// A pipeline's entry in the configuration isn't in effect, or one of its stages isn't allowed.
    Configuration,
    /// The memory budget has just made the server refuse requests, drop stored replies, or hold back events.
    Memory,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The level of the worst alert.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthStatus {
    /// There is no alert.
    Ok,
    /// There are only warnings.
    Warning,
    /// There is a critical alert.
    Critical,
    /// The server predates this field, or sent a value that this version doesn't know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl HealthStatus {
    /// Returns the level of the worst of these alerts.
    pub fn of<'a>(alerts: impl IntoIterator<Item = &'a Alert>) -> Self {
        match alerts.into_iter().map(|alert| alert.level).min() {
            None => Self::Ok,
            Some(AlertLevel::Critical) => Self::Critical,
            Some(_) => Self::Warning,
        }
    }
}

/// Alert thresholds that override the server's for one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AlertOverrides {
    /// A stage that spends this many seconds on one event is critical.
    #[cfg_attr(feature = "describe", param(value_type = f64))]
    pub stuck: Option<f64>,
    /// Warn if a stage lags by more than this many events.
    #[cfg_attr(feature = "describe", param(value_type = i64, minimum = 0))]
    #[serde(deserialize_with = "int64")]
    pub backlog: Option<u64>,
    /// Warn if a stage's latency exceeds this many seconds.
    #[cfg_attr(feature = "describe", param(value_type = f64))]
    pub latency: Option<f64>,
}

/// Rejects values that don't fit in an `i64`, because OpenAPI only has signed integers.
fn int64<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let number = Option::<i64>::deserialize(deserializer)?.map(u64::try_from).transpose();
    number.map_err(|_| serde::de::Error::custom("the number can't be negative"))
}
