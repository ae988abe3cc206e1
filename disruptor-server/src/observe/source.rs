//! The sources that the server monitors. Metrics, alerts and history depend only on [`Sample`], not on the
//! kind of source.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use disruptor_api::{PipelineStatus, StageStatus};
use disruptor_engine::AlertLimits;
use disruptor_engine::health::Reading;
use disruptor_engine::supervise::{LatencyHistogram, Status};

use crate::pipelines::Hosted;
use crate::services::log_latencies;
use crate::stages::kind_of;

/// Something that takes events and has stages: a served pipeline, a declared pipeline or an engine.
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
    pub(super) supervisor_status: Option<Status>,
    /// Where the stage sends events.
    pub(super) target: Option<String>,
    /// What the stage's kind advises if the stage is stuck.
    pub(super) stuck_help: Option<&'static str>,
    /// The latencies of a service's `journal` or `replicate`.
    pub(super) log_latencies: Option<LatencyHistogram>,
}

impl StageSample {
    /// Returns all latencies since the stage started, if they are measured. Usually the stage's supervisor
    /// measures them. A service's built-in stages `journal` and `replicate` have `log_latencies` instead.
    pub(super) fn histogram(&self) -> Option<&LatencyHistogram> {
        self.supervisor_status.as_ref().map(|status| &status.histogram).or(self.log_latencies.as_ref())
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
        // Pair each of `status.stages` with its supervisor's status: both lists have the same order. A
        // service's own stages come last and have no supervisor, so they get `None`.
        let mut supervisor_statuses = self.pipeline.supervisor_statuses().into_iter();
        let stages = status.stages.iter();
        let samples = stages.map(|stage| sample_stage(self, stage, supervisor_statuses.next(), is_service));
        // Disable the alert about restarts. Each retry of a stage counts as a restart, so even a short outage
        // of the stage's target would raise that alert.
        let limits = AlertLimits::default().restarts(usize::MAX);
        Sample {
            stages: samples.collect(),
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
    supervisor_status: Option<Status>,
    is_service: bool,
) -> StageSample {
    let kind = kind_of(hosted.pipeline.spec(), &stage.name);
    // A reading holds the figures from which the engine decides whether a stage is stuck, lagging or failing.
    let reading = Reading {
        position: stage.position,
        lag: stage.lag,
        waiting: stage.waiting,
        latency: stage.latency.map(Duration::from_secs_f64),
        // If the stage's thread has exited, `Reading::from` below marks the stage as paused, which suppresses
        // its alerts. But an exit in a running pipeline must raise an alert.
        is_paused: false,
        ..supervisor_status.as_ref().map(Reading::from).unwrap_or_default()
    };
    // This is `Some` only for a service's built-in stages `journal` and `replicate`.
    let log_latencies = if is_service { log_latencies(stage, hosted.pipeline.stream()) } else { None };
    StageSample {
        reading,
        supervisor_status,
        target: kind.masked_url(),
        stuck_help: kind.stuck_help(),
        log_latencies,
    }
}
