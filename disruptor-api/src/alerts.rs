//! What is wrong, since when, and what to do about it.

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
        schema(example = "notify can't go on at event 41: the target refuses connections")
    )]
    pub text: String,
    /// What to do about it.
    #[cfg_attr(
        feature = "utoipa",
        schema(example = "See whether its target works. The stage tries again, and no event is lost.")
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
    /// A stage has been handling one event for a long time.
    Stuck,
    /// A stage doesn't get on, although events wait for it.
    NoProgress,
    /// More events wait for a stage than it handles in ten seconds.
    Backlog,
    /// An input waits for a remedy, or has stopped.
    Input,
    /// Somebody has stopped the stages.
    Stopped,
    /// A replicated pipeline takes no events, or one of its replicas needs attention.
    Replication,
    /// Other servers of the cluster don't answer.
    ServerDown,
    /// This server can't reach a part of the cluster, or that is less safe than it should be.
    Cluster,
    /// A stage has given up on events, and nobody has dealt with them.
    DeadLetters,
    /// A value that this version doesn't know. Servers never send it.
    #[default]
    #[serde(other)]
    Unknown,
}
