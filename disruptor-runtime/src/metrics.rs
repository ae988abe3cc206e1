//! Metrics for Prometheus. They are read when Prometheus scrapes them.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::{Snapshot, StageSnapshot, StateSnapshot};
use crate::latency::{Durations, StageLatency};
use crate::monitor::{Monitor, Progress};
use crate::sync::{Arc, Mutex, lock};

/// Exports pipelines as Prometheus metrics. Register it with the registry of `prometheus-client`:
/// `registry.register_collector(Box::new(metrics.clone()))`.
///
/// Use one collector for all pipelines of the process, because a registry accepts each metric name only once.
/// Clones of the collector share one list of pipelines, so you can add and remove pipelines after registering
/// the collector.
///
/// Everything is read when the registry is encoded, and costs nothing between two scrapes. Each metric is
/// named `disruptor_…` and has the label `pipeline`; the metrics of stages also have the label `stage`.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    watched: Arc<Mutex<Vec<(String, Monitor)>>>,
}

impl Metrics {
    /// Creates an empty collector.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a pipeline under its own name, replacing any earlier pipeline with that name. If you restart a
    /// pipeline, the metrics show the new run.
    ///
    /// The collector keeps the pipeline's ring in memory until the pipeline is replaced or
    /// [forgotten](Self::forget).
    pub fn watch(&self, monitor: Monitor) {
        self.watch_as(monitor.name(), monitor);
    }

    /// Adds a pipeline under another name. Use this for pipelines without a name, or for several runs of the
    /// same pipeline.
    pub fn watch_as(&self, name: impl Into<String>, monitor: Monitor) {
        let name = name.into();
        let mut watched = lock(&self.watched);
        // The old monitor is dropped after the lock is released. It may be the last owner of the ring, and
        // dropping the ring's events runs the user's destructors.
        let replaced = match watched.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => Some(std::mem::replace(known, monitor)),
            None => {
                watched.push((name, monitor));
                None
            }
        };
        drop(watched);
        drop(replaced);
    }

    /// Removes the pipeline with this name. Returns false if there is none.
    pub fn forget(&self, name: &str) -> bool {
        let mut watched = lock(&self.watched);
        let at = watched.iter().position(|(known, _)| known == name);
        let forgotten = at.map(|at| watched.remove(at));
        drop(watched);
        forgotten.is_some()
    }

    fn encode_cache_misses(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let watched = lock(&self.watched).clone();
        let mut samples = Vec::new();
        for (pipeline, monitor) in &watched {
            for Progress { stage, .. } in monitor.stages() {
                let labels = [("pipeline", pipeline.clone()), ("stage", stage.to_owned())];
                samples.extend(monitor.cache_misses(stage).map(|misses| (labels, misses)));
            }
        }
        if samples.is_empty() {
            return Ok(());
        }
        let help = "Misses of the last level of cache by the stage's threads, since the first scrape";
        let mut metric =
            encoder.encode_descriptor("disruptor_stage_cache_misses", help, None, MetricType::Counter)?;
        samples.iter().try_for_each(|(labels, misses)| counter(&mut metric, labels, *misses))
    }
}

impl From<Monitor> for Metrics {
    fn from(monitor: Monitor) -> Self {
        let metrics = Self::new();
        metrics.watch(monitor);
        metrics
    }
}

/// A metric of a pipeline or a stage: its name, its help text, and the function that reads it.
type Metric<T, V> = (&'static str, &'static str, fn(&T) -> V);

const COUNTERS_OF_PIPELINES: [Metric<Snapshot, u64>; 2] = [
    ("disruptor_published", "Events published (with several producers, claimed)", |snapshot| {
        snapshot.published.unsigned_abs()
    }),
    ("disruptor_dropped", "Events dropped by offer because the ring was full", |snapshot| snapshot.dropped),
];

const GAUGES_OF_PIPELINES: [Metric<Snapshot, i64>; 5] = [
    ("disruptor_ring_slots", "Slots in the ring", |snapshot| gauge(snapshot.ring)),
    ("disruptor_free_slots", "Slots that producers can claim", |snapshot| gauge(snapshot.free_slots)),
    ("disruptor_running", "1 while the pipeline accepts events", |snapshot| {
        (snapshot.state == StateSnapshot::Running).into()
    }),
    ("disruptor_ended", "1 once every stage has ended", |snapshot| {
        (snapshot.state == StateSnapshot::Ended).into()
    }),
    ("disruptor_failed", "1 once a stage has failed", |snapshot| snapshot.failure.is_some().into()),
];

