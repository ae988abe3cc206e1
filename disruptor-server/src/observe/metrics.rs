//! The metrics, in the text format 0.0.4 of Prometheus.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, UNIX_EPOCH};

use disruptor_api::{
    Alert, AlertLevel, GroupStatus, InputState, InputStatus, PipelineState, PipelineStatus, StageStatus,
};
use disruptor_cluster::replication::{Details, Role, Status};
use disruptor_engine::supervise::LatencyHistogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::disk::DiskUse;
use super::scrub::Record;
use super::source::{Sample, StageSample};
use super::{Observer, services};
use crate::util::lock;

/// The HTTP server's counters since startup.
#[derive(Debug)]
pub(crate) struct HttpMetrics {
    pub(crate) uptime: Duration,
    pub(crate) refused_connections: u64,
    pub(crate) memory: disruptor_api::MemoryStatus,
    pub(crate) refused_for_memory: u64,
    /// Response counts, indexed by the first digit of the status.
    pub(crate) responses: [u64; 6],
}

/// Everything that one scrape shows.
#[derive(Debug)]
struct Scrape {
    /// `None` if the scrape is about one pipeline.
    http: Option<HttpMetrics>,
    samples: Vec<Sample>,
    replicas: Vec<(String, Status, Details)>,
    alerts: Vec<Alert>,
    disk: DiskUse,
    scrubs: BTreeMap<String, Record>,
}

/// A metric's name after `disruptor_`, its help text, and how it is read.
type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

/// Like [`Metric`], for a metric that is read from two values.
type PairMetric<A, B> = (&'static str, &'static str, fn(&A, &B) -> u64);

