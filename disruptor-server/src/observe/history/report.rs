//! Converts the points to the response format, which has one series per metric and is ready for charting.

use disruptor_api::{PipelineHistory, PipelineSummary, ServerHistory, Span, StageHistory, build};

use super::series::{Point, Series};
use super::{
    DAY_POINTS, FIVE_MINUTE_POINTS, HOUR_POINTS, History, MERGED_POINTS, STEP_SECONDS, Track, Tracks, time_of,
};

/// The steps in a response.
#[derive(Clone, Copy, Debug)]
struct Frame {
    span: Span,
    /// The first step of the series.
    first: u64,
    /// The number of steps of the series that are merged into one step of the response.
    merged: u64,
    /// The number of steps in the response.
    count: u64,
}

impl Frame {
    /// Returns the frame for a response that covers `span` and ends at the last sample. Consecutive steps of
    /// the series are merged, so that the response has at most `points` steps.
    fn new(history: &History, span: Span, points: Option<u64>) -> Self {
        let (all, end) = match span {
            Span::Day => (DAY_POINTS, history.now / MERGED_POINTS),
            Span::FiveMinutes => (FIVE_MINUTE_POINTS, history.now),
            _ => (HOUR_POINTS, history.now),
        };
        let merged = all.div_ceil(points.unwrap_or(all).clamp(1, all));
        let count = all / merged;
        Self { span, first: (end + 1).saturating_sub(merged * count), merged, count }
    }

    /// Returns the length of one step of the response, in seconds.
    fn step(&self) -> u64 {
        let seconds = if self.span == Span::Day { MERGED_POINTS * STEP_SECONDS } else { STEP_SECONDS };
        self.merged * seconds
    }

    fn start(&self) -> String {
        // Steps are numbered by their end time, so the first step begins where the previous one ends.
        let start = self.first.saturating_sub(1) * self.step() / self.merged;
        humantime::format_rfc3339_seconds(time_of(start)).to_string()
    }

    /// Returns one point of the track for each step of the response, or `None` for a step without data.
    fn points(&self, track: &Track) -> Vec<Option<Point>> {
        let series: &Series = if self.span == Span::Day { &track.day } else { &track.hour };
        let mut points = series.window(self.first..=self.first + self.merged * self.count - 1);
        (0..self.count).map(|_| Point::merge(points.by_ref().take(self.merged as usize))).collect()
    }
}

fn list(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    points.iter().map(|point| point.as_ref().map(&value)).collect()
}

/// Returns a latency for each step, or `None` for a step without data or without handled events.
fn latencies(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    points.iter().map(|point| point.as_ref().map(&value).filter(|latency| *latency > 0.0)).collect()
}

impl History {
    /// Returns the history of a pipeline, with at most `points` points.
    pub(crate) fn pipeline(&self, name: &str, span: Span, points: Option<u64>) -> PipelineHistory {
        let frame = Frame::new(self, span, points);
        let empty = Tracks::default();
        // A new pipeline has no points until the next sample.
        let tracks = self.pipelines.get(name).unwrap_or(&empty);
        let stage = |(name, track): (&String, &Track)| {
            let points = frame.points(track);
            build!(StageHistory {
                name: name.clone(),
                handled: list(&points, |point| point.rate),
                backlog: list(&points, |point| point.backlog),
                latency_p50: latencies(&points, |point| point.p50),
                latency_p99: latencies(&points, |point| point.p99),
                failed: list(&points, |point| point.failed),
            })
        };
        build!(PipelineHistory {
            pipeline: name.to_owned(),
            start: frame.start(),
            step: frame.step(),
            published: list(&frame.points(&tracks.published), |point| point.rate),
            stages: tracks.stages.iter().map(stage).collect(),
        })
    }

    /// Returns the history of all pipelines, with at most `points` points per pipeline.
    pub(crate) fn all(&self, span: Span, points: Option<u64>) -> ServerHistory {
        let frame = Frame::new(self, span, points);
        let summary = |(name, tracks): (&String, &Tracks)| {
            // For each step, merge the points of all stages: the highest backlog and latency, and the sum of
            // the failures.
            let mut worst = vec![None::<Point>; frame.count as usize];
            for track in tracks.stages.values() {
                for (worst, point) in worst.iter_mut().zip(frame.points(track)) {
                    *worst = Point::merge([*worst, point].into_iter());
                }
            }
            build!(PipelineSummary {
                name: name.clone(),
                published: list(&frame.points(&tracks.published), |point| point.rate),
                backlog: list(&worst, |point| point.backlog),
                latency_p99: latencies(&worst, |point| point.p99),
                failed: list(&worst, |point| point.failed),
            })
        };
        let pipelines = self.pipelines.iter().map(summary).collect();
        build!(ServerHistory { start: frame.start(), step: frame.step(), pipelines })
    }
}
