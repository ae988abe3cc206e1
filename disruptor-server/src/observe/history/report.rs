//! The points as clients get them: a list for each figure, so that a chart takes it as it is.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::series::{Point, Series};
use super::{DAY, HOUR, History, MERGED, STEP, Track, Tracks, time_of};

/// How far back a history goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Span {
    /// An hour, with a point for each 10 seconds.
    #[default]
    Hour,
    /// A day, with a point for each 2 minutes.
    Day,
}

/// What a pipeline did. All lists have a value for each step of time, the oldest first. It is `null` while
/// nothing is known, as before the server's start, and for the latency also while no event was handled.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct PipelineHistory {
    /// The pipeline's name.
    pub(crate) pipeline: String,
    /// When the first step begins.
    #[schema(example = "2026-12-20T21:39:00Z")]
    pub(crate) start: String,
    /// The length of a step, in seconds.
    pub(crate) step: u64,
    /// The events that were published in a second.
    pub(crate) published: Vec<Option<f32>>,
    /// The stages, by name.
    pub(crate) stages: Vec<StageHistory>,
}

/// What a stage did.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct StageHistory {
    /// The stage's name.
    pub(crate) name: String,
    /// The events that it has handled or withheld in a second.
    pub(crate) handled: Vec<Option<f32>>,
    /// The most events that waited for it.
    pub(crate) backlog: Vec<Option<f32>>,
    /// The time from an event's publication until the stage had handled it, in seconds: half of the events
    /// took no longer.
    pub(crate) latency_p50: Vec<Option<f32>>,
    /// The same for 99 % of the events.
    pub(crate) latency_p99: Vec<Option<f32>>,
    /// The events that it gave up on.
    pub(crate) failed: Vec<Option<f32>>,
}

/// What all pipelines did. The lists are as in the history of a pipeline.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct ServerHistory {
    /// When the first step begins.
    #[schema(example = "2026-12-20T21:39:00Z")]
    pub(crate) start: String,
    /// The length of a step, in seconds.
    pub(crate) step: u64,
    /// The pipelines, by name.
    pub(crate) pipelines: Vec<PipelineSummary>,
}

/// What a pipeline did, in short.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct PipelineSummary {
    /// The pipeline's name.
    pub(crate) name: String,
    /// The events that were published in a second.
    pub(crate) published: Vec<Option<f32>>,
    /// The most events that waited for a stage.
    pub(crate) backlog: Vec<Option<f32>>,
    /// The longest time that 99 % of the events took until a stage had handled them, in seconds.
    pub(crate) latency_p99: Vec<Option<f32>>,
    /// The events that stages gave up on.
    pub(crate) failed: Vec<Option<f32>>,
}

/// The steps that an answer has.
#[derive(Clone, Copy, Debug)]
struct Frame {
    span: Span,
    /// The first step of the series.
    first: u64,
    /// The number of steps of the series that are one in the answer.
    merged: u64,
    /// The number of steps in the answer.
    count: u64,
}

impl Frame {
    fn new(history: &History, span: Span, points: Option<u64>) -> Self {
        let (all, end) = match span {
            Span::Hour => (HOUR, history.now),
            Span::Day => (DAY, history.now / MERGED),
        };
        let merged = all.div_ceil(points.unwrap_or(all).clamp(1, all));
        let count = all / merged;
        Self { span, first: (end + 1).saturating_sub(merged * count), merged, count }
    }

    fn step(&self) -> u64 {
        self.merged * if self.span == Span::Day { MERGED * STEP } else { STEP }
    }

    fn start(&self) -> String {
        // A step has the number of its end.
        let start = self.first.saturating_sub(1) * self.step() / self.merged;
        humantime::format_rfc3339_seconds(time_of(start)).to_string()
    }

    fn points(&self, track: &Track) -> Vec<Option<Point>> {
        let series: &Series = if self.span == Span::Day { &track.day } else { &track.hour };
        let mut points = series.window(self.first..=self.first + self.merged * self.count - 1);
        (0..self.count).map(|_| Point::merge(points.by_ref().take(self.merged as usize))).collect()
    }
}

fn list(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    points.iter().map(|point| point.as_ref().map(&value)).collect()
}

/// Returns a latency for each step in which an event was handled.
fn latencies(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    points.iter().map(|point| point.as_ref().map(&value).filter(|latency| *latency > 0.0)).collect()
}

impl History {
    /// Returns what a pipeline did, with at most this number of points.
    pub(crate) fn pipeline(&self, name: &str, span: Span, points: Option<u64>) -> PipelineHistory {
        let (frame, empty) = (Frame::new(self, span, points), Tracks::default());
        // A new pipeline has no points before the next look.
        let tracks = self.pipelines.get(name).unwrap_or(&empty);
        let stage = |(name, track): (&String, &Track)| {
            let points = frame.points(track);
            StageHistory {
                name: name.clone(),
                handled: list(&points, |point| point.rate),
                backlog: list(&points, |point| point.backlog),
                latency_p50: latencies(&points, |point| point.p50),
                latency_p99: latencies(&points, |point| point.p99),
                failed: list(&points, |point| point.failed),
            }
        };
        PipelineHistory {
            pipeline: name.to_owned(),
            start: frame.start(),
            step: frame.step(),
            published: list(&frame.points(&tracks.published), |point| point.rate),
            stages: tracks.stages.iter().map(stage).collect(),
        }
    }

    /// Returns what all pipelines did, with at most this number of points each.
    pub(crate) fn all(&self, span: Span, points: Option<u64>) -> ServerHistory {
        let frame = Frame::new(self, span, points);
        let summary = |(name, tracks): (&String, &Tracks)| {
            let mut worst = vec![None::<Point>; frame.count as usize];
            for track in tracks.stages.values() {
                for (worst, point) in worst.iter_mut().zip(frame.points(track)) {
                    *worst = Point::merge([*worst, point].into_iter());
                }
            }
            PipelineSummary {
                name: name.clone(),
                published: list(&frame.points(&tracks.published), |point| point.rate),
                backlog: list(&worst, |point| point.backlog),
                latency_p99: latencies(&worst, |point| point.p99),
                failed: list(&worst, |point| point.failed),
            }
        };
        let pipelines = self.pipelines.iter().map(summary).collect();
        ServerHistory { start: frame.start(), step: frame.step(), pipelines }
    }
}
