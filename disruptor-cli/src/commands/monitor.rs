//! `disruptor monitor`: metrics and alert changes as lines, for logs and scripts.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::metrics::{Metrics, Sampler, ShownAlert};
use super::overview::Limits;
use crate::arguments::Shared;
use crate::client::{self, Client};
use crate::failure::{Code, CommandError, Result};
use crate::output::{Format, duration, heading, plain, short, write_data, write_item};

/// Print metrics or alert changes as lines, for logs and scripts
///
/// `disruptor top` shows the same data in a full-screen view.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor monitor system                     a line each second for the whole server
  disruptor monitor pipeline orders -n 10      ten samples of each stage
  disruptor monitor watch >> changes.log       a line when a stage slows, stalls or recovers")]
pub(crate) struct Monitor {
    #[command(subcommand)]
    what: What,
    /// The time between samples, in seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 1.0)]
    interval: f64,
    /// Stop after this many samples
    #[arg(long, short = 'n', global = true)]
    limit: Option<u64>,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Print server-wide metrics: throughput, requests, backlog
    System,
    /// Print the metrics of each stage of a pipeline
    Pipeline {
        /// The pipeline's name
        name: String,
    },
    /// Print a line whenever an alert is raised or cleared
    Watch,
    /// Write the server's metrics to a file, as BadBatch does
    #[command(hide = true)]
    Export {
        file: PathBuf,
        #[arg(long, short, default_value = "json", value_parser = ["json", "yaml", "csv", "prometheus"])]
        format: String,
    },
}

/// The fields of a line, each with the width of its column.
type Columns = &'static [(&'static str, usize)];

const SYSTEM: Columns = &[
    ("time", 20),
    ("pipelines", 9),
    ("events_per_second", 8),
    ("requests_per_second", 10),
    ("errors_per_second", 8),
    ("backlog", 9),
    ("latency", 8),
    ("attention", 9),
];

const STAGES: Columns = &[
    ("time", 20),
    ("stage", 20),
    ("events_per_second", 8),
    ("backlog", 9),
    ("latency", 8),
    ("failed", 8),
    ("problem", 0),
];

const CHANGES: Columns = &[("time", 20), ("state", 11), ("subject", 24), ("problem", 0)];

