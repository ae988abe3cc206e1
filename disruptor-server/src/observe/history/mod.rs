//! The history of the pipelines over the last day. Each stage has a small number of points, which are kept in
//! memory and in a file.
//!
//! | module | purpose |
//! |---|---|
//! | `series` | points in equal steps of time |
//! | `report` | what clients get |
//! | `store` | the file, so that a restart doesn't lose the points |

mod report;
mod series;
mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_engine::Latency;
use disruptor_engine::supervise::LatencyHistogram;

use super::source::Sample;
use series::{Point, Series, rounded};

/// The time between two points of the last hour.
const STEP_SECONDS: u64 = 10;
/// The number of points of the last five minutes, which are the last points of the hourly series.
const FIVE_MINUTE_POINTS: u64 = 30;
/// The number of points of the last hour.
const HOUR_POINTS: u64 = 360;
/// The number of points from the hourly series that are merged into one point of the daily series.
const MERGED_POINTS: u64 = 12;
/// The number of points of the last day.
const DAY_POINTS: u64 = 720;

/// The points of all pipelines.
#[derive(Debug, Default)]
pub(crate) struct History {
    pipelines: BTreeMap<String, Tracks>,
    /// The step of the last sample, or 0.
    now: u64,
    /// Whether there is an earlier sample to compare counters with.
    has_looked: bool,
}

/// The points of a pipeline.
#[derive(Debug, Default)]
struct Tracks {
    /// The points for publishing.
    published: Track,
    /// The points of the stages, and of the groups under their stage names.
    stages: BTreeMap<String, Track>,
}

/// The points of one stage, or of publishing.
#[derive(Debug, Default)]
struct Track {
    hour: Series,
    day: Series,
    /// The counters at the last sample.
    last: Option<Counters>,
    /// The latency histogram at the last sample.
    latencies: Option<LatencyHistogram>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    events: u64,
    failures: u64,
}

impl Track {
    /// Adds a point to the hourly series. Whenever a step of the daily series is complete, its points are
    /// merged into one point of that series.
    fn put(&mut self, step: u64, point: Option<Point>) {
        self.hour.put(step, point, HOUR_POINTS);
        let merged = step / MERGED_POINTS;
        if merged != self.day.end() {
            let end = merged * MERGED_POINTS;
            self.day.put(merged, Point::merge(self.hour.window(end + 1 - MERGED_POINTS..=end)), DAY_POINTS);
        }
    }

    /// Adds `point` at `step`, after filling in its rate and its failures. Both come from the growth of the
    /// counters `now` in the `seconds` since the last sample.
    ///
    /// If the track has no earlier sample, the counters are taken to have started at zero. With
    /// `needs_baseline`, `now` only becomes the baseline instead, and the step gets no data.
    fn record(&mut self, step: u64, seconds: f64, now: Counters, point: Point, needs_baseline: bool) {
        let last = self.last.replace(now);
        if last.is_none() && needs_baseline {
            self.put(step, None);
            return;
        }
        let last = last.unwrap_or_default();
        let rate = rounded(now.events.saturating_sub(last.events) as f64 / seconds);
        // If the counter has decreased, the stage was restarted and has counted from 0 again.
        let failed = now.failures.checked_sub(last.failures).unwrap_or(now.failures) as f32;
        self.put(step, Some(Point { rate, failed, ..point }));
    }
}

