//! The metrics, in the text format 0.0.4 of Prometheus.

mod services;
mod tables;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use disruptor_api::{Alert, AlertLevel, PipelineStatus, ServiceStatus, StageStatus};
use disruptor_engine::supervise::LatencyHistogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::Observer;
use super::disk::DiskUse;
use super::scrub::ScrubState;
use super::source::{Sample, StageSample};
use crate::util::lock;
use tables::{GROUPS, INPUTS, Metric, PIPELINES, REPLICAS, Replica, SCRUBS, STAGES};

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
    replicas: Vec<Replica>,
    alerts: Vec<Alert>,
    disk: DiskUse,
    scrubs: BTreeMap<String, ScrubState>,
}

type Labels = Vec<(&'static str, String)>;

/// A stage in a scrape.
struct Stage<'a> {
    labels: Labels,
    status: &'a StageStatus,
    details: &'a StageSample,
    /// Whether its outcomes are counted.
    has_counts: bool,
}

impl Observer {
    /// Returns the metrics of the whole server.
    pub(crate) fn metrics(&self, http: HttpMetrics) -> String {
        self.scrape(Some(http), &|_| true)
    }

    /// Returns the metrics of the sources whose names pass `is_wanted`, without those of the server.
    pub(crate) fn metrics_of(&self, is_wanted: &dyn Fn(&str) -> bool) -> String {
        self.scrape(None, is_wanted)
    }

    /// Returns the metrics of the sources whose names pass `is_wanted`. If `http` is `Some`, the result also
    /// has the metrics and alerts of the server as a whole.
    fn scrape(&self, http: Option<HttpMetrics>, is_wanted: &dyn Fn(&str) -> bool) -> String {
        let mut replicas = Vec::new();
        if let Some(cluster) = &self.cluster {
            for (pipeline, status) in cluster.replicas.statuses() {
                if is_wanted(&pipeline)
                    && let Some(details) = cluster.replicas.details(&pipeline)
                {
                    replicas.push(Replica {
                        lag_time: cluster.replicas.lag_time(&pipeline),
                        pipeline,
                        status,
                        details,
                    });
                }
            }
        }
        // A scrape never evaluates the alert rules itself.
        let mut alerts = self.last_alerts();
        alerts.retain(|alert| alert.pipeline.as_deref().map_or(http.is_some(), is_wanted));
        let samples = self.samples(&self.outages(), is_wanted);
        let disk = lock(&self.disk).clone();
        let mut scrubs = self.scrubs.records();
        scrubs.retain(|name, _| is_wanted(name));

        let mut registry = Registry::with_prefix("disruptor");
        registry.register_collector(Box::new(Scrape { http, samples, replicas, alerts, disk, scrubs }));
        let mut text = String::new();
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
        self.encode_stages(&mut encoder)?;
        self.encode_services(&mut encoder)?;
        if !self.replicas.is_empty() {
            write_table(
                &mut encoder,
                REPLICAS,
                self.replicas.iter().map(|it| (labels(&it.pipeline, []), it)),
            )?;
        }
        write_table(
            &mut encoder,
            SCRUBS,
            self.scrubs.iter().map(|(pipeline, record)| (labels(pipeline, []), record)),
        )?;
        self.encode_alerts(&mut encoder)
    }
}

impl Scrape {
    /// Writes the number of active alerts for each combination of pipeline, stage, kind and level. An alert
    /// without a pipeline or a stage gets an empty value for that label.
    fn encode_alerts(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<Labels, u64>::new();
        for Alert { level, kind, pipeline, stage, .. } in &self.alerts {
            let stage = stage.as_deref().unwrap_or_default();
            let more = [("stage", stage), ("kind", &kind.to_string()), ("level", &level.to_string())];
            *counts.entry(labels(pipeline.as_deref().unwrap_or_default(), more)).or_default() += 1;
        }
        write_metric(out, "alert", "Active alerts, by kind, pipeline and stage", counts)
    }

