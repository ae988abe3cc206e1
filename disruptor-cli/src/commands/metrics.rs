//! The rows of `top` and `monitor`. They combine rates, computed from two consecutive overviews, with the
//! server's alerts.

use std::time::Instant;

use disruptor_client::api::{
    Alert, AlertKind, AlertLevel, Overview, PipelineState, PipelineStatus, ServiceStatus,
};
use serde_json::{Value, json};

use crate::output::plain;

/// The name of the row for server-wide alerts. No pipeline can have this name.
pub(crate) const SERVER: &str = "(server)";

/// Computes rates from consecutive overviews.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    last: Option<(Instant, Vec<PipelineStatus>)>,
}

/// The metrics of all pipelines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) pipelines: Vec<Pipeline>,
}

/// A pipeline and its stages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pipeline {
    pub(crate) line: Line,
    pub(crate) stages: Vec<Line>,
    /// The state of the service, if the pipeline is a service's log.
    pub(crate) service: Option<ServiceStatus>,
}

/// The metrics of a pipeline or a stage.
#[derive(Clone, Debug, Default)]
pub(crate) struct Line {
    pub(crate) name: String,
    /// The pipeline's state, or the stage's kind.
    pub(crate) state: String,
    /// Events per second.
    pub(crate) rate: f64,
    pub(crate) backlog: u64,
    /// Seconds from the publication of an event until it was handled.
    pub(crate) latency: Option<f64>,
    pub(crate) failed: u64,
    /// A consumer group's pending events and redeliveries.
    pub(crate) deliveries: Option<(u64, u64)>,
    /// The most severe alert of the pipeline or stage.
    pub(crate) problem: Option<ShownAlert>,
}

/// An alert as it is shown.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ShownAlert {
    /// The kind of alert, in one word, such as `slow`.
    pub(crate) kind: String,
    pub(crate) is_critical: bool,
    /// What is wrong, and what to do about it.
    pub(crate) text: String,
}

impl ShownAlert {
    /// Formats an alert. If `is_served` is true, adds a CLI command that shows the affected events. Those
    /// commands don't work for other pipelines.
    fn new(alert: &Alert, is_served: bool) -> Self {
        let name = alert.pipeline.as_deref().unwrap_or_default();
        let command = match (alert.kind, alert.event) {
            _ if !is_served => String::new(),
            (AlertKind::DeadLetters, _) => format!("`disruptor event dead {name}` lists them."),
            (_, Some(event)) => format!("`disruptor event read {name} --from {event} -n 1` shows the event."),
            _ => String::new(),
        };
        // Keep these names stable, because scripts match them in the output of `monitor watch`.
        let kind = match alert.kind {
            AlertKind::NoProgress => "waiting".to_owned(),
            AlertKind::Backlog => "slow".to_owned(),
            AlertKind::DeadLetters => "failing".to_owned(),
            kind => kind.to_string(),
        };
        let text = plain(format!("{}. {} {command}", alert.text, alert.help).trim_end());
        Self { kind, is_critical: alert.level == AlertLevel::Critical, text }
    }
}

impl Sampler {
    /// Returns the metrics since the last call. The first call has no rates.
    pub(crate) fn add(&mut self, overview: Overview) -> Metrics {
        let now = Instant::now();
        let (then, before) = self.last.take().unwrap_or((now, Vec::new()));
        let pipeline = |status: &PipelineStatus| {
            Pipeline::new(
                status,
                before.iter().find(|last| last.name == status.name),
                (now - then).as_secs_f64(),
            )
        };
        let mut metrics = Metrics { pipelines: overview.pipelines.iter().map(pipeline).collect() };
        for alert in &overview.alerts {
            let is_served =
                |it: &PipelineStatus| alert.pipeline.as_ref() == Some(&it.name) && it.source.is_served();
            let trouble = ShownAlert::new(alert, overview.pipelines.iter().any(is_served));
            // Alerts are sorted by severity, so the first one is the worst.
            metrics.line_of(alert).problem.get_or_insert(trouble);
        }
        self.last = Some((now, overview.pipelines));
        metrics
    }
}

impl Pipeline {
    /// Returns the pipeline's own line, and then the line of each stage with the stage's name.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (Option<&String>, &Line)> {
        std::iter::once((None, &self.line)).chain(self.stages.iter().map(|it| (Some(&it.name), it)))
    }

    fn new(status: &PipelineStatus, last: Option<&PipelineStatus>, seconds: f64) -> Self {
        let rate =
            |now: u64, then: Option<u64>| then.map_or(0.0, |then| now.saturating_sub(then) as f64 / seconds);
        // A pipeline that can't be opened reports zero events. Don't use that sample as the baseline, or all
        // stored events would count towards the rate once the pipeline opens.
        let last = last.filter(|last| last.state != PipelineState::Unavailable);
        let mut stages = vec![];
        for stage in &status.stages {
            let last = last.and_then(|last| last.stages.iter().find(|last| last.name == stage.name));
            stages.push(Line {
                name: stage.name.clone(),
                state: stage.kind.clone(),
                rate: rate(stage.position, last.map(|last| last.position)),
                backlog: stage.lag,
                latency: stage.latency,
                failed: stage.failed,
                ..Line::default()
            });
        }
        for group in &status.groups {
            let last = last.and_then(|last| last.groups.iter().find(|last| last.name == group.name));
            stages.push(Line {
                name: group.stage_name(),
                state: "group".to_owned(),
                rate: rate(group.finished(), last.map(|last| last.finished())),
                backlog: group.lag,
                failed: group.dead,
                deliveries: Some((group.pending, group.redeliveries)),
                ..Line::default()
            });
        }
        let line = Line {
            name: status.name.clone(),
            state: match &status.service {
                Some(service) => service.phase.to_string(),
                None => json!(status.state).as_str().unwrap_or_default().to_owned(),
            },
            rate: rate(status.events, last.map(|last| last.events)),
            backlog: stages.iter().map(|stage| stage.backlog).max().unwrap_or(0),
            latency: stages.iter().filter_map(|stage| stage.latency).reduce(f64::max),
            failed: stages.iter().map(|stage| stage.failed).sum(),
            ..Line::default()
        };
        Self { line, stages, service: status.service.clone() }
    }
}