impl Tracks {
    /// Adds a point for publishing, for each group and for each stage, and drops the tracks of those that no
    /// longer exist. The other arguments are as in `Track::record`.
    fn record(&mut self, step: u64, seconds: f64, sample: &Sample, needs_baseline: bool) {
        let status = &sample.status;
        let published = Counters { events: status.events, failures: 0 };
        self.published.record(step, seconds, published, Point::default(), needs_baseline);

        let groups: BTreeMap<_, _> = status.groups.iter().map(|it| (it.stage_name(), it)).collect();
        let is_stage = |name: &String| status.stages.iter().any(|stage| stage.name == *name);
        self.stages.retain(|name, _| groups.contains_key(name) || is_stage(name));

        // A group's counts survive restarts and failovers, so its first sample is only a baseline.
        let group_needs_baseline = true;
        for (name, group) in groups {
            let track = self.stages.entry(name).or_default();
            let point = Point { backlog: rounded(group.waiting as f64), ..Point::default() };
            let counters = Counters { events: group.acknowledged, failures: group.dead };
            track.record(step, seconds, counters, point, group_needs_baseline);
        }

        for (stage, details) in sample.stages() {
            let track = self.stages.entry(stage.name.clone()).or_default();
            let mut point = Point { backlog: rounded(stage.waiting as f64), ..Point::default() };
            if let Some(histogram) = details.histogram().filter(|histogram| histogram.count() > 0) {
                let before = track.latencies.replace(histogram.clone()).unwrap_or_default();
                let Latency { p50, p99, .. } = histogram.since(&before).summary().unwrap_or_default();
                point.p50 = rounded(p50.as_secs_f64());
                point.p99 = rounded(p99.as_secs_f64());
            }
            let counters = Counters { events: stage.position, failures: stage.failed };
            track.record(step, seconds, counters, point, needs_baseline);
        }
    }
}

impl History {
    /// Returns the number of the step whose end is nearest to `time`. It rounds, because samples may be
    /// slightly late, or early if the clock was adjusted.
    fn step(time: SystemTime) -> u64 {
        (time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + STEP_SECONDS / 2) / STEP_SECONDS
    }

    /// Returns the time until the next point is due.
    pub(super) fn until_next_point(now: SystemTime) -> Duration {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Duration::from_secs((now.as_secs() / STEP_SECONDS + 1) * STEP_SECONDS) - now
    }

    /// Adds a point for each source, and drops the sources that no longer exist. `elapsed` is the time since
    /// the last call.
    pub(super) fn record(&mut self, now: SystemTime, elapsed: Duration, samples: &[Sample]) {
        let step = Self::step(now);
        // The first interval after a start is shorter than a step, but its point stands for a whole step.
        let seconds = elapsed.as_secs_f64().max(STEP_SECONDS as f64);
        let is_first = !self.has_looked;
        self.has_looked = true;
        self.now = step;
        let names: BTreeSet<_> = samples.iter().map(|sample| &sample.status.name).collect();
        self.pipelines.retain(|name, _| names.contains(name));
        for sample in samples.iter().filter(|sample| !sample.is_closed) {
            // A new served pipeline counts from zero, so all its events belong to this step. An embedded
            // source may have run for a long time already, so its first sample only sets the baseline.
            let needs_baseline = is_first || !sample.status.source.is_served();
            let tracks = self.pipelines.entry(sample.status.name.clone()).or_default();
            tracks.record(step, seconds, sample, needs_baseline);
        }
    }
}

