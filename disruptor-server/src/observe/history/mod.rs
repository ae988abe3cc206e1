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

use disruptor_api::StageStatus;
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
pub(crate) struct MetricsHistory {
    pipelines: BTreeMap<String, Tracks>,
    /// The step of the last sample, or 0.
    last_step: u64,
    /// Whether there is an earlier sample to compare counters with.
    has_sampled: bool,
}

/// The points of a pipeline.
#[derive(Debug, Default)]
struct Tracks {
    /// The points for publishing.
    published: Track,
    /// The points of the stages, and of the groups under their stage names.
    stages: BTreeMap<String, Track>,
}

/// The points of one stage, or of publishing, in two series: a fine one for the last hour, and a coarse one
/// for the last day.
#[derive(Debug, Default)]
struct Track {
    hour: Series,
    day: Series,
    /// The counters at the last sample.
    last_counters: Option<Counters>,
    /// The latency histogram at the last sample.
    last_latencies: Option<LatencyHistogram>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    events: u64,
    failures: u64,
}

/// How a sample becomes a point.
#[derive(Clone, Copy)]
struct Sampling {
    /// The step that gets the point.
    step: u64,
    /// The time over which the counters have grown since the last sample.
    seconds: f64,
    /// Whether a track's first sample is only the baseline for the next one, and gives no point. Otherwise
    /// the counters are taken to have started at zero.
    needs_baseline: bool,
}

impl Track {
    /// Stores the point of a step. `None` means no data.
    fn put(&mut self, step: u64, point: Option<Point>) {
        self.hour.put(step, point, HOUR_POINTS);
        // Each point of `day` merges `MERGED_POINTS` (12) points of `hour`. For example, step 2 of `day`
        // merges the steps 13 to 24 of `hour`, and so is complete once `step` reaches 24.
        let last_complete_day_step = step / MERGED_POINTS;
        if self.day.end() != last_complete_day_step {
            let last = last_complete_day_step * MERGED_POINTS;
            let first = last + 1 - MERGED_POINTS;
            let merged = Point::merge(self.hour.window(first..=last));
            self.day.put(last_complete_day_step, merged, DAY_POINTS);
        }
    }

    /// Adds `point`, after filling in its rate and its failures from how much the counters have grown since
    /// the last sample.
    fn record(&mut self, sampling: Sampling, counters: Counters, point: Point) {
        let last = match self.last_counters.replace(counters) {
            Some(last) => last,
            None if sampling.needs_baseline => {
                self.put(sampling.step, None);
                return;
            }
            None => Counters::default(),
        };
        let new_events = counters.events.saturating_sub(last.events);
        let rate = rounded(new_events as f64 / sampling.seconds);
        // If `failures` has decreased, the stage was restarted and has counted from 0 again.
        let failed = counters.failures.checked_sub(last.failures).unwrap_or(counters.failures) as f32;
        self.put(sampling.step, Some(Point { rate, failed, ..point }));
    }

    /// Adds a stage's point. `latencies` has all of the stage's latencies so far, if they are measured.
    fn record_stage(
        &mut self,
        sampling: Sampling,
        stage: &StageStatus,
        latencies: Option<&LatencyHistogram>,
    ) {
        let mut point = Point { backlog: rounded(stage.waiting as f64), ..Point::default() };
        if let Some(all_latencies) = latencies
            && all_latencies.count() > 0
        {
            let at_last_sample = self.last_latencies.replace(all_latencies.clone()).unwrap_or_default();
            let new_latencies = all_latencies.since(&at_last_sample);
            let Latency { p50, p99, .. } = new_latencies.summary().unwrap_or_default();
            point.p50 = rounded(p50.as_secs_f64());
            point.p99 = rounded(p99.as_secs_f64());
        }
        let counters = Counters { events: stage.position, failures: stage.failed };
        self.record(sampling, counters, point);
    }
}

impl Tracks {
    /// Adds a point to each of the pipeline's tracks. Drops the tracks of groups and stages that no longer
    /// exist.
    fn record(&mut self, sampling: Sampling, sample: &Sample) {
        let status = &sample.status;
        let published = Counters { events: status.events, failures: 0 };
        self.published.record(sampling, published, Point::default());

        // `self.stages` also holds the groups' tracks, under the names `group:NAME`.
        let groups: BTreeMap<_, _> = status.groups.iter().map(|group| (group.stage_name(), group)).collect();
        let is_stage = |name: &String| status.stages.iter().any(|stage| stage.name == *name);
        self.stages.retain(|name, _| groups.contains_key(name) || is_stage(name));

        for (name, group) in groups {
            let point = Point { backlog: rounded(group.waiting as f64), ..Point::default() };
            let counters = Counters { events: group.acknowledged, failures: group.dead };
            // A group's counts survive restarts and failovers, so they needn't have started at zero.
            self.stages.entry(name).or_default().record(
                Sampling { needs_baseline: true, ..sampling },
                counters,
                point,
            );
        }
        for (stage, details) in sample.stages() {
            let track = self.stages.entry(stage.name.clone()).or_default();
            track.record_stage(sampling, stage, details.histogram());
        }
    }
}

impl MetricsHistory {
    /// Returns the number of the step whose end is nearest to `time`. Step N ends `N * STEP_SECONDS` seconds
    /// after the Unix epoch.
    fn step(time: SystemTime) -> u64 {
        // Round, because a sample may be slightly late, or early if the clock was adjusted.
        (time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + STEP_SECONDS / 2) / STEP_SECONDS
    }

    /// Returns the time until the next point is due.
    pub(super) fn until_next_point(now: SystemTime) -> Duration {
        let since_epoch = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        let next_step = since_epoch.as_secs() / STEP_SECONDS + 1;
        Duration::from_secs(next_step * STEP_SECONDS) - since_epoch
    }

    /// Adds a point for each pipeline in `samples`, and forgets all other pipelines. `elapsed` is the time
    /// since the last call.
    pub(super) fn record(&mut self, now: SystemTime, elapsed: Duration, samples: &[Sample]) {
        let step = Self::step(now);
        // A point stands for a whole step, so compute rates over at least that long. The first interval after
        // a start is shorter.
        let seconds = elapsed.as_secs_f64().max(STEP_SECONDS as f64);
        let is_first_call = !self.has_sampled;
        self.has_sampled = true;
        self.last_step = step;
        let names: BTreeSet<_> = samples.iter().map(|sample| &sample.status.name).collect();
        self.pipelines.retain(|name, _| names.contains(name));
        // A closed pipeline has no counters to read. It keeps its earlier points, and gets no new one.
        for sample in samples.iter().filter(|sample| !sample.is_closed) {
            // A pipeline that the server has just added has counted from zero. But at the first call, or in
            // an embedded pipeline, the counters may include much older events.
            let may_have_older_events = is_first_call || !sample.status.source.is_served();
            let sampling = Sampling { step, seconds, needs_baseline: may_have_older_events };
            let tracks = self.pipelines.entry(sample.status.name.clone()).or_default();
            tracks.record(sampling, sample);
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
    fn history(looks: u64) -> MetricsHistory {
        let mut history = MetricsHistory::default();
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
