//! Compares the journal with okaywal, redb and the device itself, in interleaved rounds.
//!
//! ```text
//! cd benches/journal && cargo run --release -- [DIRECTORY [ROUNDS [ONLY]]]
//! ```
//!
//! `ONLY` filters measurements by a substring of their name. Rates are in M events/s with 128-byte events,
//! unless the name says otherwise. Direct writes to the device (`O_DIRECT`) use buffers in huge pages, as the
//! journal does.
//!
//! The last column shows how much CPU other processes used during the measurement. Under load, a thread that
//! sleeps in a sync is rescheduled late, by up to 4 ms on a non-preemptive kernel. Neither the device nor the
//! journal causes this delay. So compare the numbers that other processes hardly affect: the per-round ratios
//! (median and best), the best rates, and the CPU time per event.

mod device;
mod meter;
mod own;
mod peers;
mod stream;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meter::{Figure, Processors};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The event that measurements use by default.
const EVENT: [u8; 128] = [7; 128];

/// The number of events in a batch.
const BATCH: u64 = 1024;

/// The number of batches in flight when the ring is full.
const FLIGHT: u64 = 64;

/// How long a closed loop runs.
const SLICE: Duration = Duration::from_millis(500);

/// Runs a measurement in its own directory, and returns the result.
type Measure = fn(&Path) -> Outcome<Figure>;

/// The measurements and their names. The first measurement in a group is compared with the others.
const MEASURES: &[(&str, Measure)] = &[
    ("device: µs an fdatasync of 4 KiB", device::sync::<4096>),
    ("device: µs a write of 128 KiB and fdatasync", device::sync::<{ 128 << 10 }>),
    ("device: µs a write of 8 MiB and fdatasync", device::sync::<{ 8 << 20 }>),
    ("device: µs a durable write of 8 MiB, O_DIRECT", device::sync_direct),
    ("device: sequential write and one sync", device::write),
    ("device: writes of 1 MiB, O_DIRECT, two at a time", device::write_direct),
    ("a new journal: ms until it is open", own::opened),
    ("offered 1 M/s, sync a batch", own::offered),
    ("one batch of 1,024 in flight: this", own::one_in_flight),
    ("one batch of 1,024 in flight: this, keeps 64 MiB", own::one_in_flight_kept),
    ("one batch of 1,024 in flight: okaywal", peers::okaywal::<1>),
    ("one batch of 1,024 in flight: redb", peers::redb),
    ("64 batches in flight: this", own::ring_in_flight),
    ("64 batches in flight: this, keeps 64 MiB", own::ring_in_flight_kept),
    ("64 batches in flight: okaywal, 8 threads", peers::okaywal::<8>),
    ("64 batches in flight: okaywal, 64 threads", peers::okaywal::<64>),
    ("64 batches in flight: redb, 64 a transaction", peers::redb_grouped),
    ("64 batches in flight: redb, 1 of 64 durable", peers::redb_relaxed),
    ("sync none, 128 bytes", own::unsynced::<128>),
    ("sync none, 32 bytes", own::unsynced::<32>),
    ("replay", own::replay),
    ("stream: 64 batches of 1,024 in flight", stream::in_flight),
    ("stream: µs of a durable append, the journal alone", stream::append),
    ("stream: µs of a durable publication", stream::durable),
    ("stream: catching up, the journal's replay alone", stream::replayed),
    ("stream: catching up", stream::catch_up),
    ("stream: µs until a live consumer has a committed event", stream::live),
];

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().unwrap_or_else(|| ".".to_owned()));
    let rounds: usize = arguments.next().map_or(Ok(5), |rounds| rounds.parse())?;
    let only = arguments.next().unwrap_or_default();
    let scratch = tempfile::tempdir_in(directory)?;
    let measures: Vec<_> = MEASURES.iter().filter(|(name, _)| name.contains(&only)).collect();
    // For each measurement and round, the result and the share of CPU time that other processes used.
    let mut figures = vec![Vec::new(); measures.len()];
    for round in 0..rounds {
        for ((name, measure), figures) in measures.iter().zip(&mut figures) {
            let place = scratch.path().join(format!("{round}"));
            std::fs::create_dir(&place)?;
            let before = Processors::now()?;
            let figure = measure(&place).map_err(|error| format!("{name}: {error}"))?;
            figures.push((figure, before.others()?));
            std::fs::remove_dir_all(&place)?;
        }
    }
    let (processor, others) = ("ns of a processor", "others had");
    println!("{:<50} {:>9} {:>9} {:>9} {processor:>18} {others:>11}", "", "median", "lowest", "highest");
    for ((name, _), figures) in measures.iter().zip(&figures) {
        let others = median(figures.iter().map(|(_, others)| *others));
        let processor = median(figures.iter().map(|(figure, _)| figure.processor));
        let values = sorted(figures.iter().map(|(figure, _)| figure.value));
        println!(
            "{name:<50} {:>9.3} {:>9.3} {:>9.3} {processor:>18.0} {:>10.0}%",
            values[rounds / 2],
            values[0],
            values[rounds - 1],
            100.0 * others
        );
    }
    for flight in ["one batch of 1,024 in flight: ", "64 batches in flight: "] {
        let variants_of = |contender: &str| {
            let name = format!("{flight}{contender}");
            measures.iter().zip(&figures).filter(move |((other, _), _)| other.starts_with(&name))
        };
        for (((own, _), figures), peer) in
            variants_of("this").flat_map(|own| ["okaywal", "redb"].map(|peer| (own, peer)))
        {
            if variants_of(peer).next().is_none() {
                continue;
            }
            // In each round, compare with the peer's fastest variant.
            let rates = sorted((0..rounds).map(|round| {
                let best = variants_of(peer).map(|(_, figures)| figures[round].0.value).fold(0.0, f64::max);
                figures[round].0.value / best
            }));
            let processors = median((0..rounds).map(|round| {
                let best =
                    variants_of(peer).map(|(_, figures)| figures[round].0.processor).fold(f64::MAX, f64::min);
                best / figures[round].0.processor
            }));
            println!(
                "{own}, to {peer}: the rounds' ratios {:.1} (median), {:.1} to {:.1}; \
                 {processors:.1} by the processor",
                rates[rounds / 2],
                rates[0],
                rates[rounds - 1]
            );
        }
    }
    Ok(())
}

fn sorted(figures: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut figures: Vec<_> = figures.collect();
    figures.sort_by(f64::total_cmp);
    figures
}

fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let sorted = sorted(figures);
    sorted[sorted.len() / 2]
}