impl Metrics {
    /// Returns the line of an alert's stage, or the line of its pipeline if there is no such stage. Adds the
    /// pipeline's line if it is missing.
    fn line_of(&mut self, alert: &Alert) -> &mut Line {
        let name = alert.pipeline.as_deref().unwrap_or(SERVER);
        let index = self.pipelines.iter().position(|it| it.line.name == name).unwrap_or_else(|| {
            let line = Line { name: name.to_owned(), state: "-".to_owned(), ..Line::default() };
            self.pipelines.push(Pipeline { line, ..Pipeline::default() });
            self.pipelines.len() - 1
        });
        let Pipeline { line, stages, .. } = &mut self.pipelines[index];
        stages.iter_mut().find(|stage| alert.stage.as_ref() == Some(&stage.name)).unwrap_or(line)
    }

    /// Returns the number of pipelines.
    pub(crate) fn count(&self) -> usize {
        self.pipelines.iter().filter(|it| it.line.name != SERVER).count()
    }

    /// Returns a row for each stage, and one for each pipeline.
    pub(crate) fn to_json(&self) -> Value {
        let mut rows = vec![];
        for pipeline in &self.pipelines {
            for (stage, shown) in pipeline.lines() {
                rows.push(json!({
                    "pipeline": pipeline.line.name,
                    "stage": stage,
                    "state": shown.state,
                    "events_per_second": shown.rate.round(),
                    "backlog": shown.backlog,
                    "latency": shown.latency,
                    "failed": shown.failed,
                    "pending": shown.deliveries.map(|(pending, _)| pending),
                    "redeliveries": shown.deliveries.map(|(_, redeliveries)| redeliveries),
                    "problem": shown.problem.as_ref().map(|problem| &problem.text),
                }));
            }
        }
        rows.into()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use disruptor_client::api::{StageStatus, build};

    use super::*;

    /// An overview with an idle pipeline, and a pipeline whose second stage is slow.
    pub(crate) fn overview(second: u64) -> Overview {
        let events = 10_000 * second;
        let stage = |name: &str, position: u64| {
            let (name, kind, lag) = (name.to_owned(), "http".to_owned(), events - position);
            build!(StageStatus { name, kind, position, lag, latency: Some(0.002) })
        };
        let stages = vec![stage("check", events), stage("notify", 100 * second)];
        let alert = build!(Alert {
            kind: AlertKind::Backlog,
            pipeline: Some("orders".to_owned()),
            stage: Some("notify".to_owned()),
            text: "notify is slow\u{1b}[2J".to_owned(),
            help: "Scale it.".to_owned(),
        });
        let pipelines = vec![
            build!(PipelineStatus { name: "archive".to_owned(), events: 5 }),
            build!(PipelineStatus { name: "orders".to_owned(), events, stages }),
        ];
        build!(Overview { pipelines, alerts: vec![alert] })
    }

    /// Metrics in which `orders/notify` is slow.
    pub(crate) fn slow_metrics() -> Metrics {
        let mut sampler = Sampler::default();
        sampler.add(overview(1));
        sampler.last.as_mut().expect("the first").0 -= std::time::Duration::from_secs(1);
        sampler.add(overview(2))
    }

    #[test]
    fn an_alert_marks_its_stage_and_stays_text() {
        let metrics = slow_metrics();
        let stages = &metrics.pipelines[1].stages;
        assert!(stages[0].problem.is_none() && stages[0].rate > stages[1].rate, "{stages:?}");
        assert_eq!(
            stages[1].problem.as_ref().expect("it is slow").text,
            "notify is slow\\u{1b}[2J. Scale it."
        );
    }

    #[test]
    fn alerts_about_an_input_and_about_the_server_are_shown_too() {
        let mut overview = overview(1);
        overview.alerts[0].stage = Some("logs".to_owned());
        overview.alerts.push(build!(Alert { kind: AlertKind::Disk }));
        let metrics = Sampler::default().add(overview);
        let marked = metrics.pipelines.iter().filter(|it| it.line.problem.is_some());
        assert_eq!(marked.map(|it| &it.line.name).collect::<Vec<_>>(), ["orders", SERVER]);
        assert_eq!(metrics.count(), 2);
    }
}