type Labels = Vec<(&'static str, String)>;

const PIPELINES: [Metric<PipelineStatus>; 2] = [
    ("pipeline_events_total", "Events that the pipeline has accepted", |it| it.events),
    ("pipeline_available", "1 while the pipeline accepts events", |it| {
        let has_ended = it.state == PipelineState::Stopped && !it.source.is_served();
        (it.state != PipelineState::Unavailable && !has_ended).into()
    }),
];

const STAGES: [PairMetric<StageStatus, StageSample>; 8] = [
    ("stage_lag", "Events that the stage hasn't handled", |it, _| it.lag),
    ("stage_waiting", "Unhandled events that have passed the stage's upstream stages", |it, _| it.waiting),
    ("stage_handled_total", "Events that the stage handled", |it, _| it.handled),
    ("stage_withheld_total", "Events withheld from downstream stages", |it, _| it.withheld),
    ("stage_failed_total", "Events that the stage dead-lettered", |it, _| it.failed),
    ("stage_errors_total", "Failures of the stage, retried or not", |_, it| it.reading.errors),
    ("stage_restarts_total", "Restarts of the stage", |_, it| it.reading.restarts),
    ("stage_halted", "1 while the stage needs an operator to resume", |_, it| it.reading.is_halted.into()),
];

const GROUPS: [Metric<GroupStatus>; 7] = [
    ("group_lag", "Events that the group hasn't finished", |it| it.lag),
    ("group_pending", "Events that are with the group's workers", |it| it.pending),
    ("group_waiting_workers", "Pulls that are waiting for events", |it| it.waiting_workers),
    ("group_acknowledged_total", "Events that workers acknowledged", |it| it.acknowledged),
    ("group_redeliveries_total", "Deliveries of events that had been delivered before", |it| it.redeliveries),
    ("group_dead_total", "Events that the group dead-lettered", |it| it.dead),
    ("group_filtered_total", "Events that upstream stages withheld from the group", |it| it.filtered),
];

const INPUTS: [Metric<InputStatus>; 4] = [
    ("input_events_total", "Events that the input published", |it| it.events),
    ("input_skipped_total", "Lines, rows or files that the input skipped", |it| it.skipped),
    ("input_problems", "Files that the input can't read", |it| it.problems.len() as u64),
    ("input_available", "0 while the input is blocked by an error or has failed", |it| {
        (!matches!(it.state(), InputState::Waiting | InputState::Failed)).into()
    }),
];

const REPLICAS: [PairMetric<Status, Details>; 6] = [
    ("replication_is_leader", "1 while this server leads the pipeline", |it, _| {
        (it.role == Role::Leader).into()
    }),
    ("replication_has_leader", "1 while this server knows of a leader", |it, _| it.leader.is_some().into()),
    ("replication_epoch", "Increases with each new leader", |it, _| it.epoch),
    ("replication_lag_events", "Lag of this server's replica, in events", |it, _| it.lag),
    ("replication_voters", "Replicas that count for the majority", |_, it| it.voters.len() as u64),
    ("replication_failovers_total", "Changes of leader that this server has seen", |_, it| it.failovers),
];

const SCRUBS: [Metric<Record>; 5] = [
    ("scrub_checked_timestamp_seconds", "When the last pass began that found no damage, or 0", |it| {
        it.checked_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map_or(0, |it| it.as_secs())
    }),
    ("scrub_read_bytes_total", "Bytes that the scrub has read", |it| it.read_bytes),
    ("scrub_uncompared_events", "Events that the last pass couldn't compare with a replica", |it| {
        it.uncompared_events
    }),
    ("scrub_repairs_total", "Repairs of the pipeline's files", |it| it.repairs),
    ("scrub_damaged", "1 while a file is damaged, or the replicas differ", |it| {
        (it.damage.is_some() || it.difference.is_some()).into()
    }),
];

impl Observer {
    /// Returns the metrics of the whole server.
    pub(crate) fn metrics(&self, http: HttpMetrics) -> String {
        self.scrape(Some(http), &|_| true)
    }

    /// Returns the metrics of the sources whose names pass `is_wanted`, without those of the server.
    pub(crate) fn metrics_of(&self, is_wanted: &dyn Fn(&str) -> bool) -> String {
        self.scrape(None, is_wanted)
    }

    fn scrape(&self, http: Option<HttpMetrics>, is_wanted: &dyn Fn(&str) -> bool) -> String {
        let mut replicas = Vec::new();
        if let Some(cluster) = &self.cluster {
            for (name, status) in cluster.statuses().into_iter().filter(|(name, _)| is_wanted(name)) {
                replicas.extend(cluster.details(&name).map(|details| (name, status, details)));
            }
        }
        let mut alerts = self.last_alerts(None);
        alerts.retain(|alert| alert.pipeline.as_deref().map_or(http.is_some(), is_wanted));
        let (samples, disk) = (self.samples(&self.outages(), is_wanted), lock(&self.disk).clone());
        let (mut registry, mut text) = (Registry::with_prefix("disruptor"), String::new());
        let mut scrubs = self.scrubs.records();
        scrubs.retain(|name, _| is_wanted(name));
        registry.register_collector(Box::new(Scrape { http, samples, replicas, alerts, disk, scrubs }));
        text::encode_registry(&mut text, &registry).expect("a string takes all text");
        text
    }
}

impl Collector for Scrape {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        if let Some(http) = &self.http {
            self.encode_server(http, &mut encoder)?;
        }
        self.encode_pipelines(&mut encoder)?;
        let served = self.samples.iter().filter(|it| it.status.source.is_served() && !it.is_closed);
        let idle = served.map(|it| (labels(&it.status.name, []), u64::from(it.is_idle)));
        family(&mut encoder, "pipeline_idle", "1 while the pipeline has released its threads", idle)?;
        self.encode_stages(&mut encoder)?;
        self.encode_services(&mut encoder)?;
        for (name, help, read) in REPLICAS.into_iter().filter(|_| !self.replicas.is_empty()) {
            let values = self.replicas.iter().map(|it| (labels(&it.0, []), read(&it.1, &it.2)));
            family(&mut encoder, name, help, values)?;
        }
        for (name, help, read) in SCRUBS {
            family(&mut encoder, name, help, self.scrubs.iter().map(|it| (labels(it.0, []), read(it.1))))?;
        }
        let mut counts = BTreeMap::<Labels, u64>::new();
        for Alert { level, kind, pipeline, stage, .. } in &self.alerts {
            let stage = stage.as_deref().unwrap_or_default();
            let more = [("stage", stage), ("kind", &kind.to_string()), ("level", &level.to_string())];
            *counts.entry(labels(pipeline.as_deref().unwrap_or_default(), more)).or_default() += 1;
        }
        family(&mut encoder, "alert", "Active alerts, by kind, pipeline and stage", counts)
    }
}

