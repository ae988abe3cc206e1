//! Delivery latency to an agent at a steady rate, compared with a stage of a declared pipeline.

use std::error::Error;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use disruptor_engine::{Agent, AgentOptions, BoxError, Context, Engine};
use disruptor_runtime::dynamic::{Builder, Stage};
use disruptor_runtime::{Handler, HandlerResult, Sequence};
use hdrhistogram::Histogram;

use crate::contenders::Trade;

const RATE: u64 = 1_000_000;
const MESSAGES: u64 = 1_000_000;

/// Records the age of each message.
struct Ages {
    started: Instant,
    ages: Histogram<u64>,
    report: Sender<Histogram<u64>>,
}

impl Ages {
    fn new(started: Instant, report: &Sender<Histogram<u64>>) -> Self {
        Self { started, ages: Histogram::new(3).expect("valid"), report: report.clone() }
    }

    fn record(&mut self, trade: &Trade) {
        self.ages.saturating_record(nanos(self.started).saturating_sub(trade.sent));
    }
}

impl Agent<Trade> for Ages {
    fn handle(&mut self, trade: &Trade, _: &mut Context<'_, Trade>) -> Result<(), BoxError> {
        self.record(trade);
        Ok(())
    }
}

impl Handler<Trade> for Ages {
    fn on_event(&mut self, trade: &Trade, _: Sequence, _: bool) -> HandlerResult {
        self.record(trade);
        Ok(())
    }
}

impl Drop for Ages {
    fn drop(&mut self) {
        let _ = self.report.send(std::mem::replace(&mut self.ages, Histogram::new(3).expect("valid")));
    }
}

fn nanos(started: Instant) -> u64 {
    started.elapsed().as_nanos() as u64
}

/// Publishes messages at the given rate. Each carries its scheduled send time, so that a late publisher adds
/// to the latency.
fn offer(started: Instant, mut publish: impl FnMut(Trade)) {
    let begun = nanos(started);
    for number in 0..MESSAGES {
        let sent = begun + number * (1_000_000_000 / RATE);
        while nanos(started) < sent {
            std::hint::spin_loop();
        }
        publish(Trade { sent, ..Trade::default() });
    }
}

fn agent(report: Sender<Histogram<u64>>) -> Result<(), Box<dyn Error>> {
    let started = Instant::now();
    let make = move || Ages::new(started, &report);
    let mut engine = Engine::builder().agent(AgentOptions::new("ages", make)).start()?;
    let mut publisher = engine.publisher();
    offer(started, |trade| {
        let _ = publisher.publish(trade).expect("open");
    });
    Ok(engine.stop(Duration::from_secs(10))?)
}

fn stage(report: Sender<Histogram<u64>>) -> Result<(), Box<dyn Error>> {
    let started = Instant::now();
    let mut builder = Builder::multi(1 << 13, Trade::default);
    builder.handle_events_with([Stage::new("ages", Ages::new(started, &report))]);
    let (mut producer, running) = builder.build()?.spawn()?;
    offer(started, |trade| {
        producer.publish(|slot| *slot = trade).expect("open");
    });
    drop(producer);
    drop(running.join()?);
    Ok(())
}

type Measure = fn(Sender<Histogram<u64>>) -> Result<(), Box<dyn Error>>;

/// Prints the percentiles, both as the median over all rounds and for the best round.
pub(crate) fn measure(rounds: usize) -> Result<(), Box<dyn Error>> {
    println!("latency at {} M messages a second, µs: median of the rounds, best", RATE / 1_000_000);
    let contenders: [(&str, Measure); 2] = [("pipeline of `Builder`", stage), ("agents in memory", agent)];
    let mut found = vec![Vec::new(); contenders.len()];
    for _ in 0..rounds {
        for ((_, run), found) in contenders.iter().zip(&mut found) {
            let (report, reports) = channel();
            run(report)?;
            let ages = reports.recv()?;
            found.push([0.5, 0.99, 0.999].map(|quantile| ages.value_at_quantile(quantile) as f64 / 1e3));
        }
    }
    for ((name, _), found) in contenders.iter().zip(&found) {
        print!("  {name:24}");
        for (index, quantile) in ["p50", "p99", "p99.9"].iter().enumerate() {
            let values: Vec<f64> = found.iter().map(|round: &[f64; 3]| round[index]).collect();
            let best = values.iter().copied().fold(f64::INFINITY, f64::min);
            print!("  {quantile} {:.2}, {best:.2}", crate::median(values));
        }
        println!();
    }
    Ok(())
}