    fn encode_server(&self, http: &HttpMetrics, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Time since the server started";
        write_single(out, "uptime_seconds", help, Some(http.uptime.as_secs_f64()))?;
        let help = "Connections rejected because of the limit";
        write_single(out, "refused_connections_total", help, Some(http.refused_connections))?;
        let responses = (1..=5).map(|digit| (vec![("status", format!("{digit}xx"))], http.responses[digit]));
        write_metric(out, "http_answers_total", "Responses by status", responses)?;
        let memory = &http.memory;
        let used = memory.used.iter().map(|(purpose, bytes)| (vec![("use", purpose.clone())], *bytes));
        write_metric(out, "memory_used_bytes", "Reserved part of the memory budget, by purpose", used)?;
        write_single(out, "memory_limit_bytes", "Size of the memory budget", Some(memory.limit))?;
        write_single(out, "memory_resident_bytes", "Resident memory of the process", memory.resident)?;
        let help = "Requests, readers, inputs and stages that wait for memory";
        write_single(out, "memory_waiting", help, Some(memory.waiting))?;
        let help = "Requests refused for lack of memory";
        write_single(out, "memory_refused_total", help, Some(http.refused_for_memory))?;
        let space = self.disk.space;
        write_single(out, "disk_free_bytes", "Free space for the data directory", space.map(|it| it.free))?;
        write_single(out, "disk_size_bytes", "Size of the data directory's disk", space.map(|it| it.size))?;
        let count = |level: AlertLevel| {
            let count = self.alerts.iter().filter(|alert| alert.level == level).count();
            (vec![("level", level.to_string())], count as u64)
        };
        write_metric(out, "alerts", "Active alerts", [AlertLevel::Critical, AlertLevel::Warning].map(count))
    }

    fn pipelines(&self) -> impl Iterator<Item = &PipelineStatus> {
        self.samples.iter().map(|sample| &sample.status)
    }

    fn encode_pipelines(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let kinds =
            self.pipelines().map(|it| (labels(&it.name, [("source", &it.source.to_string())]), 1_u64));
        write_metric(
            out,
            "pipeline_info",
            "Always 1; the label `source` says what runs the pipeline",
            kinds,
        )?;
        for (name, help, read) in PIPELINES {
            // Omit the counters of a pipeline that isn't open. Prometheus would interpret their value of 0 as
            // a counter reset.
            let shown = self.samples.iter().filter(|sample| !(sample.is_closed && name.ends_with("_total")));
            let values = shown.map(|sample| (labels(&sample.status.name, []), read(&sample.status)));
            write_metric(out, name, help, values)?;
        }

        let sizes = self.pipelines().filter_map(|it| {
            let bytes = self.disk.bytes_by_source.get(&it.name)?;
            Some((labels(&it.name, []), *bytes))
        });
        write_metric(out, "pipeline_disk_bytes", "Size of the pipeline's directory", sizes)?;

        let groups = self.pipelines().flat_map(|pipeline| {
            pipeline.groups.iter().map(|group| (labels(&pipeline.name, [("group", &group.name)]), group))
        });
        write_table(out, GROUPS, groups)?;

        let inputs = self.pipelines().flat_map(|pipeline| {
            pipeline.inputs.iter().map(|input| (labels(&pipeline.name, [("input", &input.name)]), input))
        });
        write_table(out, INPUTS, inputs)?;

        // Only a served pipeline can be idle, and that is known only while it is open.
        let served = self.samples.iter().filter(|it| it.status.source.is_served() && !it.is_closed);
        let idle = served.map(|it| (labels(&it.status.name, []), u64::from(it.is_idle)));
        write_metric(out, "pipeline_idle", "1 while the pipeline has released its threads", idle)
    }

    /// Returns the name and the status of each service.
    fn services(&self) -> impl Iterator<Item = (&str, &ServiceStatus)> {
        self.pipelines().filter_map(|it| Some((it.name.as_str(), it.service.as_ref()?)))
    }

    /// Writes the metrics of services, or nothing if there is no service.
    fn encode_services(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        if self.services().next().is_none() {
            return Ok(());
        }
        for (name, help, read) in services::METRICS {
            let values =
                self.services().filter_map(|(service, status)| Some((labels(service, []), read(status)?)));
            write_metric(out, name, help, values)?;
        }
        let partitions = Vec::from_iter(self.services().filter_map(|(name, status)| {
            let partition = status.partition.as_ref()?;
            Some((
                labels(name, [("service", &partition.service), ("partition", &partition.index.to_string())]),
                1_u64,
            ))
        }));
        if !partitions.is_empty() {
            let help = "Always 1. The labels name the service of which the pipeline is a partition";
            write_metric(out, "service_partition_info", help, partitions)?;
        }
        self.encode_channels(out)?;

        let phases = self.services().flat_map(|(service, status)| {
            services::PHASES.map(|phase| {
                (labels(service, [("phase", &phase.to_string())]), u64::from(status.phase == phase))
            })
        });
        let help = "1 for the service's current phase, and 0 for the other phases";
        write_metric(out, "service_phase", help, phases)
    }

