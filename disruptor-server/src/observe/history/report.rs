//! Converts the points to the response format, which has one series per metric and is ready for charting.

use disruptor_api::{PipelineHistory, PipelineSummary, ServerHistory, Span, StageHistory, build};

use super::series::{Point, Series};
use super::{
    DAY_POINTS, FIVE_MINUTE_POINTS, HOUR_POINTS, MERGED_POINTS, MetricsHistory, STEP_SECONDS, Track, Tracks,
    time_of,
};

/// The steps in a response. Each step merges the same number of consecutive stored points.
#[derive(Clone, Copy, Debug)]
struct Frame {
    span: Span,
    /// The number that the first stored point has in its series.
    first_stored: u64,
    stored_per_step: u64,
    steps: u64,
}

impl Frame {
    /// Lays out a response for the time `span` that ends at the last sample. The response has at most
    /// `max_steps` steps, and each step merges the same number of stored points.
    fn new(history: &MetricsHistory, span: Span, max_steps: Option<u64>) -> Self {
        let stored_in_span = match span {
            Span::Day => DAY_POINTS,
            Span::FiveMinutes => FIVE_MINUTE_POINTS,
            _ => HOUR_POINTS,
        };
        let max_steps = max_steps.unwrap_or(stored_in_span).clamp(1, stored_in_span);
        let stored_per_step = stored_in_span.div_ceil(max_steps);
        // The oldest points are left out if they don't fill a step.
        let steps = stored_in_span / stored_per_step;

        // `history.last_step` counts the points of the hourly series, of which a daily point merges
        // `MERGED_POINTS`.
        let last_stored =
            if span == Span::Day { history.last_step / MERGED_POINTS } else { history.last_step };
        let first_stored = (last_stored + 1).saturating_sub(steps * stored_per_step);
        Self { span, first_stored, stored_per_step, steps }
    }

    /// Returns how many seconds one stored point covers.
    fn seconds_per_stored(&self) -> u64 {
        if self.span == Span::Day { MERGED_POINTS * STEP_SECONDS } else { STEP_SECONDS }
    }

    /// Returns the length of one step of the response, in seconds.
    fn step_seconds(&self) -> u64 {
        self.stored_per_step * self.seconds_per_stored()
    }

    /// Returns the time at which the first stored point of the response begins.
    fn start(&self) -> String {
        // Point `n` ends `n * seconds_per_stored` seconds after 1970. So it begins where point `n - 1` ends.
        let previous = self.first_stored.saturating_sub(1);
        let start = time_of(previous * self.seconds_per_stored());
        humantime::format_rfc3339_seconds(start).to_string()
    }

    /// Returns one point of the track for each step of the response, or `None` for a step without data.
    fn points(&self, track: &Track) -> Vec<Option<Point>> {
        let series: &Series = if self.span == Span::Day { &track.day } else { &track.hour };
        let stored_count = self.steps * self.stored_per_step;
        let last_stored = self.first_stored + stored_count - 1;
        let mut stored = series.window(self.first_stored..=last_stored);
        (0..self.steps).map(|_| Point::merge(stored.by_ref().take(self.stored_per_step as usize))).collect()
    }
}

/// Returns one metric for each step, or `None` for a step without data.
fn values_of(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    points.iter().map(|point| point.as_ref().map(&value)).collect()
}

/// Returns a latency for each step, or `None` for a step without data or without handled events.
fn latencies_of(points: &[Option<Point>], value: impl Fn(&Point) -> f32) -> Vec<Option<f32>> {
    // A point stores the latency 0 if no event was handled.
    points.iter().map(|point| point.as_ref().map(&value).filter(|latency| *latency > 0.0)).collect()
}

impl MetricsHistory {
    /// Returns the history of a pipeline, with at most `max_points` points.
    pub(crate) fn pipeline(&self, name: &str, span: Span, max_points: Option<u64>) -> PipelineHistory {
        let frame = Frame::new(self, span, max_points);
        let empty = Tracks::default();
        // A new pipeline has no points until the next sample.
        let tracks = self.pipelines.get(name).unwrap_or(&empty);
        let stage = |(name, track): (&String, &Track)| {
            let points = frame.points(track);
            build!(StageHistory {
                name: name.clone(),
                handled: values_of(&points, |point| point.rate),
                backlog: values_of(&points, |point| point.backlog),
                latency_p50: latencies_of(&points, |point| point.p50),
                latency_p99: latencies_of(&points, |point| point.p99),
                failed: values_of(&points, |point| point.failed),
            })
        };
        build!(PipelineHistory {
            pipeline: name.to_owned(),
            start: frame.start(),
            step: frame.step_seconds(),
            published: values_of(&frame.points(&tracks.published), |point| point.rate),
            stages: tracks.stages.iter().map(stage).collect(),
        })
    }

    /// Returns the history of all pipelines, with at most `max_points` points per pipeline.
    pub(crate) fn all(&self, span: Span, max_points: Option<u64>) -> ServerHistory {
        let frame = Frame::new(self, span, max_points);
        let summary = |(name, tracks): (&String, &Tracks)| {
            // The stages' highest backlog and latency, and the sum of their failures. The merged `rate` is
            // meaningless.
            let mut stages = vec![None; frame.steps as usize];
            for track in tracks.stages.values() {
                for (so_far, point) in stages.iter_mut().zip(frame.points(track)) {
                    *so_far = Point::merge([*so_far, point].into_iter());
                }
            }
            build!(PipelineSummary {
                name: name.clone(),
                published: values_of(&frame.points(&tracks.published), |point| point.rate),
                backlog: values_of(&stages, |point| point.backlog),
                latency_p99: latencies_of(&stages, |point| point.p99),
                failed: values_of(&stages, |point| point.failed),
            })
        };
        let pipelines = self.pipelines.iter().map(summary).collect();
        build!(ServerHistory { start: frame.start(), step: frame.step_seconds(), pipelines })
    }
}
