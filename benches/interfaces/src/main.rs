//! Sets each interface beside its floor or its nearest peer, at one size and at ten times that.
//!
//! `interfaces [DIRECTORY [ROUNDS [ONLY]]]`, where `ONLY` is a part of the rows' names. The rows of Python
//! and TypeScript need what `ci/setup --slow` installs.

mod bank;
mod in_process;
mod rings;
mod server;

use std::path::Path;
use std::process::ExitCode;

use testkit::median;

type Outcome<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Works in this directory at this size, checks the results, and returns the seconds for each operation.
type Side = fn(&Path, usize) -> Outcome<f64>;

struct Row {
    name: &'static str,
    /// What the size counts, and its small value.
    size: (&'static str, usize),
    sides: [Side; 2],
}

const ROWS: &[Row] = &[
    Row {
        name: "query : durable call, server's CPU",
        size: ("in flight", 25),
        sides: [server::queries, server::calls],
    },
    Row {
        name: "call_async : send",
        size: ("in flight", 500),
        sides: [in_process::tasks, in_process::sends],
    },
    Row {
        name: "scheduled call : send",
        size: ("due", 10_000),
        sides: [in_process::scheduled, in_process::sends],
    },
    Row {
        name: "eight filters : one, CPU",
        size: ("events", 100_000),
        sides: [server::filters::<8>, server::filters::<1>],
    },
    Row {
        name: "pull and ack : without other leases, CPU",
        size: ("leases", 9_000),
        sides: [server::leases, |it, _| server::leases(it, 0)],
    },
    Row {
        name: "Python : plain socket, client's CPU",
        size: ("in flight", 500),
        sides: [server::python::<false>, server::python::<true>],
    },
    Row {
        name: "TypeScript : plain socket, client's CPU",
        size: ("in flight", 500),
        sides: [server::node::<false>, server::node::<true>],
    },
    Row {
        name: "async ring : tokio's mpsc",
        size: ("slots", 1_000),
        sides: [rings::tasks, rings::tokio_channel],
    },
    Row { name: "Builder : disruptor!", size: ("in a batch", 1), sides: [rings::built, rings::declared] },
    Row { name: "agents : Builder", size: ("receivers", 1), sides: [rings::agents, rings::receivers] },
    Row {
        name: "producers : crossbeam",
        size: ("producers", 2),
        sides: [rings::producers, rings::crossbeam],
    },
];

fn main() -> Outcome<ExitCode> {
    if std::env::var_os(server::SERVE).is_some() {
        return Ok(server::serve());
    }
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().unwrap_or_else(|| ".".to_owned());
    let rounds: usize = arguments.next().map_or(Ok(7), |rounds| rounds.parse())?;
    let only = arguments.next().unwrap_or_default();
    // Deleting files slows the disk down, so they all stay until the end.
    let scratch = tempfile::tempdir_in(directory)?;
    println!("{:44} {:>18} {:>10} {:>10} {:>6}", "", "size", "ns", "other's ns", "ratio");
    for Row { name, size: (unit, small), sides } in ROWS.iter().filter(|row| row.name.contains(&only)) {
        for size in [*small, 10 * small] {
            let mut times = [Vec::new(), Vec::new()];
            for side in (0..rounds).flat_map(|round| [round % 2, 1 - round % 2]) {
                times[side].push(1e9 * sides[side](&tempfile::tempdir_in(&scratch)?.keep(), size)?);
            }
            let ratio = median(times[0].iter().zip(&times[1]).map(|(ours, other)| ours / other).collect());
            let [ours, other] = times.map(median);
            println!("{name:44} {:>18} {ours:10.1} {other:10.1} {ratio:6.2}", format!("{size} {unit}"));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn check<T: PartialEq + std::fmt::Debug>(found: T, expected: T) -> Outcome<()> {
    if found == expected { Ok(()) } else { Err(format!("the result is {found:?}, not {expected:?}").into()) }
}
