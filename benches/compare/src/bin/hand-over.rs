//! `hand-over [ROUNDS]` prints the latencies of the waits that spin, and our ratios to the best peer.
//!
//! A figure is the median of the rounds' percentiles, and includes one read of the clock. A ratio is the median of
//! the rounds' ratios, to the peer with the lowest figure.

use std::error::Error;

use compare::latency::Latencies;
use compare::latency::hand_over::{PACES, Pace, SPINNERS, Team};

const PERCENTILES: [fn(&Latencies) -> f64; 2] = [p50, p99];

/// Some clocks have steps of 10 ns, a tenth of a hand-over. So this is the mean of the middle fifth.
fn p50(latencies: &Latencies) -> f64 {
    let middle = (40..=60).map(|percent| latencies.quantile(f64::from(percent) / 100.0) as f64);
    middle.sum::<f64>() / 21.0
}

fn p99(latencies: &Latencies) -> f64 {
    latencies.quantile(0.99) as f64
}

/// One percentile at one pace, for each contender and round.
struct Column(Vec<Vec<f64>>);

impl Column {
    fn figure(&self, contender: usize) -> f64 {
        median(self.0[contender].clone())
    }

    fn ratio_to_best_peer(&self, contender: usize) -> f64 {
        let peers = (0..SPINNERS.len()).filter(|index| SPINNERS[*index].team == Team::Peer);
        let best = peers.min_by(|one, other| self.figure(*one).total_cmp(&self.figure(*other)));
        let theirs = &self.0[best.expect("there are peers")];
        median(self.0[contender].iter().zip(theirs).map(|(own, theirs)| own / theirs).collect())
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn measure(pace: Pace, rounds: usize) -> Result<[Column; 2], String> {
    let mut columns = PERCENTILES.map(|_| Column(vec![Vec::new(); SPINNERS.len()]));
    for round in 0..rounds {
        for turn in 0..SPINNERS.len() {
            let contender = (round + turn) % SPINNERS.len();
            let latencies = (SPINNERS[contender].run)(pace)?;
            for (column, percentile) in columns.iter_mut().zip(PERCENTILES) {
                column.0[contender].push(percentile(&latencies));
            }
        }
    }
    Ok(columns)
}

fn main() -> Result<(), Box<dyn Error>> {
    let rounds: std::num::NonZero<usize> = std::env::args().nth(1).as_deref().unwrap_or("21").parse()?;
    let mut paces = Vec::new();
    for pace in PACES {
        paces.push(measure(pace, rounds.get())?);
    }
    let print_row = |name: &str, cell: &dyn Fn(&Column) -> String| {
        let cells =
            paces.iter().map(|[p50, p99]| format!("{:>18}", format!("{} / {}", cell(p50), cell(p99))));
        println!("{name:28}{}", cells.collect::<String>());
    };
    println!("{:28}{}", "p50 / p99 in ns", PACES.map(|pace| format!("{:>18}", pace.name)).concat());
    for (index, spinner) in SPINNERS.iter().enumerate() {
        print_row(spinner.name, &|column| format!("{:.0}", column.figure(index)));
    }
    for (index, spinner) in SPINNERS.iter().enumerate().filter(|(_, it)| it.team == Team::Own) {
        let name = format!("{} to the best", spinner.name);
        print_row(&name, &|column| format!("{:.2}", column.ratio_to_best_peer(index)));
    }
    Ok(())
}
