//! The state of the server, its pipelines and their stages.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_with::skip_serializing_none;

use crate::alerts::{Alert, HealthStatus};
#[cfg(feature = "describe")]
use crate::definition::Definition;
use crate::groups::GroupStatus;
use crate::inputs::InputStatus;
use crate::services::ServiceStatus;

/// The versions of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Version {
    /// The version of the server software.
    #[cfg_attr(feature = "describe", schema(example = "0.1.0"))]
    pub version: String,
    /// The version of the API.
    #[cfg_attr(feature = "describe", schema(example = "v1"))]
    pub api: String,
}

/// The health of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Health {
    /// Whether all pipelines accept events.
    pub healthy: bool,
    /// For each pipeline that doesn't accept events, its name and the reason.
    pub problems: BTreeMap<String, String>,
    /// The level of the worst alert. It doesn't affect the HTTP status: a failing stage is no reason to send
    /// events elsewhere.
    pub status: HealthStatus,
}

/// A snapshot of everything that a server observes.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Overview {
    /// The level of the worst alert.
    pub status: HealthStatus,
    /// The active alerts, the most severe first.
    pub alerts: Vec<Alert>,
    /// The served pipelines, including any that can't be opened, and the pipelines of the embedding program.
    pub pipelines: Vec<PipelineStatus>,
    /// The server's memory budget.
    pub memory: Option<MemoryStatus>,
    /// The disk that holds the data directory, if the operating system reports its size.
    pub disk: Option<DiskStatus>,
    /// The checks and repairs of all files on this server.
    pub scrub: Option<ScrubStatus>,
    /// The role of the request's token: `read`, `write` or `admin`. Absent if the server has no tokens.
    pub role: Option<String>,
}

/// What the scrub, which reads all files in the background, has done since the server started.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ScrubStatus {
    /// Every file has been found intact at this time or later. Absent until then.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub checked_at: Option<String>,
    /// The events that the last pass couldn't compare with another replica, because none had them or responded.
    pub uncompared_events: u64,
    /// The number of repairs.
    pub repairs: u64,
    /// What was repaired last.
    pub last_repair: Option<String>,
}

/// The size and the free space of a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct DiskStatus {
    /// The size of the disk in bytes.
    pub size: u64,
    /// The number of bytes that the server can still write.
    pub free: u64,
}

/// How much of a server's memory budget is in use.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct MemoryStatus {
    /// The size of the budget in bytes.
    pub limit: u64,
    /// The reserved bytes for each purpose, such as `requests` or `readers`.
    pub used: std::collections::BTreeMap<String, u64>,
    /// The number of requests, readers, inputs and stages that are waiting for memory.
    pub waiting: u64,
    /// The resident memory of the whole process in bytes, if the operating system reports it.
    pub resident: Option<u64>,
}

/// What runs a pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SourceKind {
    /// The server runs the pipeline. Clients can publish to the pipeline and read from it.
    #[default]
    Served,
    /// An engine of the embedding program runs the pipeline. The stages are agents.
    Agents,
    /// The embedding program runs the pipeline, and declared it with `disruptor!`.
    Monitor,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

impl SourceKind {
    /// Whether the server runs the pipeline.
    #[must_use]
    pub fn is_served(&self) -> bool {
        *self == Self::Served
    }
}

/// A pipeline with its definition and state.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineDetails {
    /// The definition, which may have keys that this version doesn't know. Secrets in it are `***`.
    #[cfg_attr(feature = "describe", schema(value_type = Definition))]
    pub definition: Value,
    /// The state.
    pub status: PipelineStatus,
    /// The sequence of the first event that the pipeline still has.
    pub first: i64,
    /// The sequence of the next event.
    pub next: i64,
    /// Identifies this version of the definition. Send it with a change, so that the change doesn't overwrite
    /// a newer definition.
    pub revision: String,
    /// In the response to a change, whether the definition differs from the previous one. Unlike `revision`,
    /// this covers the values of secrets.
    pub changed: Option<bool>,
}

/// The state of a pipeline.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineStatus {
    /// The pipeline's name.
    pub name: String,
    /// What runs the pipeline. Absent for a served pipeline.
    #[serde(default, skip_serializing_if = "SourceKind::is_served")]
    pub source: SourceKind,
    /// Whether the pipeline accepts events, and whether its stages handle them.
    pub state: PipelineState,
    /// The number of committed events, including those that retention has removed.
    pub events: u64,
    /// The disk space of the pipeline's files in bytes, measured every 10 s. Only the overview has this field.
    pub disk_bytes: Option<u64>,
    /// The checks and repairs of the pipeline's files on this server. Only the overview has this field.
    pub scrub: Option<ScrubStatus>,
    /// The stages, upstream first.
    pub stages: Vec<StageStatus>,
    /// The pipeline's inputs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs: Vec<InputStatus>,
    /// The pipeline's consumer groups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    /// Why the pipeline isn't accepting events. Absent while the pipeline accepts events.
    pub problem: Option<String>,
    /// The state of the service whose log this pipeline is. `stages` then lists the service's declared
    /// stages.
    pub service: Option<ServiceStatus>,
    /// The name of the service whose output events this pipeline holds.
    pub outputs_of: Option<String>,
}

/// Whether a pipeline accepts events and handles them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PipelineState {
    /// It accepts events, and its stages handle them.
    #[default]
    Running,
    /// It accepts events, but its stages are stopped.
    Stopped,
    /// Its journal can't be written at the moment, so it accepts no events.
    Unavailable,
    /// A value that this version doesn't know. Servers never send it.
    #[serde(other)]
    Unknown,
}

/// The state of a stage.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StageStatus {
    /// The stage's name.
    pub name: String,
    /// The kind of the stage, such as `filter` or `http`.
    pub kind: String,
    /// The stage's direct upstream stages. For a served pipeline, use the pipeline's topology instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// The stage has handled every event below this sequence.
    pub position: u64,
    /// The number of committed events that the stage hasn't handled yet.
    pub lag: u64,
    /// The number of events that are ready for this stage, because all upstream stages have handled them.
    pub waiting: u64,
    /// The number of events that the stage has handled since the pipeline started.
    pub handled: u64,
    /// The number of events that the stage withheld from downstream stages since the pipeline started.
    pub withheld: u64,
    /// The number of events that the stage has dead-lettered since the pipeline started.
    pub failed: u64,
    /// The outcomes of all events before `position`.
    pub counts: StageCounts,
    /// The reason for the last failure.
    pub last_error: Option<String>,
    /// The latency of the stage's most recent events in seconds, from publishing until the stage had handled
    /// them.
    pub latency: Option<f64>,
    /// How long the stage has been handling its current event, in seconds. A high value means it is stuck.
    pub busy_for: Option<f64>,
    /// For a stage that a service declares: how long its handler takes for one call, in seconds. It is an average
    /// of recent samples.
    pub handler_time: Option<f64>,
}

/// The outcomes of the events before a stage's position. The counts survive restarts, and add up to the
/// position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct StageCounts {
    /// Handled, and passed downstream.
    pub passed: u64,
    /// Dropped by the stage's filter, or withheld by an upstream stage.
    pub filtered: u64,
    /// Rejected by the stage.
    pub rejected: u64,
    /// Moved to the dead letters.
    pub dead: u64,
    /// Removed by retention before the stage got them.
    pub expired: u64,
    /// Handled by a version that kept no counts.
    pub uncounted: u64,
}
