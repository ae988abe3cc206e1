//! `disruptor check`: one line and an exit code, for monitoring.

use std::process;

use clap::Args;
use disruptor_client::Client;
use disruptor_client::api::{AlertLevel, Overview};
use serde_json::json;

use super::overview::Limits;
use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::{Format, count, plain, show};

/// Report the health of all pipelines in one line, for monitoring systems
///
/// Reports the server's alerts. The exit codes follow the convention of monitoring plugins: 0 no alert, 1 a
/// warning, 2 a critical alert, 3 the server is unreachable.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor check
  disruptor check orders --backlog 100000 --latency 5")]
pub(crate) struct Check {
    /// The pipelines to check [default: all]
    pipelines: Vec<String>,
    #[command(flatten)]
    limits: Limits,
}

/// The severity, which is also the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Ok,
    Warning,
    Critical,
    Unknown,
}

impl Check {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let (level, text) = match client::connect(shared).and_then(|client| Ok(self.ask(&client)?)) {
            Ok((overview, missing)) => self.summarize(&overview, &missing),
            Err(failure) => (Level::Unknown, failure.to_string()),
        };
        let name = format!("{level:?}").to_uppercase();
        match shared.output {
            Format::Table => println!("{name}: {text}"),
            format => show(format, json!({"state": name.to_lowercase(), "text": text}), &[])?,
        }
        process::exit(level as i32);
    }

    /// Returns the server's overview, and the requested pipelines that don't exist.
    fn ask(&self, client: &Client) -> Result<(Overview, Vec<&str>), disruptor_client::Error> {
        let (overview, mut missing) = (self.limits.ask(client)?, Vec::new());
        for name in
            self.pipelines.iter().filter(|name| !overview.pipelines.iter().any(|it| it.name == **name))
        {
            // A replica that is being reopened is missing from the overview. Ask for the pipeline directly
            // before reporting that it doesn't exist.
            match client.pipeline(name).health() {
                Ok(_) => {}
                Err(error) if error.status() == Some(404) => missing.push(name.as_str()),
                Err(error) => return Err(error),
            }
        }
        Ok((overview, missing))
    }

    /// Returns the highest severity and all problems, the most severe first. Server-wide alerts are always
    /// included.
    fn summarize(&self, overview: &Overview, missing: &[&str]) -> (Level, String) {
        let missing =
            missing.iter().map(|name| (Level::Critical, format!("there is no pipeline {}", plain(name))));
        let mut problems: Vec<_> = missing.collect();
        for alert in &overview.alerts {
            let level = if alert.level == AlertLevel::Critical { Level::Critical } else { Level::Warning };
            match &alert.pipeline {
                Some(name) if !self.pipelines.is_empty() && !self.pipelines.contains(name) => {}
                Some(name) => problems.push((level, format!("{}: {}", plain(name), plain(&alert.text)))),
                None => problems.push((level, plain(&alert.text))),
            }
        }
        let Some(worst) = problems.iter().map(|(level, _)| *level).max() else {
            let working =
                if self.pipelines.is_empty() { overview.pipelines.len() } else { self.pipelines.len() };
            let verb = if working == 1 { "works" } else { "work" };
            return (Level::Ok, format!("{} {verb}", count(working as u64, "pipeline")));
        };
        let texts: Vec<_> = problems.into_iter().map(|(_, text)| text).collect();
        // Monitoring systems treat anything after a `|` as performance data.
        (worst, texts.join("; ").replace('|', "¦"))
    }
}

#[cfg(test)]
mod tests {
    use disruptor_client::api::{Alert, build};

    use super::super::metrics::tests::overview;
    use super::*;

    fn check(pipelines: &[&str]) -> Check {
        Check {
            pipelines: pipelines.iter().map(|&name| name.to_owned()).collect(),
            limits: Limits::default(),
        }
    }

    #[test]
    fn the_worst_alert_of_the_named_pipelines_and_the_server_decides() {
        let mut overview = overview(1);
        let slow = (Level::Warning, "orders: notify is slow\\u{1b}[2J".to_owned());
        assert_eq!(check(&[]).summarize(&overview, &[]), slow);
        assert_eq!(check(&["archive"]).summarize(&overview, &[]), (Level::Ok, "1 pipeline works".to_owned()));
        assert_eq!(check(&["ticks"]).summarize(&overview, &["ticks"]).0, Level::Critical);
        // An alert of an unknown kind must be reported too.
        overview
            .alerts
            .insert(0, build!(Alert { level: AlertLevel::Critical, text: "no memory".to_owned() }));
        assert_eq!(check(&["archive"]).summarize(&overview, &[]), (Level::Critical, "no memory".to_owned()));
        overview.alerts.clear();
        assert_eq!(check(&[]).summarize(&overview, &[]), (Level::Ok, "2 pipelines work".to_owned()));
    }
}
