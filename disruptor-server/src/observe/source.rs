//! What the server observes. Metrics, alerts and history know only [`Sample`], whatever produced it.

use std::path::PathBuf;
use std::time::Duration;

use disruptor_api::{PipelineStatus, StageDefinition};
use disruptor_engine::AlertLimits;
use disruptor_engine::health::Reading;
use disruptor_engine::supervise::Status;

use crate::pipelines::Hosted;

/// Something that takes events and has stages.
pub(crate) trait Source: Send + Sync {
    /// Returns its present state under this name. It must not wait for a disk or a stage.
    fn sample(&self, name: &str) -> Sample;

    /// Returns the directory with its files, if it has any.
    fn directory(&self) -> Option<PathBuf>;
}

/// The state of a source at one moment.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub(super) status: PipelineStatus,
    /// More about each stage, in the order of the status.
    pub(super) stages: Vec<StageSample>,
    pub(super) limits: AlertLimits,
    /// Whether the `counts` of its stages are kept.
    pub(super) has_counts: bool,
    /// Whether it is a served pipeline that is not open, so that only its name and state are known.
    pub(super) is_closed: bool,
}

#[derive(Debug, Default)]
pub(super) struct StageSample {
    pub(super) reading: Reading,
    /// What its supervisor knows. The stages of a `disruptor!` pipeline have none.
    pub(super) supervised: Option<Status>,
    /// Where it sends events.
    pub(super) target: Option<String>,
}

impl Sample {
    pub(super) fn new(status: PipelineStatus) -> Self {
        Self { status, ..Self::default() }
    }

    pub(super) fn stages(&self) -> impl Iterator<Item = (&disruptor_api::StageStatus, &StageSample)> {
        self.status.stages.iter().zip(&self.stages)
    }
}

impl Source for Hosted {
    fn sample(&self, _: &str) -> Sample {
        let (status, definition) = (self.pipeline.report(), self.pipeline.spec());
        let stages = status.stages.iter().zip(self.pipeline.supervised()).map(|(stage, supervised)| {
            let target = match definition.stages.get(&stage.name) {
                Some(StageDefinition::Http(stage)) => Some(without_secrets(&stage.url)),
                _ => None,
            };
            let reading = Reading {
                position: stage.position,
                lag: stage.lag,
                waiting: stage.waiting,
                latency: stage.latency.map(Duration::from_secs_f64),
                // A stage whose thread has ended should still be working, unless all were stopped.
                is_paused: false,
                ..Reading::from(&supervised)
            };
            StageSample { reading, supervised: Some(supervised), target }
        });
        // A stage retries a short outage of its target several times, which is no reason for an alert.
        let limits = AlertLimits::default().restarts(usize::MAX);
        Sample { stages: stages.collect(), limits, has_counts: true, ..Sample::new(status) }
    }

    fn directory(&self) -> Option<PathBuf> {
        self.pipeline.stream().directory().parent().map(PathBuf::from)
    }
}

/// Removes the credentials and the query from a URL.
fn without_secrets(url: &str) -> String {
    let url = url.split('?').next().unwrap_or_default();
    let Some((scheme, rest)) = url.split_once("://") else { return url.to_owned() };
    let authority = rest.split('/').next().unwrap_or_default();
    format!("{scheme}://{}", &rest[authority.rfind('@').map_or(0, |at| at + 1)..])
}
