//! Counts the instructions of the hot path. Each bench runs in its own process, under valgrind.
//!
//! Timings vary from run to run, but instruction counts are repeatable as long as no thread waits. To avoid
//! waiting, the ring has room for all events, a stage starts only after its upstream stages have finished,
//! and every poll finds an event. `instructions::MEASURES` defines how each bench is counted.

#![forbid(unsafe_code)]

mod polling;
mod publishing;
mod stages;

use gungraun::{Callgrind, EntryPoint, LibraryBenchmarkConfig, main};
use polling::pollers;
use publishing::producers;
use stages::loops;

/// Runs `work`. If the bench uses [`calls`], only these instructions are counted.
#[inline(never)]
fn counted<R>(work: impl FnOnce() -> R) -> R {
    work()
}

/// Counts only what [`counted`] runs.
fn calls() -> LibraryBenchmarkConfig {
    callgrind(EntryPoint::Custom("*hot_path::counted*".to_owned()))
}

/// Counts everything, with a separate count for each thread.
fn threads() -> LibraryBenchmarkConfig {
    callgrind(EntryPoint::None)
}

fn callgrind(entry: EntryPoint) -> LibraryBenchmarkConfig {
    let mut callgrind = Callgrind::with_args(["--cache-sim=no", "--separate-threads=yes"]);
    callgrind.entry_point(entry);
    let mut config = LibraryBenchmarkConfig::default();
    config.tool(callgrind);
    config
}

main!(library_benchmark_groups = [producers, loops, pollers]);
