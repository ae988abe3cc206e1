//! Counts the allocations, syncs and wake-ups of calls to a service, and compares them with `limits.rs`.
//! `cargo test --test costs -- --nocapture` prints the counts.
#![cfg(target_os = "linux")]

mod callers;
mod counters;
mod limits;
mod service;

use std::time::Instant;

use disruptor_engine::Stream;
use testkit::Patience;

use callers::{Caller, InProcess, Polled, Remote};
use limits::{PER_RUN, PER_TICK, PerBatch, TICK_MILLIS, WAKE_UPS_PER_READ};

/// The caller starts `in_flight` calls and waits for their replies, `rounds` times.
#[derive(Clone, Copy)]
struct Load {
    in_flight: usize,
    rounds: u64,
    /// The most batches that a round may need.
    batches_per_round: u64,
}

/// In the order of [`limits::Limits`].
const LOADS: [Load; 2] = [
    Load { in_flight: 1, rounds: 2_000, batches_per_round: 1 },
    // One batch goes to the sync that is held back. All other calls arrive meanwhile, and share the next.
    Load { in_flight: 500, rounds: 20, batches_per_round: 2 },
];

/// What happened in one run.
#[derive(Debug)]
struct Counts {
    calls: u64,
    batches: u64,
    reads: u64,
    ticks: u64,
    allocations: u64,
    syncs: u64,
    wake_ups: u64,
}

fn call(caller: &mut dyn Caller, log: &Stream, Load { in_flight, rounds, .. }: Load) {
    for _ in 0..rounds {
        if in_flight == 1 {
            caller.send(1);
        } else {
            // Otherwise the scheduler could give each call a batch of its own.
            let _held = counters::hold_syncs();
            let (end, mut patience) = (log.next_sequence() + in_flight as i64, Patience::default());
            caller.send(in_flight);
            while log.next_sequence() < end {
                patience.check("the log to accept all calls during one sync");
                // A sleep would be counted.
                std::thread::yield_now();
            }
        }
        caller.wait();
    }
}

fn count(caller: &mut dyn Caller, log: &Stream, load: Load) -> Counts {
    // Buffers and rings grow to their steady size in a warm-up.
    call(caller, log, Load { rounds: load.rounds / 4, ..load });
    let counters =
        || [counters::reads, counters::allocations, counters::syncs, counters::wake_ups].map(|it| it());
    let (started, before) = (Instant::now(), counters());
    call(caller, log, load);
    let after = counters();
    let [reads, allocations, syncs, wake_ups] = std::array::from_fn(|index| after[index] - before[index]);
    let ticks = started.elapsed().as_millis() as u64 / TICK_MILLIS + 1;
    let (calls, batches) = (load.rounds * load.in_flight as u64, load.rounds * load.batches_per_round);
    Counts { calls, batches, reads, ticks, allocations, syncs, wake_ups }
}

/// Describes each count that is above its limit.
fn excesses(counts: &Counts, per_batch: PerBatch) -> Vec<String> {
    let allowed = |batch: u64, tick: u64, run: u64| batch * counts.batches + tick * counts.ticks + run;
    let allocations = allowed(per_batch.allocations, PER_TICK.allocations, PER_RUN.allocations);
    let wake_ups = allowed(per_batch.wake_ups, PER_TICK.wake_ups, PER_RUN.wake_ups);
    let checks = [
        ("allocations", counts.allocations, allocations),
        ("syncs", counts.syncs, allowed(1, PER_TICK.syncs, PER_RUN.syncs)),
        ("wake-ups", counts.wake_ups, wake_ups + WAKE_UPS_PER_READ * counts.reads),
    ];
    let exceeded = checks.into_iter().filter(|(_, counted, allowed)| counted > allowed);
    exceeded.map(|(what, counted, allowed)| format!("{counted} {what}, but the limit is {allowed}")).collect()
}

/// This is a single test, because the counters belong to the whole process.
#[test]
fn calls_stay_within_their_limits() {
    let running = service::start();
    let log = running.service.log().expect("the service is attached");
    let ways: [(_, &mut dyn Caller, _); 3] = [
        ("in process", &mut InProcess::new(running.service.clone()), limits::IN_PROCESS),
        ("as tasks", &mut Polled(InProcess::new(running.service.clone())), limits::AS_TASKS),
        ("over a connection", &mut Remote::start(running.server.address()), limits::OVER_A_CONNECTION),
    ];
    let (mut calls, mut failures) = (0, Vec::new());
    for (way, caller, limits) in ways {
        for (load, per_batch) in LOADS.into_iter().zip(limits) {
            let (counts, case) = (count(caller, &log, load), format!("{way}, {} in flight", load.in_flight));
            println!("{case}: {counts:?}");
            // A counter that the product's calls go around would pass any limit.
            assert!(counts.syncs >= load.rounds, "{case}: {counts:?}");
            failures.extend(excesses(&counts, per_batch).iter().map(|it| format!("{case}: {it}")));
            calls += counts.calls + counts.calls / 4;
        }
    }
    assert!(counters::allocations() > 0 && counters::reads() > 0 && counters::wake_ups() > 0);
    testkit::until("an output for each call", || running.service.status().outputs == calls);
    assert!(failures.is_empty(), "see tests/costs/limits.rs:\n{}", failures.join("\n"));
}

#[test]
#[ignore = "the client's process, which the other test starts"]
fn child() {
    callers::run_client();
}
