//! Compares a declared service with the same handlers wired by hand from `disruptor!` and `Journal`, in
//! interleaved rounds.
//!
//! ```text
//! cd benches/service && cargo build --release
//! cargo run --release -- calls|snapshots [DIRECTORY [ROUNDS [SCALE]]]
//! ```
//!
//! Both sides use the same handlers, arrows, ring size and wait strategy, sync every batch, and deliver every
//! reply to the caller. Their replies must have the same checksum. `SCALE` multiplies all counts and
//! durations.

mod bank;
mod by_hand;
mod declared;

use std::error::Error;
use std::path::{Path, PathBuf};

use testkit::median;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The size of each ring, and the maximum number of calls in flight.
const WINDOW: usize = 1 << 16;

/// The number of calls in a batch.
const BATCH: usize = 1_024;

/// The time that a side took, in seconds, and the checksum of its results.
struct Run {
    seconds: f64,
    checksum: u64,
}

/// Makes this many calls in this directory.
type Side = fn(&Path, usize) -> Outcome<Run>;

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let part = arguments.next().unwrap_or_default();
    let directory = PathBuf::from(arguments.next().unwrap_or_else(|| ".".to_owned()));
    let rounds: usize = arguments.next().map_or(Ok(5), |rounds| rounds.parse())?;
    let scale: f64 = arguments.next().map_or(Ok(1.0), |scale| scale.parse())?;
    let (scratch, scaled) = (tempfile::tempdir_in(directory)?, |count: f64| (count * scale).ceil() as usize);
    let directory = scratch.path();
    match part.as_str() {
        "calls" => {
            println!("{:44} {:>10} {:>10}   service / by hand", "", "by hand", "service");
            let calls = scaled(4e6).next_multiple_of(BATCH);
            let rate = |run: &Run| calls as f64 / run.seconds / 1e6;
            let compare = |name, sides, calls, figure: &dyn Fn(&Run) -> f64| {
                print_rounds(name, rounds, |round| {
                    run_both(directory, sides, calls, round).map(|it| it.map(|it| figure(&it)))
                })
            };
            compare("in flight, batches of 1,024: M/s", [by_hand::batches, declared::batches], calls, &rate)?;
            compare("in flight, single sends: M/s", [by_hand::singles, declared::singles], calls, &rate)?;
            let sides = [by_hand::one_at_a_time, declared::one_at_a_time];
            compare("one call at a time: µs, p50", sides, scaled(500.0), &|run| run.seconds * 1e6)?;
            compare("recovery without a snapshot: M/s", [by_hand::recovery, declared::recovery], calls, &rate)
        }
        "snapshots" => declared::snapshots(directory, scaled(1e7), rounds),
        _ => Err("choose `calls` or `snapshots`".into()),
    }
}

/// Runs both sides once, each in a new directory. The side that goes first alternates.
fn run_both(directory: &Path, sides: [Side; 2], calls: usize, round: usize) -> Outcome<[Run; 2]> {
    let run = |side: usize| sides[side](tempfile::tempdir_in(directory)?.path(), calls);
    let mut runs = [run(round % 2)?, run(1 - round % 2)?];
    runs.rotate_left(round % 2);
    if runs[0].checksum != runs[1].checksum {
        return Err("the two sides computed different results".into());
    }
    Ok(runs)
}

/// Prints the median figure of each side, the median ratio, and each round's ratio.
fn print_rounds(name: &str, rounds: usize, round: impl FnMut(usize) -> Outcome<[f64; 2]>) -> Outcome<()> {
    let figures = (0..rounds).map(round).collect::<Outcome<Vec<_>>>()?;
    let [baseline, ours] = [0, 1].map(|side| median(figures.iter().map(|it| it[side]).collect()));
    let ratios: Vec<_> = figures.iter().map(|[baseline, ours]| ours / baseline).collect();
    println!("{name:44} {baseline:10.3} {ours:10.3}   {:.2} {ratios:.2?}", median(ratios.clone()));
    Ok(())
}
