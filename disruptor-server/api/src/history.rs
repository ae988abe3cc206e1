//! The metrics of the last five minutes, hour or day: a list for each metric, ready for a chart.

use serde::{Deserialize, Serialize};

/// How far back a history goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Span {
    /// An hour, with a point for each 10 seconds.
    #[default]
    Hour,
    /// A day, with a point for each 2 minutes.
    Day,
    /// Five minutes, with a point for each 10 seconds.
    FiveMinutes,
}

/// The history of a pipeline. Each list has one value per time step, oldest first. A value is `null` if there
/// is no data, as before the server started. A latency is also `null` if no event was handled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineHistory {
    /// The pipeline's name.
    pub pipeline: String,
    /// When the first step begins.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub start: String,
    /// The length of a step, in seconds.
    pub step: u64,
    /// Events published per second.
    pub published: Vec<Option<f32>>,
    /// The stages, by name. A consumer group appears as the stage `group:NAME`, without latencies.
    pub stages: Vec<StageHistory>,
}

/// The history of a stage.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StageHistory {
    /// The stage's name.
    pub name: String,
    /// Events handled or withheld per second.
    pub handled: Vec<Option<f32>>,
    /// The peak backlog, in events.
    pub backlog: Vec<Option<f32>>,
    /// The median latency in seconds, from publishing until the stage had handled the event.
    pub latency_p50: Vec<Option<f32>>,
    /// The p99 latency in seconds, from publishing until the stage had handled the event.
    pub latency_p99: Vec<Option<f32>>,
    /// The number of events dead-lettered.
    pub failed: Vec<Option<f32>>,
}

/// The history of all pipelines. Each list has one value per time step, as in the history of one pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ServerHistory {
    /// When the first step begins.
    #[cfg_attr(feature = "describe", schema(example = "2026-12-20T21:39:00Z"))]
    pub start: String,
    /// The length of a step, in seconds.
    pub step: u64,
    /// The pipelines, by name.
    pub pipelines: Vec<PipelineSummary>,
}

/// The history of a pipeline, aggregated over its stages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "describe", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineSummary {
    /// The pipeline's name.
    pub name: String,
    /// Events published per second.
    pub published: Vec<Option<f32>>,
    /// The peak backlog of any stage, in events.
    pub backlog: Vec<Option<f32>>,
    /// The highest p99 latency of any stage, in seconds.
    pub latency_p99: Vec<Option<f32>>,
    /// The number of events dead-lettered.
    pub failed: Vec<Option<f32>>,
}
