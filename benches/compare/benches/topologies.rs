//! Benchmarks all shapes, one group per shape: `cargo bench --bench topologies`. Add `-- SHAPE/` to select
//! one shape.
//!
//! An iteration is a run with a fixed number of events. It is timed from the first publication until the last
//! stage has handled the last event, so thread startup is excluded. On a machine with few cores, earlier runs
//! in the same process can slow down later runs. On such a machine, compare contenders by running them
//! alternately in separate processes.

use std::time::Duration;

use compare::{CONTENDERS, Shape};
use criterion::{Criterion, SamplingMode, Throughput, criterion_group, criterion_main};

fn topologies(criterion: &mut Criterion) {
    for shape in Shape::ALL {
        let events: i64 = 300_000;
        let mut group = criterion.benchmark_group(shape.name());
        group
            .throughput(Throughput::Elements(events as u64))
            .sampling_mode(SamplingMode::Flat)
            .sample_size(10)
            .warm_up_time(Duration::from_millis(300))
            .measurement_time(Duration::from_secs(2));
        for contender in CONTENDERS.iter().filter(|contender| contender.shapes.contains(&shape)) {
            group.bench_function(contender.name, |bencher| {
                bencher.iter_custom(|runs| {
                    let run = |_| compare::run(contender.name, shape, events, None).expect("a right result");
                    (0..runs).map(run).sum()
                });
            });
        }
        group.finish();
    }
}

criterion_group!(benches, topologies);
criterion_main!(benches);
