//! Compares the server with a hand-written reference and with Redis Streams, in interleaved rounds.
//!
//! ```text
//! cd benches/server && cargo build --release
//! cargo run --release -- [DIRECTORY [ROUNDS [ONLY]]]
//! ```
//!
//! `ONLY` filters measurements by a substring of their name. Servers, clients and readers all share the same
//! CPUs. An event has 128 bytes of JSON, and is on disk when it is acknowledged. The output shows each
//! round's ratio, followed by the median ratio. The Redis column stays empty unless `redis-server` is
//! installed.

mod load;
mod target;

use std::error::Error;
use std::path::PathBuf;

use target::{Kind, Target};
use testkit::median;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Returns a result for a server.
type Measure = fn(&Target) -> Outcome<Option<f64>>;

const MEASURES: &[(&str, Measure)] = &[
    ("idle: MiB", load::memory),
    ("idle: % of a processor", load::processor),
    ("one client, durable publish: ms, p50", load::one_client),
    ("64 clients, one event each: k/s", load::many_clients),
    ("batches of 1,000 from 4 clients: k/s", load::batches),
    ("one NDJSON stream: M/s", load::one_stream),
    ("live reader at 10,000/s: ms, p50", load::live_median),
    ("live reader at 10,000/s: ms, p99", load::live_late),
    ("live reader, no pauses of the machine: p99", load::live_late_without_pauses),
    ("replay of 1 M events: M/s", load::replay),
];

const KINDS: [Kind; 3] = [Kind::Reference, Kind::Redis, Kind::Ours];

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().unwrap_or_else(|| ".".to_owned()));
    let rounds: usize = arguments.next().map_or(Ok(5), |rounds| rounds.parse())?;
    let only = arguments.next().unwrap_or_default();
    let scratch = tempfile::tempdir_in(&directory)?;
    let mut targets = Vec::new();
    for kind in KINDS {
        match Target::start(kind, &scratch.path().join(format!("{kind:?}"))) {
            Ok(target) => targets.push(target),
            Err(error) => eprintln!("{kind:?} is left out: {error}"),
        }
    }
    println!("{:40} {:>10} {:>10} {:>10}   ours / reference, / Redis", "", "reference", "Redis", "ours");
    let mut is_filled = false;
    for (name, measure) in MEASURES.iter().filter(|(name, _)| name.contains(&only)) {
        if !is_filled && !name.starts_with("idle") {
            targets.iter().try_for_each(load::fill)?;
            is_filled = true;
        }
        // A row for each server, and a column for each round.
        let mut figures = [const { Vec::new() }; KINDS.len()];
        for round in 0..if name.starts_with("idle") { 1 } else { rounds } {
            for index in 0..targets.len() {
                let target = &targets[(index + round) % targets.len()];
                let figure =
                    measure(target).map_err(|error| format!("{:?}, {name}: {error}", target.kind))?;
                figures[target.kind as usize].extend(figure);
            }
        }
        let [reference, redis, ours] = figures;
        let ratio = |to: &[f64]| median(ours.iter().zip(to).map(|(ours, to)| ours / to).collect());
        let (to_reference, to_redis) = (ratio(&reference), ratio(&redis));
        let [reference, redis, ours] = [reference, redis, ours].map(median);
        println!("{name:40} {reference:10.3} {redis:10.3} {ours:10.3}   {to_reference:.2}, {to_redis:.2}");
    }
    Ok(())
}