    /// Writes the metrics of channels, or nothing if there is no channel.
    fn encode_channels(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        if self.services().all(|(_, status)| status.channels.is_empty()) {
            return Ok(());
        }
        let channels = self.services().flat_map(|(sender, status)| {
            status
                .channels
                .iter()
                .map(move |channel| (labels(sender, [("target", &channel.target)]), channel))
        });
        write_table(out, services::CHANNEL_METRICS, channels)
    }

    fn encode_stages(&self, out: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let mut stages = Vec::new();
        for sample in &self.samples {
            for (status, details) in sample.stages() {
                let labels = labels(&sample.status.name, [("stage", &status.name)]);
                stages.push(Stage { labels, status, details, has_counts: sample.has_counts });
            }
        }
        for (name, help, read) in STAGES {
            let values = stages.iter().map(|it| (it.labels.clone(), read(it.status, it.details)));
            write_metric(out, name, help, values)?;
        }
        let busy = stages.iter().map(|it| (it.labels.clone(), it.status.busy_for.unwrap_or_default()));
        write_metric(out, "stage_busy_seconds", "Time since the stage began its current event", busy)?;
        let counted = stages.iter().filter(|stage| stage.has_counts);
        let outcomes = counted.flat_map(|Stage { labels, status, .. }| {
            let counts = &status.counts;
            [
                ("passed", counts.passed),
                ("filtered", counts.filtered),
                ("rejected", counts.rejected),
                ("dead", counts.dead),
                ("expired", counts.expired),
                ("uncounted", counts.uncounted),
            ]
            .map(|(outcome, count)| ([&labels[..], &[("outcome", outcome.to_owned())]].concat(), count))
        });
        write_metric(
            out,
            "stage_outcomes_total",
            "Events before the stage's position, by outcome",
            outcomes,
        )?;
        let help = "Time from an event's publication until the stage handled it";
        let mut metric = out.encode_descriptor("stage_latency_seconds", help, None, MetricType::Histogram)?;
        for Stage { labels, details, .. } in &stages {
            let Some(histogram) = details.histogram() else { continue };
            let sum = histogram.sum().as_secs_f64();
            let count = histogram.count();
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

/// Returns the label `pipeline`, followed by the labels in `more`.
fn labels<const N: usize>(pipeline: &str, more: [(&'static str, &str); N]) -> Labels {
    [("pipeline", pipeline)].into_iter().chain(more).map(|(name, value)| (name, value.to_owned())).collect()
}

/// Writes a metric with all its values. Its type is counter if the name ends with `_total`, and otherwise
/// gauge.
///
/// Even a counter's values go through `encode_gauge`. `encode_counter` would append `_total` to each sample's
/// name, but not to the name in the `TYPE` line. In Prometheus's text format 0.0.4, the samples would then
/// have no type.
fn write_metric<V: EncodeGaugeValue>(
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

/// Writes each metric of a table, with a value for each of the `subjects`. A row has a name, a help text, and
/// a function that reads the value.
fn write_table<'a, T: 'a, V: EncodeGaugeValue>(
    out: &mut DescriptorEncoder<'_>,
    table: impl IntoIterator<Item = Metric<T, V>>,
    subjects: impl Iterator<Item = (Labels, &'a T)>,
) -> fmt::Result {
    let subjects: Vec<_> = subjects.collect();
    for (name, help, read) in table {
        write_metric(out, name, help, subjects.iter().map(|(labels, it)| (labels.clone(), read(it))))?;
    }
    Ok(())
}

/// Writes a metric without labels. If it has no value, only its description is written.
fn write_single<V: EncodeGaugeValue>(
    out: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: Option<V>,
) -> fmt::Result {
    write_metric(out, name, help, value.map(|value| (Labels::new(), value)))
}

/// Returns each bucket's upper bound and its own count. The histogram's counts are cumulative, but
/// `prometheus_client` adds the buckets up itself.
fn buckets(histogram: &LatencyHistogram) -> Vec<(f64, u64)> {
    let bounded = histogram.buckets().map(|(bound, cumulative)| (bound.as_secs_f64(), cumulative));
    let mut buckets = Vec::new();
    let mut in_earlier_buckets = 0;
    for (bound, cumulative) in bounded.chain([(f64::INFINITY, histogram.count())]) {
        buckets.push((bound, cumulative - in_earlier_buckets));
        in_earlier_buckets = cumulative;
    }
    buckets
}