fn time_of(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

#[cfg(test)]
mod tests {
    use disruptor_api::{GroupStatus, PipelineStatus, Span, StageStatus, build};

    use super::*;

    fn sample(events: u64, position: u64, failed: u64) -> Sample {
        let stage =
            build!(StageStatus { name: "notify".into(), position, waiting: events - position, failed });
        let status = build!(PipelineStatus { name: "orders".into(), events, stages: vec![stage] });
        Sample { stages: vec![Default::default()], ..Sample::new(status) }
    }

    /// Builds a history with a sample every 10 seconds. Between samples, 1,000 events arrive and 900 are
    /// handled.
    fn history(looks: u64) -> History {
        let mut history = History::default();
        for look in 0..looks {
            let now = time_of(1_800_000_000 + look * STEP_SECONDS);
            let elapsed = Duration::from_secs(STEP_SECONDS);
            history.record(now, elapsed, &[sample(look * 1_000, look * 900, look / 100)]);
        }
        history
    }

    #[test]
    fn points_have_rates_and_the_first_look_has_none() {
        let history = history(5);
        let report = history.pipeline("orders", Span::Hour, None);
        assert_eq!(report.published.len(), HOUR_POINTS as usize);
        assert_eq!(
            report.published[HOUR_POINTS as usize - 5..],
            [None, Some(100.), Some(100.), Some(100.), Some(100.)]
        );
        let notify = &report.stages[0];
        assert_eq!(notify.handled.last(), Some(&Some(90.0)));
        assert_eq!(notify.backlog.last(), Some(&Some(400.0)));
        assert_eq!(report.start, "2027-01-15T07:00:40Z");
    }

    #[test]
    fn a_day_has_the_mean_rate_the_largest_backlog_and_all_failures() {
        let history = history(8_640);
        let report = history.pipeline("orders", Span::Day, None);
        assert_eq!((report.step, report.published.len()), (120, DAY_POINTS as usize));
        let notify = &report.stages[0];
        assert_eq!(notify.handled[DAY_POINTS as usize / 2], Some(90.0));
        assert!(notify.backlog.iter().flatten().is_sorted());
        let failures: f32 = notify.failed.iter().flatten().sum();
        assert!((84.0..=86.0).contains(&failures), "{failures}");
    }

    #[test]
    fn fewer_points_are_merged_and_end_at_the_same_time() {
        let history = history(400);
        let all = history.pipeline("orders", Span::Hour, None);
        let few = history.pipeline("orders", Span::Hour, Some(60));
        assert_eq!((few.step, few.published.len()), (60, 60));
        assert_eq!(few.stages[0].backlog.last(), all.stages[0].backlog.last());
        assert_eq!(history.all(Span::Hour, Some(60)).pipelines[0].backlog, few.stages[0].backlog);
    }

    #[test]
    fn a_burst_right_after_the_start_is_spread_over_its_step() {
        let mut history = history(1);
        history.record(time_of(1_800_000_010), Duration::from_millis(900), &[sample(50, 50, 0)]);
        assert_eq!(history.pipeline("orders", Span::Hour, None).published.last(), Some(&Some(5.0)));
    }

    #[test]
    fn five_minutes_are_the_end_of_the_hour() {
        let history = history(400);
        let hour = history.pipeline("orders", Span::Hour, None);
        let recent = history.pipeline("orders", Span::FiveMinutes, None);
        assert_eq!((recent.step, recent.start.as_str()), (10, "2027-01-15T09:01:30Z"));
        assert_eq!(recent.stages[0].backlog, hour.stages[0].backlog[330..]);
    }

    #[test]
    fn a_group_has_points_until_it_is_deleted() {
        let mut history = history(2);
        let mut record = |look: u64, groups| {
            let mut sample = sample(0, 0, 0);
            sample.status.groups = groups;
            history.record(
                time_of(1_800_000_000 + look * STEP_SECONDS),
                Duration::from_secs(STEP_SECONDS),
                &[sample],
            );
            history.pipeline("orders", Span::FiveMinutes, None).stages
        };
        let billing = |acknowledged, dead| {
            vec![build!(GroupStatus { name: "billing".into(), acknowledged, dead, waiting: 7 })]
        };
        record(2, billing(5_000, 40));
        let group = record(3, billing(5_200, 41)).remove(0);
        assert_eq!((group.name.as_str(), &group.handled[28..]), ("group:billing", &[None, Some(20.0)][..]));
        assert_eq!((group.backlog[29], group.failed[29]), (Some(7.0), Some(1.0)));
        assert_eq!(record(4, Vec::new()).len(), 1);
    }

    #[test]
    fn a_pipeline_that_is_gone_is_forgotten() {
        let mut history = history(3);
        history.record(time_of(1_800_000_030), Duration::from_secs(STEP_SECONDS), &[]);
        assert_eq!(history.all(Span::Hour, None).pipelines, []);
        let empty = history.pipeline("orders", Span::Hour, None);
        assert_eq!((empty.published, empty.stages), (vec![None; HOUR_POINTS as usize], vec![]));
    }
}
