//! The sources that the server monitors. Metrics, alerts and history depend only on [`Sample`], not on the
//! kind of source.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use disruptor_api::{PipelineStatus, StageDefinition, StageStatus};
use disruptor_engine::AlertLimits;
use disruptor_engine::health::Reading;
use disruptor_engine::supervise::{LatencyHistogram, Status};

use crate::pipelines::Hosted;
use crate::services::log_latencies;

/// Something that takes events and has stages.
pub(crate) trait Source: Send + Sync {
    /// Returns the source's current state under this name. This method must not block on a disk or a stage.
    fn sample(&self, name: &str) -> Sample;

    /// Returns the directory with its files, if it has any.
    fn directory(&self) -> Option<PathBuf>;

    /// Returns the time at which the source went idle, or `None` if it isn't idle.
    fn idle_since(&self) -> Option<Instant> {
        None
    }
}

/// The state of a source at one moment.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub(super) status: PipelineStatus,
    /// Details of each stage, in the same order as in the status.
    pub(super) stages: Vec<StageSample>,
    pub(super) limits: AlertLimits,
    /// Whether its stages count their events by outcome, such as passed or filtered. If not, the metrics omit
    /// those `counts`.
    pub(super) has_counts: bool,
    /// Whether the source is a served pipeline that isn't open. In that case, only its name and state are
    /// known.
    pub(super) is_closed: bool,
    /// Whether the source is a served pipeline that has released its threads.
    pub(super) is_idle: bool,
}

#[derive(Debug, Default)]
pub(super) struct StageSample {
    pub(super) reading: Reading,
    /// The status from the stage's supervisor. The stages of a `disruptor!` pipeline have no supervisor.
    pub(super) supervised: Option<Status>,
    /// Where the stage sends events.
    pub(super) target: Option<String>,
    /// The latencies of a service's `journal` or `replicate`.
    pub(super) log_latencies: Option<LatencyHistogram>,
}

impl StageSample {
    /// Returns all latencies since the stage started, if they are measured. They come from the stage's
    /// supervisor, or from the log for a service's built-in stages `journal` and `replicate`.
    pub(super) fn histogram(&self) -> Option<&LatencyHistogram> {
        self.supervised.as_ref().map(|status| &status.histogram).or(self.log_latencies.as_ref())
    }
}

impl Sample {
    pub(super) fn new(status: PipelineStatus) -> Self {
        Self { status, ..Self::default() }
    }

    pub(super) fn stages(&self) -> impl Iterator<Item = (&StageStatus, &StageSample)> {
        self.status.stages.iter().zip(&self.stages)
    }
}

impl Source for Hosted {
    fn sample(&self, _: &str) -> Sample {
        let status = self.pipeline.report();
        let is_service = status.service.is_some();
        // Pair each stage with the status from its supervisor. A service's declared stages come last in
        // `status.stages`. They have no supervisor, so pad with `None`.
        let supervised = self.pipeline.supervised().into_iter().map(Some).chain(std::iter::repeat(None));
        let stages = status.stages.iter().zip(supervised);
        let stages = stages.map(|(stage, supervised)| sample_stage(self, stage, supervised, is_service));
        // Disable the alert for restarts. Each retry counts as a restart, so even a short outage of a stage's
        // target would trigger it.
        let limits = AlertLimits::default().restarts(usize::MAX);
        Sample {
            stages: stages.collect(),
            limits,
            has_counts: !is_service,
            is_idle: self.idle_since().is_some(),
            ..Sample::new(status)
        }
    }

    fn directory(&self) -> Option<PathBuf> {
        // The stream's directory is inside the pipeline's, which also has the files of its stages and inputs.
        self.pipeline.stream().directory().parent().map(PathBuf::from)
    }

    fn idle_since(&self) -> Option<Instant> {
        self.pipeline.stream().idle_since()
    }
}

/// Returns the details of one stage of a served pipeline.
fn sample_stage(
    hosted: &Hosted,
    stage: &StageStatus,
    supervised: Option<Status>,
    is_service: bool,
) -> StageSample {
    let target = match hosted.pipeline.spec().stages.get(&stage.name) {
        Some(StageDefinition::Http(stage)) => Some(without_secrets(&stage.url)),
        _ => None,
    };
    // A reading holds the figures from which the engine decides whether a stage is stuck, lagging or failing.
    let reading = Reading {
        position: stage.position,
        lag: stage.lag,
        waiting: stage.waiting,
        latency: stage.latency.map(Duration::from_secs_f64),
        // `Reading::from` counts a stage whose thread has exited as paused, and a paused stage raises no
        // alert. But a thread that exits while the pipeline is running must raise one.
        is_paused: false,
        ..supervised.as_ref().map(Reading::from).unwrap_or_default()
    };
    // This is `Some` only for a service's built-in stages `journal` and `replicate`, which its log measures.
    let log_latencies = if is_service { log_latencies(stage, hosted.pipeline.stream()) } else { None };
    StageSample { reading, supervised, target, log_latencies }
}

/// Removes the credentials and the query from a URL.
fn without_secrets(url: &str) -> String {
    let url = url.split_once('?').map_or(url, |(before, _query)| before);
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let path_start = rest.find('/').unwrap_or(rest.len());
    let (authority, path) = rest.split_at(path_start);
    let host = authority.rsplit_once('@').map_or(authority, |(_credentials, host)| host);
    format!("{scheme}://{host}{path}")
}
