//! `disruptor bench`: publishes at full speed, and reports rate and latency.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use disruptor_client::Definition;
use serde_json::{Value, json};

use crate::arguments::Shared;
use crate::client;
use crate::failure::{CommandError, Result};
use crate::output::{Format, duration, short, show};

const FIELDS: &[&str] =
    &["clients", "batch", "events", "events_per_second", "p50", "p99", "p99.9", "longest"];

/// Measure how fast a server stores events
///
/// Publishes to a temporary pipeline, which is deleted at the end. Latency is measured from sending a request
/// to the acknowledgement that its events are on disk.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  disruptor bench                              one client, one event at a time
  disruptor bench --clients 64                 many clients share each disk write
  disruptor bench --clients 4 --batch 1000     maximum throughput")]
pub(crate) struct Bench {
    /// The number of concurrent clients
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// The number of events per request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    batch: u32,
    /// The size of an event in bytes
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=1_000_000))]
    size: u32,
    /// How long to run, in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

impl Bench {
    pub(crate) fn run(self, shared: &Shared) -> Result {
        if !(0.1..=86_400.0).contains(&self.seconds) {
            return Err(CommandError::usage("`--seconds` must be from 0.1 to 86400"));
        }
        let client = client::connect(shared)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let name = format!("bench-{now}");
        client.create(&Definition::new(&name))?;
        let measured = self.measure(shared, &name);
        let deleted = client.pipeline(&name).delete();
        let (mut times, seconds) = measured?;
        deleted?;
        times.sort_unstable();
        let at = |part: f64| times[((times.len() - 1) as f64 * part) as usize].as_secs_f64();
        let events = times.len() as u64 * u64::from(self.batch);
        let (rate, times) = (events as f64 / seconds, [at(0.5), at(0.99), at(0.999), at(1.0)]);
        let for_people = shared.output == Format::Table;
        let time = |time: f64| if for_people { Value::from(duration(time)) } else { time.into() };
        let row = json!({
            "clients": self.clients,
            "batch": self.batch,
            "events": events,
            "events_per_second": if for_people { Value::from(short(rate)) } else { rate.into() },
            "p50": time(times[0]),
            "p99": time(times[1]),
            "p99.9": time(times[2]),
            "longest": time(times[3]),
        });
        show(shared.output, row, FIELDS)
    }

    /// Returns the latency of each request and the total duration, in seconds.
    fn measure(&self, shared: &Shared, name: &str) -> Result<(Vec<Duration>, f64)> {
        // `{"n":"…"}` adds eight bytes to the string.
        let event = json!({"n": "x".repeat(self.size as usize - 8)}).to_string() + "\n";
        let body = event.repeat(self.batch as usize);
        let begun = Instant::now();
        let ends = begun + Duration::from_secs_f64(self.seconds);
        let publish = || {
            let pipeline = client::connect(shared)?.pipeline(name);
            let mut times = vec![];
            while Instant::now() < ends {
                let sent = Instant::now();
                pipeline.message().publish_lines(body.as_bytes())?;
                times.push(sent.elapsed());
            }
            Ok::<_, CommandError>(times)
        };
        let results: Result<Vec<_>> = thread::scope(|scope| {
            let clients: Vec<_> = (0..self.clients).map(|_| scope.spawn(publish)).collect();
            clients.into_iter().map(|client| client.join().expect("it doesn't panic")).collect()
        });
        let seconds = begun.elapsed().as_secs_f64();
        let times = results?.concat();
        if times.is_empty() {
            return Err(CommandError::failed("no request completed in time").help("measure for longer"));
        }
        Ok((times, seconds))
    }
}
