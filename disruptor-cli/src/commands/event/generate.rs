//! `disruptor event generate`: sample events.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::failure::Result;
use crate::output::{Format, show};

/// The time between two requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of events per request.
const MAX_REQUEST_EVENTS: u64 = 10_000;

/// Publish sample events at a steady rate
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor event generate orders --rate 100             until Ctrl-C
  disruptor event generate orders --count 1000 --rate 500")]
pub(crate) struct Generate {
    /// The pipeline's name
    pipeline: String,
    /// Events per second
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// The number of events [default: unlimited, until you stop the command]
    #[arg(long)]
    count: Option<u64>,
}

impl Generate {
    pub(super) fn run(self, client: &Client, format: Format) -> Result {
        let pipeline = client.pipeline(&self.pipeline);
        let count = self.count.unwrap_or(u64::MAX);
        let (begun, mut sent, mut last) = (Instant::now(), 0, Value::Null);
        while sent < count {
            // The first event is due immediately.
            let due = (begun.elapsed().as_secs_f64() * f64::from(self.rate)) as u64 + 1;
            let end = due.min(count).min(sent + MAX_REQUEST_EVENTS);
            if end == sent {
                thread::sleep(REQUEST_INTERVAL.min(Duration::from_secs_f64(1.0 / f64::from(self.rate))));
                continue;
            }
            let lines: String = (sent..end)
                .map(|number| {
                    // Prices oscillate, so that a filter passes some events and drops others.
                    let price = 100.0 + ((number as f64 / 10.0).sin() * 1000.0).round() / 100.0;
                    format!("{}\n", json!({"number": number, "price": price, "quantity": number % 10}))
                })
                .collect();
            let published = pipeline.message().publish_lines(lines.as_bytes())?;
            (sent, last) = (end, Value::from(published.sequence));
            thread::sleep(REQUEST_INTERVAL);
        }
        show(format, json!({"sequence": last, "events": sent}), &["sequence", "events"])
    }
}