impl Monitor {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        if !(0.1..=3600.0).contains(&self.interval) {
            return Err(CommandError::usage("`--interval` must be from 0.1 to 3600 seconds"));
        }
        if let What::Export { file, format } = &self.what {
            return export(&client::connect(shared)?, file, format);
        }
        client::connect(shared)?.version()?;
        // A monitor keeps running while the server restarts.
        let client = client::connect_with_retries(shared, Duration::MAX)?;
        let mut sampler = Sampler::default();
        let mut printer = Printer { format: shared.output, has_begun: false };
        let mut requests = [0.0; 2];
        let first = sampler.add(self.limits.ask(&client)?);
        if let What::Pipeline { name } = &self.what
            && !first.pipelines.iter().any(|it| it.line.name == *name)
        {
            // Request the pipeline just to get the server's error, which suggests similar names.
            client.pipeline(name).get()?;
        }
        if let What::System = self.what {
            requests = count_requests(&client.metrics()?);
        }
        let mut alerts = BTreeMap::new();
        for _ in 0..self.limit.unwrap_or(u64::MAX) {
            thread::sleep(Duration::from_secs_f64(self.interval));
            let metrics = sampler.add(self.limits.ask(&client)?);
            match &self.what {
                What::System => {
                    let now = count_requests(&client.metrics()?);
                    // Subtract the monitor's own two requests from the request rate.
                    let rates = [(0, 2.0), (1, 0.0)]
                        .map(|(index, own)| (now[index] - requests[index] - own).max(0.0) / self.interval);
                    requests = now;
                    printer.print(SYSTEM, system(&metrics, rates))?;
                }
                What::Pipeline { name } => {
                    let pipeline = metrics.pipelines.iter().find(|it| it.line.name == *name);
                    let missing = || CommandError::new(Code::Missing, format!("`{name}` was deleted"));
                    for (stage, line) in pipeline.ok_or_else(missing)?.lines() {
                        let row = json!({
                            "stage": stage, "events_per_second": line.rate, "backlog": line.backlog,
                            "latency": line.latency, "failed": line.failed,
                            "problem": line.problem.as_ref().map(|problem| &problem.text),
                        });
                        printer.print(STAGES, row)?;
                    }
                }
                What::Export { .. } => unreachable!("an export takes no samples"),
                What::Watch => {
                    for change in changes(&mut alerts, &metrics) {
                        printer.print(CHANGES, change)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Writes each series of the server's metrics with its value.
fn export(client: &Client, path: &Path, format: &str) -> Result {
    let (metrics, mut text) = (client.metrics()?, Vec::new());
    let series =
        metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    match format {
        "prometheus" => text.extend(metrics.bytes()),
        "csv" => {
            writeln!(text, "metric,value")?;
            for (name, value) in series {
                writeln!(text, "\"{}\",{value}", name.replace('"', "\"\""))?;
            }
        }
        _ => {
            let values: BTreeMap<_, _> =
                series.map(|(name, value)| (name, value.parse::<f64>().ok())).collect();
            write_data(&mut text, if format == "yaml" { Format::Yaml } else { Format::Json }, &values)?;
        }
    }
    std::fs::write(path, text)
        .map_err(|error| CommandError::usage(format!("cannot write {}: {error}", path.display())))
}

/// Returns the number of requests that the server has handled, and how many of them failed.
fn count_requests(metrics: &str) -> [f64; 2] {
    let mut counts = [0.0; 2];
    for line in metrics.lines() {
        let Some(rest) = line.strip_prefix("disruptor_http_answers_total{status=\"") else { continue };
        let count = rest.rsplit(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0.0);
        counts[0] += count;
        counts[1] += if rest.starts_with(['4', '5']) { count } else { 0.0 };
    }
    counts
}

fn system(metrics: &Metrics, [requests, errors]: [f64; 2]) -> Value {
    let lines = || metrics.pipelines.iter().map(|it| &it.line);
    let latency = lines().filter_map(|line| line.latency).fold(0.0, f64::max);
    json!({
        "pipelines": metrics.count(),
        "events_per_second": lines().map(|line| line.rate).sum::<f64>(),
        "requests_per_second": requests,
        "errors_per_second": errors,
        "backlog": lines().map(|line| line.backlog).sum::<u64>(),
        "latency": (latency > 0.0).then_some(latency),
        "attention": alerts_by_subject(metrics).len(),
    })
}

/// Returns the alerts by subject: `orders` or `orders/notify`.
fn alerts_by_subject(metrics: &Metrics) -> BTreeMap<String, ShownAlert> {
    let mut alerts = BTreeMap::new();
    for pipeline in &metrics.pipelines {
        let name = &pipeline.line.name;
        for (stage, line) in pipeline.lines() {
            if let Some(problem) = &line.problem {
                let subject = stage.map_or(name.clone(), |stage| format!("{name}/{stage}"));
                alerts.insert(subject, problem.clone());
            }
        }
    }
    alerts
}

/// Returns a row for each alert that was raised or cleared.
fn changes(before: &mut BTreeMap<String, ShownAlert>, metrics: &Metrics) -> Vec<Value> {
    let now = alerts_by_subject(metrics);
    let mut rows = vec![];
    for (subject, ShownAlert { kind, text, .. }) in &now {
        if before.get(subject).is_none_or(|it| it.kind != *kind) {
            rows.push(json!({"state": kind, "subject": subject, "problem": text}));
        }
    }
    for subject in before.keys().filter(|subject| !now.contains_key(*subject)) {
        rows.push(json!({"state": "well", "subject": subject, "problem": "it has recovered"}));
    }
    *before = now;
    rows
}

/// Prints rows as they arrive, with a header before the first.
struct Printer {
    format: Format,
    has_begun: bool,
}

impl Printer {
    fn print(&mut self, columns: Columns, mut row: Value) -> Result {
        let mut out = io::stdout().lock();
        row["time"] = humantime::format_rfc3339_seconds(SystemTime::now()).to_string().into();
        if self.format.is_data() {
            return write_item(&mut out, self.format, &row);
        }
        let mut line = |cell: &dyn Fn(&str) -> String| {
            let cells = columns.iter().map(|(name, width)| format!("{:width$}", cell(name)));
            writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())
        };
        if !std::mem::replace(&mut self.has_begun, true) {
            line(&heading)?;
        }
        line(&|name| match &row[name] {
            Value::String(text) => plain(text),
            Value::Number(number) if name == "latency" => duration(number.as_f64().unwrap_or(0.0)),
            Value::Number(number) => short(number.as_f64().unwrap_or(0.0)),
            _ => "-".to_owned(),
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::tests::slow_metrics;
    use super::*;

    #[test]
    fn a_change_is_told_once_and_its_end_too() {
        let (mut before, slow) = (BTreeMap::new(), slow_metrics());
        let begun = changes(&mut before, &slow);
        assert_eq!(
            (begun.len(), &begun[0]["subject"], &begun[0]["state"]),
            (1, &json!("orders/notify"), &json!("slow"))
        );
        assert_eq!(changes(&mut before, &slow), [] as [Value; 0]);
        assert_eq!(changes(&mut before, &Metrics::default())[0]["state"], "well");
    }

    #[test]
    fn errors_are_counted_among_the_requests() {
        let line = |status, count| format!("disruptor_http_answers_total{{status=\"{status}\"}} {count}\n");
        assert_eq!(count_requests(&(line("2xx", 7) + &line("4xx", 2))), [9.0, 2.0]);
    }
}
