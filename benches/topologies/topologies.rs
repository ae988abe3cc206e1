//! Measures the ring's topologies: `cargo bench`, or `cargo bench -- diamond` for one of them.
//!
//! An iteration is a whole run, and its result is checked. It is timed from the first publication until the
//! last stage has handled the last event, so starting the threads doesn't count.
#![expect(dead_code, reason = "the example `throughput` has more topologies")]

#[path = "../../examples/throughput/checked.rs"]
mod checked;
#[path = "../../examples/throughput/numbers.rs"]
mod numbers;
#[path = "../../examples/throughput/topologies.rs"]
mod topologies;
#[path = "../../examples/throughput/work.rs"]
mod work;

use criterion::{Criterion, SamplingMode, Throughput};
use disruptor_pipeline::wait::Yielding;

/// With more threads than cores, a shorter run would mostly measure the scheduler.
const EVENTS_PER_RUN: i64 = 10_000_000;

type Run = fn(i64, Yielding) -> checked::Outcome;

const TOPOLOGIES: [(&str, Run); 4] = [
    ("unicast", topologies::unicast::<1, _>),
    ("sequencer", topologies::sequencer::<1, _>),
    ("pipeline", topologies::pipeline),
    ("diamond", topologies::diamond),
];

fn main() {
    let mut criterion = Criterion::default().sample_size(20).configure_from_args();
    let mut group = criterion.benchmark_group("topologies");
    group.throughput(Throughput::Elements(EVENTS_PER_RUN as u64)).sampling_mode(SamplingMode::Flat);
    for (name, run) in TOPOLOGIES {
        let timed = |_| run(EVENTS_PER_RUN, Yielding::default()).expect("the stages' result is right");
        group.bench_function(name, |bencher| bencher.iter_custom(|runs| (0..runs).map(timed).sum()));
    }
    group.finish();
    criterion.final_summary();
}
