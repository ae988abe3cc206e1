//! The overview that `check`, `top` and `monitor` request. These commands have no alert rules of their own.
//! They send the thresholds from their flags to the server, which evaluates its rules with them.

use std::cell::Cell;
use std::time::SystemTime;

use clap::Args;
use disruptor_client::api::{Alert, AlertKind, AlertLevel, AlertOverrides, HealthStatus, Overview, build};
use disruptor_client::{Client, Error};

use crate::output::{count, duration};

/// Alert thresholds that override the server's for this command.
#[derive(Debug, Default, Args)]
pub(crate) struct Limits {
    /// Warn if a stage lags by more than this many events [default: the server's rule]
    #[arg(long, global = true, value_name = "EVENTS")]
    backlog: Option<u64>,
    /// Warn if a stage's latency exceeds this many seconds
    #[arg(long, global = true, value_name = "SECONDS")]
    latency: Option<f64>,
    /// Report a stage as critical after this many seconds on one event [default: the server's, 60]
    #[arg(long, global = true, value_name = "SECONDS")]
    stuck: Option<f64>,
    /// Whether the server is too old to have the route that accepts thresholds. This is cached, because each
    /// request to the missing route would count as an error in the server's metrics.
    #[arg(skip)]
    is_server_old: Cell<bool>,
}

impl Limits {
    /// Returns all pipelines and alerts.
    pub(crate) fn ask(&self, client: &Client) -> Result<Overview, Error> {
        let Self { backlog, latency, stuck, .. } = *self;
        if !self.is_server_old.get() {
            match client.overview(&build!(AlertOverrides { backlog, latency, stuck })) {
                Err(error) if error.status() == Some(404) => self.is_server_old.set(true),
                overview => return overview,
            }
        }
        let (pipelines, alerts) = (client.pipelines()?, client.alerts()?);
        Ok(self.apply(build!(Overview { pipelines, alerts }), SystemTime::now()))
    }

    /// Returns the number of requests that [`ask`](Self::ask) sends.
    pub(crate) fn requests(&self) -> u8 {
        if self.is_server_old.get() { 2 } else { 1 }
    }

    /// Applies the thresholds locally, for a server that is too old to accept them.
    fn apply(&self, mut overview: Overview, now: SystemTime) -> Overview {
        let alerts = &mut overview.alerts;
        alerts.retain(|alert| alert.kind != AlertKind::Backlog || self.backlog.is_none());
        for alert in
            alerts.iter_mut().filter(|it| matches!(it.kind, AlertKind::Stuck | AlertKind::NoProgress))
        {
            if let (Some(max), Ok(since)) = (self.stuck, humantime::parse_rfc3339(&alert.since)) {
                let is_critical = now.duration_since(since).is_ok_and(|age| age.as_secs_f64() >= max);
                alert.level = if is_critical { AlertLevel::Critical } else { AlertLevel::Warning };
            }
        }
        let beyond =
            |value: Option<f64>, max: Option<f64>| value.filter(|value| *value > max.unwrap_or(*value));
        for pipeline in &overview.pipelines {
            for stage in &pipeline.stages {
                let (level, kind, what) = if let Some(seconds) = beyond(stage.busy_for, self.stuck) {
                    let what =
                        format!("has been busy with event {} for {}", stage.position, duration(seconds));
                    (AlertLevel::Critical, AlertKind::Stuck, what)
                } else if self.backlog.is_some_and(|max| stage.lag > max) {
                    (
                        AlertLevel::Warning,
                        AlertKind::Backlog,
                        format!("is {} behind", count(stage.lag, "event")),
                    )
                } else if let Some(seconds) = beyond(stage.latency, self.latency) {
                    (AlertLevel::Warning, AlertKind::Slow, format!("gets events {} late", duration(seconds)))
                } else {
                    continue;
                };
                let text = format!("{} {what}", stage.name);
                let (pipeline, stage) = (Some(pipeline.name.clone()), Some(stage.name.clone()));
                if !alerts
                    .iter()
                    .any(|it| (&it.pipeline, &it.stage) == (&pipeline, &stage) && it.level <= level)
                {
                    alerts.push(build!(Alert { level, kind, pipeline, stage, text }));
                }
            }
        }
        alerts.sort_by_key(|alert| alert.level);
        overview.status = HealthStatus::of(&overview.alerts);
        overview
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::metrics::tests::overview;
    use super::*;

    #[test]
    fn limits_apply_to_the_response_of_an_older_server() {
        let (mut stalled, since) = (overview(1), "2027-01-15T08:00:00Z");
        stalled.alerts[0].kind = AlertKind::NoProgress;
        stalled.alerts[0].since = since.to_owned();
        let now = humantime::parse_rfc3339(since).expect("a time") + Duration::from_secs(20);
        let stuck = |seconds| Limits { stuck: Some(seconds), ..Limits::default() };
        assert_eq!(Limits::default().apply(stalled.clone(), now).status, HealthStatus::Warning);
        assert_eq!(stuck(3.0).apply(stalled.clone(), now).status, HealthStatus::Critical);
        assert_eq!(stuck(600.0).apply(stalled, now).status, HealthStatus::Warning);

        let backlog = |events| Limits { backlog: Some(events), ..Limits::default() }.apply(overview(1), now);
        assert_eq!(backlog(100).alerts[0].text, "notify is 9900 events behind");
        assert_eq!(backlog(10_000).status, HealthStatus::Ok);

        let mut busy = overview(1);
        busy.pipelines[1].stages[0].busy_for = Some(5.0);
        assert!(
            stuck(3.0).apply(busy, now).alerts[0].text.starts_with("check has been busy with event 10000")
        );
    }
}
