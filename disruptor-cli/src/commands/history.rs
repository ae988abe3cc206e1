//! `disruptor history`

use std::time::Duration;

use clap::Args;
use disruptor_client::api::Span;
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::client;
use crate::failure::Result;
use crate::output::{duration, short, show};

/// The number of points in table output, unless `--points` is given.
const TABLE_POINTS: u64 = 12;

const FIELDS: &[&str] =
    &["time", "pipeline", "stage", "events_per_second", "backlog", "latency_p99", "failed"];

/// Show throughput, backlog and latency over the last five minutes, hour or day
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor history                                all pipelines, in steps of five minutes
  disruptor history orders --day --points 24       each stage, hour by hour
  disruptor history orders -o json                 a list for each metric, with all points")]
pub(crate) struct History {
    /// Show each stage of this pipeline
    pipeline: Option<String>,
    /// Show the last day instead of the last hour
    #[arg(long)]
    day: bool,
    /// Show the last five minutes instead of the last hour
    #[arg(long, conflicts_with = "day")]
    five_minutes: bool,
    /// The maximum number of data points [default: 12 in a table, otherwise all]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    points: Option<u64>,
}

/// The metrics of a pipeline or a stage: rate, backlog, p99 and failures. Each metric has one value per time
/// step.
type Series<'a> = (&'a str, [&'a [Option<f32>]; 4]);

impl History {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        let (client, format) = (client::connect(shared)?, shared.output);
        let span = match (self.day, self.five_minutes) {
            (true, _) => Span::Day,
            (_, true) => Span::FiveMinutes,
            _ => Span::Hour,
        };
        let points = self.points.or((!format.is_data()).then_some(TABLE_POINTS));
        let (data, rows) = if let Some(name) = self.pipeline {
            let history = client.pipeline(name).history(span, points)?;
            let mut all: Vec<Series<'_>> = vec![("journal", [&history.published, &[], &[], &[]])];
            for it in &history.stages {
                all.push((&it.name, [&it.handled, &it.backlog, &it.latency_p99, &it.failed]));
            }
            (json!(history), rows("stage", &history.start, history.step, &all))
        } else {
            let history = client.history(span, points)?;
            let mut all: Vec<Series<'_>> = Vec::new();
            for it in &history.pipelines {
                all.push((&it.name, [&it.published, &it.backlog, &it.latency_p99, &it.failed]));
            }
            (json!(history), rows("pipeline", &history.start, history.step, &all))
        };
        if format.is_data() {
            return show(format, data, &[]);
        }
        if rows.is_empty() {
            anstream::eprintln!("no history yet: the server records a point every 10 s");
        }
        show(format, rows, FIELDS)
    }
}

/// Returns a row for each series and each recorded time step. The series' name goes into the column `column`.
fn rows(column: &str, start: &str, step_seconds: u64, all: &[Series<'_>]) -> Vec<Value> {
    let (start, mut rows) = (humantime::parse_rfc3339(start).ok(), Vec::new());
    for (name, metrics) in all {
        for step in 0..metrics[0].len() {
            let [rate, backlog, p99, failed] = metrics.map(|values| Some(f64::from((*values.get(step)?)?)));
            let Some(rate) = rate else { continue };
            let time = start.map(|start| start + Duration::from_secs(step as u64 * step_seconds));
            // A low rate must not be rounded to zero.
            let rate = if rate > 0.0 && rate < 10.0 { format!("{rate:.3}") } else { short(rate) };
            rows.push(json!({
                "time": time.map(|time| humantime::format_rfc3339_seconds(time).to_string()), column: name,
                "events_per_second": rate, "backlog": backlog.map(short),
                "latency_p99": p99.map(duration), "failed": failed.map(short),
            }));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recorded_steps_have_rows() {
        let series: Series<'_> =
            ("check", [&[None, Some(0.01)], &[None, Some(2500.0)], &[None, Some(0.25)], &[]]);
        let row = json!({
            "time": "2026-12-20T21:44:00Z", "stage": "check", "events_per_second": "0.010",
            "backlog": "2.5 k", "latency_p99": "250 ms", "failed": null,
        });
        assert_eq!(rows("stage", "2026-12-20T21:39:00Z", 300, &[series]), [row]);
    }
}
