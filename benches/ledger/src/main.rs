//! Compares `examples/ledger` with the same ledger on ultima_cluster, on one node and on three, in
//! interleaved rounds. Both sides sync before they reply, and apply a retried call only once.
//!
//! ```text
//! cargo build --release -p ledger
//! ci/nats cargo run --release --manifest-path benches/ledger/Cargo.toml -- \
//!   target/release/ledger [DIRECTORY [ROUNDS [SECONDS]]]
//! ```

mod load;
mod ours;
mod peer;
mod process;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testkit::median;

use load::Cluster;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The account that receives every transfer.
const PAYEE: &str = "ben";

/// The number of callers while the leader is killed.
const FAILOVER_CALLERS: usize = 16;

/// The results of all rounds. Each row has a name, and the figures of our side and of the peer.
#[derive(Default)]
struct Table(Vec<(String, [Vec<f64>; 2])>);

impl Table {
    fn add(&mut self, name: String, is_peer: bool, figure: f64) {
        let row = self.0.iter().position(|(known, _)| *known == name).unwrap_or_else(|| {
            self.0.push((name, Default::default()));
            self.0.len() - 1
        });
        self.0[row].1[usize::from(is_peer)].push(figure);
    }

    fn print(self) {
        println!("{:52} {:>32} {:>32}", "median (lowest to highest)", "disruptor", "ultima_cluster");
        for (name, sides) in self.0 {
            let [ours, peer] = sides.map(|mut figures| {
                figures.sort_by(f64::total_cmp);
                let Some((lowest, highest)) = figures.first().zip(figures.last()) else {
                    return String::new();
                };
                let digits = if *highest < 50.0 { 2 } else { 0 };
                format!("{:.digits$} ({lowest:.digits$} to {highest:.digits$})", median(figures.clone()))
            });
            println!("{name:52} {ours:>32} {peer:>32}");
        }
    }
}

fn main() -> Outcome<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let program = match arguments.as_slice() {
        [] => return Err("the first argument is the path of the program `ledger`".into()),
        [serve, config, gateways @ ..] if serve == peer::SERVE => {
            return peer::serve(config.as_ref(), gateways);
        }
        [program, ..] => Path::new(program).canonicalize().map_err(|error| format!("{program}: {error}"))?,
    };
    let parent = PathBuf::from(arguments.get(1).map_or(".", String::as_str)).canonicalize()?;
    let rounds: usize = arguments.get(2).map_or(Ok(5), |rounds| rounds.parse())?;
    let length = Duration::try_from_secs_f64(arguments.get(3).map_or(Ok(1.5), |seconds| seconds.parse())?)?;
    let (mut table, mut failures) = (Table::default(), 0);
    for round in 0..rounds {
        for nodes in [1, 3] {
            for is_peer in [round % 2 == 1, round % 2 == 0] {
                let directory = tempfile::tempdir_in(&parent)?;
                let program = (!is_peer).then_some(program.as_path());
                if let Err(error) = measure(program, directory.path(), nodes, length, &mut table) {
                    let (side, logs) = (if is_peer { "the peer" } else { "our side" }, directory.keep());
                    eprintln!("{side} failed on {nodes} nodes: {error}; the logs are in {}", logs.display());
                    failures += 1;
                }
            }
        }
    }
    table.print();
    let [ours, peer] = [ours::USER_CODE, peer::USER_CODE].map(lines_of_code);
    println!("{:52} {ours:>32} {peer:>32}", "lines of user code");
    if failures == 0 { Ok(()) } else { Err(format!("{failures} runs failed").into()) }
}

/// Runs one round of one side. `program` is our ledger, or `None` for the peer.
fn measure(
    program: Option<&Path>,
    directory: &Path,
    nodes: usize,
    length: Duration,
    table: &mut Table,
) -> Outcome<()> {
    let (size, is_peer) = (if nodes == 1 { "one node" } else { "three nodes" }, program.is_none());
    let mut cluster: Box<dyn Cluster> = match program {
        Some(program) => Box::new(ours::Ours::start(program, directory, nodes)?),
        None => Box::new(peer::Peer::start(directory, nodes, nodes > 1)?),
    };
    for (load, count) in [("1 caller", 1), ("64 callers", 64)] {
        let callers = cluster.callers(count)?;
        let figures = load::speed(&mut *cluster, callers, length)?;
        for (unit, figure) in ["calls/s", "p50, ms", "p99, ms"].into_iter().zip(figures) {
            table.add(format!("{size}, {load}: {unit}"), is_peer, figure);
        }
    }
    if nodes > 1 {
        if is_peer {
            // The peer fails over fastest with its default election timeout.
            drop(cluster);
            cluster = Box::new(peer::Peer::start(&directory.join("failover"), nodes, false)?);
        }
        let callers = cluster.callers(FAILOVER_CALLERS)?;
        table.add(
            format!("{size}: SIGKILL to the next reply, ms"),
            is_peer,
            load::failover(&mut *cluster, callers)?,
        );
    }
    Ok(())
}

/// Counts the lines before a file's tests, without comments and empty lines.
fn lines_of_code(source: &str) -> usize {
    let lines = source.lines().map(str::trim).take_while(|line| *line != "#[cfg(test)]");
    lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count()
}