impl Scrape {
    fn encode_server(&self, http: &HttpMetrics, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        family(
            out,
            "uptime_seconds",
            "Time since the server started",
            [(vec![], http.uptime.as_secs_f64())],
        )?;
        let refused = [(vec![], http.refused_connections)];
        family(out, "refused_connections_total", "Connections rejected because of the limit", refused)?;
        let responses = (1..=5).map(|digit| (vec![("status", format!("{digit}xx"))], http.responses[digit]));
        family(out, "http_answers_total", "Responses by status", responses)?;
        let memory = &http.memory;
        let used = memory.used.iter().map(|(purpose, bytes)| (vec![("use", purpose.clone())], *bytes));
        family(out, "memory_used_bytes", "Reserved part of the memory budget, by purpose", used)?;
        for (name, help, value) in [
            ("memory_limit_bytes", "Size of the memory budget", Some(memory.limit)),
            ("memory_resident_bytes", "Resident memory of the process", memory.resident),
            (
                "memory_waiting",
                "Requests, readers, inputs and stages that wait for memory",
                Some(memory.waiting),
            ),
            ("memory_refused_total", "Requests refused for lack of memory", Some(http.refused_for_memory)),
        ] {
            family(out, name, help, value.map(|value| (vec![], value)))?;
        }
        let space = self.disk.space;
        family(
            out,
            "disk_free_bytes",
            "Free space for the data directory",
            space.map(|it| (vec![], it.free)),
        )?;
        family(
            out,
            "disk_size_bytes",
            "Size of the data directory's disk",
            space.map(|it| (vec![], it.size)),
        )?;
        let count = |level: AlertLevel| {
            let count = self.alerts.iter().filter(|alert| alert.level == level).count();
            (vec![("level", level.to_string())], count as u64)
        };
        family(out, "alerts", "Active alerts", [AlertLevel::Critical, AlertLevel::Warning].map(count))
    }

    fn encode_pipelines(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let pipelines = || self.samples.iter().map(|sample| &sample.status);
        let kinds = pipelines().map(|it| (labels(&it.name, [("source", &it.source.to_string())]), 1_u64));
        family(out, "pipeline_info", "Always 1; the label `source` says what runs the pipeline", kinds)?;
        for (name, help, read) in PIPELINES {
            // Omit the counters of a pipeline that isn't open. Prometheus would interpret their value of 0 as
            // a counter reset.
            let known = self.samples.iter().filter(|it| !it.is_closed || !name.ends_with("_total"));
            family(out, name, help, known.map(|it| (labels(&it.status.name, []), read(&it.status))))?;
        }
        let bytes =
            |it: &PipelineStatus| Some((labels(&it.name, []), *self.disk.bytes_by_source.get(&it.name)?));
        family(
            out,
            "pipeline_disk_bytes",
            "Size of the pipeline's directory",
            pipelines().filter_map(bytes),
        )?;
        for (name, help, read) in GROUPS {
            let groups = pipelines().flat_map(|it| it.groups.iter().map(move |group| (&it.name, group)));
            family(
                out,
                name,
                help,
                groups.map(|(name, it)| (labels(name, [("group", &it.name)]), read(it))),
            )?;
        }
        for (name, help, read) in INPUTS {
            let inputs = pipelines().flat_map(|it| it.inputs.iter().map(move |input| (&it.name, input)));
            family(
                out,
                name,
                help,
                inputs.map(|(name, it)| (labels(name, [("input", &it.name)]), read(it))),
            )?;
        }
        Ok(())
    }

