//! `advice [ROUNDS [EVENTS]]` measures the benefit of each recommendation in `docs/operating/tuning.md` on
//! this machine.
//!
//! It alternates between pipelines with and without the advice, and checks every result. Each line shows the
//! speedup twice: as the ratio of the best times, and as the median of the per-round ratios. The advice helps
//! if both are above 1.

#[path = "../../../../../examples/throughput/numbers.rs"]
mod numbers;
mod pairs;

use std::process::ExitCode;
use std::time::Duration;

/// The result of a run: how long it took until all threads had ended, or what was wrong.
type Outcome = Result<Duration, String>;

/// A recommendation: its text, a run without the advice, and a run with it.
type Pair = (&'static str, fn(i64) -> Outcome, fn(i64) -> Outcome);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |place: usize, default: i64| match args.get(place) {
        Some(text) => text.replace('_', "").parse().ok().filter(|number| (1..=1 << 40).contains(number)),
        None => Some(default),
    };
    let (Some(rounds), Some(events), true) = (number(0, 7), number(1, 20_000_000), args.len() <= 2) else {
        eprintln!("advice: give up to two numbers above zero\nusage: advice [ROUNDS [EVENTS]]");
        return ExitCode::from(2);
    };
    println!("{events} events, {rounds} rounds; without / with it: best against best, median of the ratios");
    for (advice, without, with) in pairs::ALL {
        match compared(rounds, events, without, with) {
            Ok((best, median)) => println!("{advice:<60} {best:>6.2} {median:>6.2}"),
            Err(wrong) => {
                eprintln!("advice: {advice}: {wrong}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

/// Returns the speedup from the advice, both as the ratio of the best times and as the median of the
/// per-round ratios.
fn compared(
    rounds: i64,
    events: i64,
    without: fn(i64) -> Outcome,
    with: fn(i64) -> Outcome,
) -> Result<(f64, f64), String> {
    let (mut best, mut ratios) = ([f64::INFINITY; 2], Vec::new());
    for round in 0..rounds {
        let times = if round % 2 == 0 {
            [without(events)?, with(events)?]
        } else {
            let with = with(events)?;
            [without(events)?, with]
        };
        let times = times.map(|time| time.as_secs_f64());
        best = [best[0].min(times[0]), best[1].min(times[1])];
        ratios.push(times[0] / times[1]);
    }
    ratios.sort_by(f64::total_cmp);
    Ok((best[0] / best[1], ratios[ratios.len() / 2]))
}