const GAUGES_OF_STAGES: [Metric<StageSnapshot, i64>; 3] = [
    ("disruptor_stage_cursor", "Sequence that the stage handles next", |stage| stage.cursor),
    ("disruptor_stage_backlog", "Published events that the stage has not handled", |stage| {
        gauge(stage.backlog)
    }),
    ("disruptor_stage_ended", "1 once the stage has ended", |stage| stage.ended.into()),
];

const COUNTERS_OF_STAGES: [Metric<StageSnapshot, u64>; 9] = [
    ("disruptor_stage_events", "Events in finished batches", |stage| stage.counters.events),
    ("disruptor_stage_waits", "Waits for events", |stage| stage.counters.waits),
    ("disruptor_stage_looks", "Polls that found no events during waits", |stage| stage.counters.looks),
    ("disruptor_stage_parks", "Times that the stage parked", |stage| stage.counters.parks),
    ("disruptor_stage_rests", "Short pauses to let events accumulate", |stage| stage.counters.rests),
    ("disruptor_stage_faults", "Errors that the handler returned", |stage| stage.counters.faults),
    ("disruptor_stage_retries", "Batches that were retried", |stage| stage.counters.retries),
    ("disruptor_stage_skipped", "Events that were skipped after an error", |stage| stage.counters.skipped),
    ("disruptor_stage_withheld", "Events withheld from downstream stages", |stage| stage.counters.withheld),
];

/// A histogram of stages: its name, its help text, and the function that selects it.
type Latency = (&'static str, &'static str, fn(&StageLatency) -> &Durations);

const LATENCIES: [Latency; 2] = [
    ("disruptor_stage_waiting_seconds", "Time from an event's claim until the stage gets it", |it| {
        &it.waiting
    }),
    ("disruptor_stage_handling_seconds", "Time that the handler takes for an event", |it| &it.handling),
];

fn gauge(count: usize) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let watched = lock(&self.watched).clone();
        let pipelines = Vec::from_iter(
            watched.into_iter().map(|(pipeline, monitor)| Snapshot { pipeline, ..monitor.snapshot() }),
        );
        // A metric without any samples is invalid, so encode nothing.
        if pipelines.is_empty() {
            return Ok(());
        }
        let mut stages = Vec::new();
        for Snapshot { pipeline, ring, stages: rows, .. } in &pipelines {
            stages.extend(
                rows.iter().map(|row| ([("pipeline", &**pipeline), ("stage", &row.stage)], row, *ring)),
            );
        }
        for (name, help, value) in COUNTERS_OF_PIPELINES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for pipeline in &pipelines {
                counter(&mut metric, &[("pipeline", &*pipeline.pipeline)], value(pipeline))?;
            }
        }
        for (name, help, value) in GAUGES_OF_PIPELINES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for pipeline in &pipelines {
                metric.encode_family(&[("pipeline", &*pipeline.pipeline)])?.encode_gauge(&value(pipeline))?;
            }
        }

        for (name, help, value) in GAUGES_OF_STAGES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (labels, stage, _) in &stages {
                metric.encode_family(labels)?.encode_gauge(&value(stage))?;
            }
        }
        for (name, help, value) in COUNTERS_OF_STAGES {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, stage, _) in &stages {
                counter(&mut metric, labels, value(stage))?;
            }
        }
        self.encode_cache_misses(&mut encoder)?;
        let measured =
            || stages.iter().filter_map(|(labels, stage, _)| Some((labels, stage.latency.as_ref()?)));
        for (name, help, durations) in LATENCIES.into_iter().filter(|_| measured().next().is_some()) {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            for (labels, latency) in measured() {
                let events = durations(latency).events();
                let (sum, buckets) = durations(latency).sum_and_buckets();
                metric.encode_family(labels)?.encode_histogram::<NoLabelSet>(sum, events, &buckets, None)?;
            }
        }
        let sizes = "Events per finished batch";
        let mut metric =
            encoder.encode_descriptor("disruptor_stage_batch_size", sizes, None, MetricType::Histogram)?;
        for (labels, stage, ring) in &stages {
            let counters = &stage.counters;
            let buckets = counters.batch_sizes.buckets(*ring);
            metric.encode_family(labels)?.encode_histogram::<NoLabelSet>(
                counters.events as f64,
                counters.batches,
                &buckets,
                None,
            )?;
        }
        Ok(())
    }
}

fn counter(metric: &mut MetricEncoder<'_>, labels: &impl EncodeLabelSet, value: u64) -> fmt::Result {
    metric.encode_family(labels)?.encode_counter::<NoLabelSet, _, f64>(&value, None)
}