    fn encode_services(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let all =
            || self.samples.iter().filter_map(|it| Some((&it.status.name, it.status.service.as_ref()?)));
        if all().next().is_none() {
            return Ok(());
        }
        for (name, help, read) in services::METRICS {
            family(out, name, help, all().filter_map(|(name, it)| Some((labels(name, []), read(it)?))))?;
        }
        let channels = || all().flat_map(|(name, it)| it.channels.iter().map(move |channel| (name, channel)));
        for (name, help, read) in
            services::CHANNEL_METRICS.into_iter().filter(|_| channels().next().is_some())
        {
            let values = channels().map(|(sender, it)| (labels(sender, [("target", &it.target)]), read(it)));
            family(out, name, help, values)?;
        }
        let phases = all().flat_map(|(name, it)| {
            services::PHASES
                .map(|phase| (labels(name, [("phase", &phase.to_string())]), u64::from(it.phase == phase)))
        });
        family(out, "service_phase", "1 for the service's current phase, and 0 for the other phases", phases)
    }

    fn encode_stages(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut stages = Vec::new();
        for sample in &self.samples {
            let labels = |stage: &StageStatus| labels(&sample.status.name, [("stage", &stage.name)]);
            stages.extend(
                sample.stages().map(|(status, stage)| (labels(status), status, stage, sample.has_counts)),
            );
        }
        for (name, help, read) in STAGES {
            family(out, name, help, stages.iter().map(|it| (it.0.clone(), read(it.1, it.2))))?;
        }
        let busy = stages.iter().map(|(labels, it, ..)| (labels.clone(), it.busy_for.unwrap_or_default()));
        family(out, "stage_busy_seconds", "Time since the stage began its current event", busy)?;

        let counted = stages.iter().filter(|(.., has_counts)| *has_counts);
        let outcomes = counted.flat_map(|(labels, status, ..)| {
            let it = &status.counts;
            let label = |outcome: &str| [&labels[..], &[("outcome", outcome.to_owned())]].concat();
            [
                (label("passed"), it.passed),
                (label("filtered"), it.filtered),
                (label("rejected"), it.rejected),
                (label("dead"), it.dead),
                (label("expired"), it.expired),
                (label("uncounted"), it.uncounted),
            ]
        });
        family(out, "stage_outcomes_total", "Events before the stage's position, by outcome", outcomes)?;

        let help = "Time from an event's publication until the stage handled it";
        let mut metric = out.encode_descriptor("stage_latency_seconds", help, None, MetricType::Histogram)?;
        for (labels, _, stage, _) in &stages {
            let Some(histogram) = stage.histogram() else { continue };
            let (sum, count) = (histogram.sum().as_secs_f64(), histogram.count());
            metric.encode_family(labels)?.encode_histogram::<NoLabelSet>(
                sum,
                count,
                &buckets(histogram),
                None,
            )?;
        }
        Ok(())
    }
}

fn labels<const N: usize>(pipeline: &str, more: [(&'static str, &str); N]) -> Labels {
    [("pipeline", pipeline)].into_iter().chain(more).map(|(name, value)| (name, value.to_owned())).collect()
}

/// Writes a counter, if the name ends with `_total`, or else a gauge.
///
/// Counter values are also encoded as gauges, so that each sample has exactly the name in its `TYPE` line.
/// The library's counter encoding follows OpenMetrics, where the `TYPE` line omits the `_total` suffix. A
/// parser of format 0.0.4 would treat such samples as untyped.
fn family<V: EncodeGaugeValue>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    values: impl IntoIterator<Item = (Labels, V)>,
) -> fmt::Result {
    let kind = if name.ends_with("_total") { MetricType::Counter } else { MetricType::Gauge };
    let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in values {
        // Handle this case separately, because the library would write an empty set of labels as `{}`.
        if labels.is_empty() {
            metric.encode_gauge(&value)?;
        } else {
            metric.encode_family(&labels)?.encode_gauge(&value)?;
        }
    }
    Ok(())
}

/// Returns each bucket's upper bound and its non-cumulative count. The library computes the cumulative
/// counts.
fn buckets(histogram: &LatencyHistogram) -> Vec<(f64, u64)> {
    let bounded = histogram.buckets().map(|(bound, count)| (bound.as_secs_f64(), count));
    let (all, mut below) = (bounded.chain([(f64::INFINITY, histogram.count())]), 0);
    all.map(|(bound, count)| (bound, count - std::mem::replace(&mut below, count))).collect()
}
