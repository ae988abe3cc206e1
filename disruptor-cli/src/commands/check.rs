//! `disruptor check`: one line and an exit code, for monitoring.

use std::process;

use clap::Args;
use disruptor_client::{Client, PipelineState, PipelineStatus};
use serde::Deserialize;
use serde_json::json;

use crate::arguments::Shared;
use crate::client;
use crate::failure::Failure;
use crate::output::{Format, count, duration, plain, show};

/// Tell in one line whether all pipelines work, for monitoring
///
/// The exit codes are those of monitoring plugins: 0 all is well, 1 a warning, 2 something doesn't work, 3 no
/// server can be reached.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor check
  disruptor check orders --backlog 100000 --latency 5")]
pub(crate) struct Check {
    /// The pipelines to look at; all, if there is none
    pipelines: Vec<String>,
    /// Warn if a stage has more events to go than this
    #[arg(long, value_name = "EVENTS")]
    backlog: Option<u64>,
    /// Warn if a stage gets events later than this many seconds after their publication
    #[arg(long, value_name = "SECONDS")]
    latency: Option<f64>,
    /// The seconds after which a stage that still handles the same event doesn't work
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0)]
    stuck: f64,
}

/// How bad something is: the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Ok,
    Warning,
    Critical,
    Unknown,
}

/// The kinds of alerts that count: whether pipelines take events, and how safe these are. The options decide
/// about stages.
const ALERT_KINDS: [&str; 4] = ["unavailable", "replication", "cluster", "server_down"];

/// What the server reports.
#[derive(Debug, Default)]
struct Report {
    statuses: Vec<PipelineStatus>,
    alerts: Vec<Alert>,
    /// The pipelines that were asked for and exist, but have no status: they aren't open now.
    closed: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Alert {
    level: String,
    kind: String,
    pipeline: Option<String>,
    text: String,
}

impl Check {
    pub(crate) fn run(self, shared: &Shared) -> Result<(), Failure> {
        let report = client::connect(shared).and_then(|client| Ok(self.ask(&client)?));
        let (level, text) = match report {
            Ok(report) => self.judge(&report),
            Err(failure) => (Level::Unknown, failure.to_string()),
        };
        let name = format!("{level:?}").to_uppercase();
        match shared.output {
            Format::Table => println!("{name}: {text}"),
            format => show(format, &json!({"state": name.to_lowercase(), "text": text}), &[])?,
        }
        process::exit(level as i32);
    }

