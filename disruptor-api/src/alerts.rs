//! What is wrong, since when, and what to do about it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Something that is wrong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Alert {
    /// How bad it is.
    pub level: AlertLevel,
    /// What it is.
    pub kind: AlertKind,
    /// The pipeline, unless it is about the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = "orders"))]
    pub pipeline: Option<String>,
    /// The stage or the input, if it is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "utoipa", schema(example = "notify"))]
    pub stage: Option<String>,
    /// The sequence of the event that the stage is at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<u64>,
    /// The number of events that it concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events: Option<u64>,
    /// What is wrong.
    #[cfg_attr(
        feature = "utoipa",
        schema(example = "notify can't get past event 41: the target refuses connections")
    )]
    pub text: String,
    /// What to do about it.
    #[cfg_attr(
        feature = "utoipa",
        schema(example = "Check that its target works. The stage retries, and no event is lost.")
    )]
    pub help: String,
    /// Since when, as far as the server knows.
    #[cfg_attr(feature = "utoipa", schema(example = "2026-12-20T21:39:00Z"))]
    pub since: String,
}

/// How bad something is. The worst comes first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertLevel {
    /// Events aren't taken or aren't handled.
    Critical,
    /// It can become worse, or somebody has to look at it.
    #[default]
    Warning,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

/// What is wrong.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlertKind {
    /// A pipeline takes no events.
    Unavailable,
    /// The disk is nearly full.
    Disk,
    /// A stage has stopped at an event or a snapshot that it can't decode.
    Halted,
    /// A stage has been handling one event for a long time.
    Stuck,
    /// A stage makes no progress, although events wait for it.
    NoProgress,
    /// More events wait for a stage than it handles in ten seconds.
    Backlog,
    /// A stage fails or restarts often.
    Failing,
    /// A stage gets its events too late.
    Slow,
    /// An input waits for a remedy, has stopped, or has skipped data.
    Input,
    /// The stages were stopped, an agent is paused, or an embedded pipeline has ended.
    Stopped,
    /// A replicated pipeline takes no events, or one of its replicas needs attention.
    Replication,
    /// Other servers of the cluster don't answer.
    ServerDown,
    /// This server can't reach a part of the cluster, or that is less safe than it should be.
    Cluster,
    /// A stage has given up on events, and nobody has dealt with them.
    DeadLetters,
    /// Retention has removed events before a stage got them.
    Expired,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The level of the worst alert.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HealthStatus {
    /// There is no alert.
    Ok,
    /// There are only warnings.
    Warning,
    /// There is a critical alert.
    Critical,
    /// The server is too old to tell, or sent a value that this version doesn't know.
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

/// Limits that replace the server's for one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct AlertOverrides {
    /// The seconds after which a stage that stays at one event is critical.
    #[cfg_attr(feature = "utoipa", param(required = false, value_type = f64))]
    pub stuck: Option<f64>,
    /// Warns of a stage that is more than this many events behind.
    #[cfg_attr(feature = "utoipa", param(required = false, value_type = i64, minimum = 0))]
    #[serde(deserialize_with = "int64")]
    pub backlog: Option<u64>,
    /// Warns of a stage that gets events later than this many seconds after their publication.
    #[cfg_attr(feature = "utoipa", param(required = false, value_type = f64))]
    pub latency: Option<f64>,
}

/// Refuses what the API's description, which has only signed numbers, doesn't allow.
fn int64<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let number = Option::<i64>::deserialize(deserializer)?.map(u64::try_from).transpose();
    number.map_err(|_| serde::de::Error::custom("the number can't be negative"))
}

/// Prints as on the wire: `critical`.
impl fmt::Display for AlertLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Prints as on the wire: `no_progress`.
impl fmt::Display for AlertKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
