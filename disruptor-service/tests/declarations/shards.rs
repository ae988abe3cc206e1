//! Shards of plain stages and of stateful stages.

use std::collections::HashMap;

use disruptor_service::{Declaration, StageInfo, disruptor};

use super::{Job, Total, calls, directory};

fn split(raw: &u64, key: &mut u64, amount: &mut u64) {
    (*key, *amount) = (raw % 16, raw / 16);
}

disruptor! {
    struct Sharded;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    ring: 64;
    split(&raw, &mut key, &mut amount) = split;
    add(&amount, &mut result) { state: Total, shard: &key, name: "totals" };
    < journal -> [split; 2] -> [add; 3] >
}

#[test]
fn each_worker_keeps_its_keys_and_its_state_across_restarts() {
    let directory = directory();
    let start = || Sharded { add: Total(0) }.service();
    let service = start().start(&directory).unwrap();
    let totals = |service: &ShardedService| service.query_workers(|total: &Total| total.0).unwrap().value;
    // One call for each key shows the key's worker.
    let mut workers = HashMap::new();
    for key in 0..16 {
        let before = totals(&service);
        service.call(&(16 + key)).unwrap();
        workers.insert(key, totals(&service).iter().zip(before).position(|(now, then)| *now > then).unwrap());
    }
    let mut model = totals(&service);
    assert!(model.iter().all(|keys| *keys > 1) && model.iter().sum::<u64>() == 16, "{model:?}");
    service.stop().unwrap();
    for builder in [start(), start().ignore_snapshots()] {
        let service = builder.start(&directory).unwrap();
        let inputs: Vec<u64> = (0..500).map(|at| at * 37).collect();
        for (input, reply) in inputs.iter().zip(calls(&service, &inputs)) {
            let total = &mut model[workers[&(input % 16)]];
            *total += input / 16;
            assert_eq!(reply, *total);
        }
        assert_eq!(totals(&service), model);
    }
}

disruptor! {
    struct ByFunction;
    event: Job;
    input: raw: u64;
    reply: result: u64;
    echo(&raw, &mut result) = |raw, result| *result = *raw;
    add(&raw) { state: Total, shard: |job| (job.raw % 2).to_string() } = |total, raw| total.0 += raw;
    < journal -> echo -> [add; 8] >
}

#[test]
fn a_function_can_compute_the_key() {
    let directory = directory();
    let service = ByFunction { add: Total(0) }.service().start(&directory).unwrap();
    assert_eq!(calls(&service, &[1, 2, 3, 4]), [1, 2, 3, 4]);
    let mut totals = service.query_workers(|total: &Total| total.0).unwrap().value;
    totals.sort_unstable();
    assert_eq!(totals, [0, 0, 0, 0, 0, 0, 4, 6]);
}

#[test]
fn a_stateful_shard_names_its_key() {
    let keys = |stages: &[StageInfo]| stages.iter().map(|stage| stage.shard_key).collect::<Vec<_>>();
    assert_eq!(keys(<Sharded<()>>::STAGES), [None, Some("key")]);
    assert_eq!(keys(<ByFunction<()>>::STAGES), [None, Some("|job|(job.raw%2).to_string()")]);
}