    fn ask(&self, client: &Client) -> Result<Report, disruptor_client::Error> {
        let (statuses, alerts) = (client.pipelines()?, client.get("/api/v1/alerts")?);
        let mut closed = Vec::new();
        for name in self.pipelines.iter().filter(|name| !statuses.iter().any(|it| it.name == **name)) {
            match client.pipeline(name).health() {
                Ok(_) => closed.push(name.clone()),
                Err(error) if error.status() == Some(404) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Report { statuses, alerts, closed })
    }

    /// Returns the worst level, and everything that isn't well.
    fn judge(&self, Report { statuses, alerts, closed }: &Report) -> (Level, String) {
        let mut problems = vec![];
        for name in &self.pipelines {
            if !statuses.iter().any(|status| status.name == *name) && !closed.contains(name) {
                problems.push((Level::Critical, format!("there is no pipeline {}", plain(name))));
            }
        }
        let is_asked = |name: &String| self.pipelines.is_empty() || self.pipelines.contains(name);
        let asked: Vec<_> = statuses.iter().filter(|status| is_asked(&status.name)).collect();
        let is_unavailable =
            |name: &String| asked.iter().any(|it| it.name == *name && it.state == PipelineState::Unavailable);
        for alert in alerts.iter().filter(|alert| ALERT_KINDS.contains(&alert.kind.as_str())) {
            let level = if alert.level == "critical" { Level::Critical } else { Level::Warning };
            match &alert.pipeline {
                // Its status tells the same.
                Some(name) if level == Level::Critical && is_unavailable(name) => {}
                Some(name) if !is_asked(name) => {}
                Some(name) => problems.push((level, format!("{}: {}", plain(name), plain(&alert.text)))),
                None => problems.push((level, plain(&alert.text).to_string())),
            }
        }
        for status in &asked {
            match status.state {
                PipelineState::Stopped => {
                    problems.push((Level::Warning, format!("the stages of {} are stopped", status.name)));
                }
                PipelineState::Unavailable => {
                    let reason = plain(status.problem.as_deref().unwrap_or("its journal can't be written"));
                    problems.push((Level::Critical, format!("{} takes no events: {reason}", status.name)));
                }
                _ => {}
            }
            for stage in &status.stages {
                let name = format!("{}/{}", status.name, stage.name);
                if let Some(seconds) = stage.busy_for.filter(|seconds| *seconds > self.stuck) {
                    let text =
                        format!("{name} is stuck at event {} for {}", stage.position, duration(seconds));
                    problems.push((Level::Critical, text));
                }
                if self.backlog.is_some_and(|most| stage.lag > most) {
                    problems
                        .push((Level::Warning, format!("{name} has {} to go", count(stage.lag, "event"))));
                }
                if let Some(late) = stage.latency.filter(|late| self.latency.is_some_and(|most| *late > most))
                {
                    problems.push((Level::Warning, format!("{name} gets events {} late", duration(late))));
                }
            }
        }
        let worst = problems.iter().map(|(level, _)| *level).max().unwrap_or(Level::Ok);
        if problems.is_empty() {
            let working = asked.len() + closed.len();
            let verb = if working == 1 { "works" } else { "work" };
            return (worst, format!("{} {verb}", count(working as u64, "pipeline")));
        }
        // What is worst comes first.
        problems.sort_by_key(|(level, _)| std::cmp::Reverse(*level));
        (worst, problems.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::super::figures::tests::statuses;
    use super::*;

    fn check(backlog: Option<u64>, pipelines: &[&str]) -> Check {
        let pipelines = pipelines.iter().map(|&name| name.to_owned()).collect();
        Check { pipelines, backlog, latency: None, stuck: 60.0 }
    }

    #[test]
    fn the_worst_problem_decides_the_level_and_comes_first() {
        let mut report = Report { statuses: statuses(1), ..Report::default() };
        assert_eq!(check(None, &[]).judge(&report), (Level::Ok, "2 pipelines work".to_owned()));
        let late = (Level::Warning, "orders/notify has 9900 events to go".to_owned());
        assert_eq!(check(Some(100), &["orders"]).judge(&report), late);
        report.statuses[1].stages[0].busy_for = Some(120.0);
        let (level, text) = check(Some(100), &[]).judge(&report);
        assert!(
            level == Level::Critical && text.starts_with("orders/check is stuck at event 10000"),
            "{text}"
        );
        assert_eq!(check(None, &["archive"]).judge(&report).0, Level::Ok);
        assert_eq!(check(None, &["ticks"]).judge(&report).0, Level::Critical);
    }

    #[test]
    fn alerts_about_replicas_count_and_a_pipeline_in_a_handover_works() {
        let alert = |level: &str, kind: &str, pipeline: &str| Alert {
            level: level.to_owned(),
            kind: kind.to_owned(),
            pipeline: Some(pipeline.to_owned()),
            text: "why".to_owned(),
        };
        let alerts = vec![
            alert("warning", "replication", "orders"),
            alert("critical", "unavailable", "trades"),
            alert("critical", "stuck", "archive"),
        ];
        let report = Report { statuses: statuses(1), alerts, closed: vec!["ticks".to_owned()] };
        assert_eq!(check(None, &[]).judge(&report), (Level::Critical, "trades: why; orders: why".to_owned()));
        assert_eq!(check(None, &["orders"]).judge(&report).0, Level::Warning);
        assert_eq!(
            check(None, &["archive", "ticks"]).judge(&report),
            (Level::Ok, "2 pipelines work".to_owned())
        );
    }
}
