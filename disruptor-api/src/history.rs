//! The metrics of the last hour or day: a list for each metric, ready for a chart.

use serde::{Deserialize, Serialize};

/// How far back a history goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Span {
    /// An hour, with a point for each 10 seconds.
    #[default]
    Hour,
    /// A day, with a point for each 2 minutes.
    Day,
}

/// What a pipeline did. All lists have a value for each step of time, the oldest first. It is `null` while
/// nothing is known, as before the server's start, and for the latency also while no event was handled.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineHistory {
    /// The pipeline's name.
    pub pipeline: String,
    /// When the first step begins.
    #[cfg_attr(feature = "utoipa", schema(example = "2026-12-20T21:39:00Z"))]
    pub start: String,
    /// The length of a step, in seconds.
    pub step: u64,
    /// The events that were published in a second.
    pub published: Vec<Option<f32>>,
    /// The stages, by name.
    pub stages: Vec<StageHistory>,
}

/// What a stage did.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct StageHistory {
    /// The stage's name.
    pub name: String,
    /// The events that it has handled or withheld in a second.
    pub handled: Vec<Option<f32>>,
    /// The most events that waited for it.
    pub backlog: Vec<Option<f32>>,
    /// The time from an event's publication until the stage had handled it, in seconds: half of the events
    /// took no longer.
    pub latency_p50: Vec<Option<f32>>,
    /// The same for 99 % of the events.
    pub latency_p99: Vec<Option<f32>>,
    /// The events that it gave up on.
    pub failed: Vec<Option<f32>>,
}

/// What all pipelines did. The lists are as in the history of a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct ServerHistory {
    /// When the first step begins.
    #[cfg_attr(feature = "utoipa", schema(example = "2026-12-20T21:39:00Z"))]
    pub start: String,
    /// The length of a step, in seconds.
    pub step: u64,
    /// The pipelines, by name.
    pub pipelines: Vec<PipelineSummary>,
}

/// What a pipeline did, in short.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "utoipa", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct PipelineSummary {
    /// The pipeline's name.
    pub name: String,
    /// The events that were published in a second.
    pub published: Vec<Option<f32>>,
    /// The most events that waited for a stage.
    pub backlog: Vec<Option<f32>>,
    /// The longest time that 99 % of the events took until a stage had handled them, in seconds.
    pub latency_p99: Vec<Option<f32>>,
    /// The events that stages gave up on.
    pub failed: Vec<Option<f32>>,
}
