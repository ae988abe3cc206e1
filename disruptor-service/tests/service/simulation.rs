//! The simulator finds the usual faults of deterministic services.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use disruptor_engine::lock;
use disruptor_service::simulation::{Counterexample, Fault, Random};
use disruptor_service::{BoxError, Declaration, Simulation, State, disruptor};

use crate::bank::Command::{Add, Cancel, Draw, Emit, Poison, Remind};
use crate::bank::*;

fn command(random: &mut Random) -> Command {
    match random.number(0..5) {
        0 => Remind(random.number(0..5), random.number(0..60_000)),
        1 => Cancel(random.number(0..5)),
        2 => Draw,
        _ => Add(random.number(0..3), random.number(0..10) as i64),
    }
}

/// Returns the fault, after checking that its case is short and replays from its text.
fn found<D: Declaration>(
    simulation: impl Fn() -> Simulation<D>,
    fault: Fault,
    max_steps: usize,
) -> Counterexample {
    let found = simulation().run().expect_err("the service has a fault");
    assert!(found.fault == fault && found.case.steps() <= max_steps, "{found}");
    assert_eq!(simulation().replay(&found.case.to_string()).map_err(|it| it.fault), Err(fault));
    found
}

#[test]
fn a_correct_service_survives_every_kind_of_step_and_a_seed_repeats() {
    let notified = Notified::default();
    let run = || {
        let notified = Arc::clone(&notified);
        Simulation::new(move || notifying(&notified).version(3), command)
            .seeds(testkit::seeds(0..6))
            .without_clock_check()
            .invariant("no balance is negative", |ledger: &Ledger| {
                ledger.balances.values().all(|it| *it >= 0)
            })
            .check("an addition emits its balance", |view| match view.call() {
                Some((Add(account, _), reply)) => {
                    view.outputs().contains(&format!("{account}={}", reply.0[0]))
                }
                _ => true,
            })
            .compare("timers", |ledger: &Ledger| ledger.fired.clone())
            .assert()
    };
    let report = run();
    let counts = [report.retries, report.ticks, report.snapshots, report.restarts, report.failovers];
    assert!(counts.iter().all(|count| *count > 0), "{report:?}");
    let effects = lock(&notified).len() as u64;
    assert!(
        effects > report.calls && effects < 2 * report.calls,
        "only the leader runs effects, and repeats a few"
    );
    assert_eq!(run(), report);
}

#[test]
fn a_broken_invariant_and_a_panic_shrink_to_the_calls_that_matter() {
    let small = |ledger: &Ledger| ledger.balances.values().all(|balance| *balance < 10);
    let broken =
        found(|| Simulation::new(bank, command).invariant("balances are small", small), Fault::Invariant, 10);
    assert!(
        broken.description.starts_with("The invariant \"balances are small\" doesn't hold after sequence")
    );
    assert!(broken.case.to_string().lines().all(|line| line.starts_with("call {\"Add\"")), "{broken}");

    let sometimes = |random: &mut Random| if random.chance(0.01) { Poison } else { command(random) };
    let panicked = found(|| Simulation::new(bank, sometimes), Fault::Failure, 1);
    assert_eq!(panicked.description, "Stage `business` failed at sequence 0: panicked: poisoned");
    assert_eq!(panicked.case.to_string(), "call \"Poison\"\n");
}

#[derive(Default)]
struct Number {
    input: u64,
    scaled: u64,
    reply: u64,
}

#[derive(Clone, Debug, Default)]
struct Counts {
    sorted: BTreeMap<u64, u64>,
    /// These two fields are missing from `save`.
    hashed: HashMap<u64, u64>,
    total: u64,
    reply: Option<fn(&Self) -> u64>,
}

impl Counts {
    fn count(&mut self, input: &u64, reply: &mut u64) {
        *self.sorted.entry(*input).or_default() += 1;
        self.total += input;
        // Rebuild the map from the saved field on every call. A restart then loses nothing, and only the
        // map's iteration order can differ.
        self.hashed = self.sorted.clone().into_iter().collect();
        *reply = self.reply.map_or(*input, |reply| reply(self));
    }
}

impl State for Counts {
    fn save(&self, into: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(serde_json::to_writer(into, &self.sorted)?)
    }

    fn load(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.sorted = serde_json::from_slice(bytes)?;
        Ok(())
    }
}

disruptor! {
    struct Counter;
    event: Number;
    input: input: u64;
    reply: reply: u64;
    scale(&input: u64, &mut scaled: u64);
    count(&scaled, &mut reply) { state: Counts };
    < journal -> scale -> count >
}

fn counter(reply: fn(&Counts) -> u64) -> Simulation<Counter<(), ()>> {
    let scale = |input: &u64, scaled: &mut u64| *scaled = *input;
    let service =
        move || Counter { scale, count: Counts { reply: Some(reply), ..Counts::default() } }.service();
    Simulation::new(service, |random| random.number(1..9)).seeds(0..10)
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970")
}

#[test]
fn it_finds_iteration_over_a_hash_map() {
    let first_key = |counts: &Counts| counts.hashed.keys().next().copied().unwrap_or(0);
    assert!(found(|| counter(first_key), Fault::Nondeterminism, 10).description.contains("`HashMap`"));
}

#[test]
fn it_finds_a_stage_that_reads_the_clock() {
    found(|| counter(|_| now().as_nanos() as u64), Fault::Nondeterminism, 2);
}

#[test]
#[ignore = "waits 5 s for the real clock"]
fn a_pause_finds_a_stage_that_reads_the_clock_in_seconds() {
    let simulation = counter(|_| now().as_secs());
    let fault = simulation.replay("call 0x0100000000000000\npause").expect_err("the second has changed");
    assert_eq!(fault.fault, Fault::Nondeterminism);
    let found = counter(|_| now().as_secs()).seeds(0..1).steps(4).run().expect_err("the last case pauses");
    assert_eq!(found.fault, Fault::Nondeterminism);
}

#[test]
fn it_finds_a_field_that_is_missing_from_save_even_if_only_a_query_reads_it() {
    let in_reply = found(|| counter(|counts| counts.total), Fault::LostState, 4);
    assert!(in_reply.description.contains("`save` or `load` leaves out a field"), "{in_reply}");
    counter(|_| 0).without_clock_check().assert();
    let in_query =
        found(|| counter(|_| 0).compare("total", |counts: &Counts| counts.total), Fault::LostState, 4);
    assert!(in_query.description.starts_with("Replicas disagree on the query \"total\""), "{in_query}");
}

#[test]
fn it_finds_state_in_a_plain_stage() {
    let service = || {
        let calls = Arc::new(AtomicU64::new(0));
        let scale =
            move |input: &u64, scaled: &mut u64| *scaled = input + calls.fetch_add(1, Ordering::Relaxed);
        Counter { scale, count: Counts::default() }.service()
    };
    let found = found(|| Simulation::new(service, |random| random.number(1..9)), Fault::LostState, 4);
    assert!(found.description.contains("a stage without `{ state: … }` keeps state"), "{found}");
}

#[test]
fn it_finds_state_that_all_replicas_share() {
    static CALLS: Mutex<u64> = Mutex::new(0);
    let shared = |_: &Counts| {
        let mut calls = lock(&CALLS);
        *calls += 1;
        *calls
    };
    found(|| counter(shared), Fault::Nondeterminism, 1);
}

#[test]
fn a_second_process_finds_a_table_in_a_static() {
    static NUMBERS: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());
    let intern = |counts: &Counts| {
        let mut numbers = lock(&NUMBERS);
        let next = numbers.len() as u64;
        *numbers.entry(counts.sorted.values().sum()).or_insert(next)
    };
    let simulation = |reply| counter(reply).seeds(0..1).steps(20).without_clock_check();
    assert_eq!(simulation(|_| 0).assert().processes, 1);
    let found = simulation(intern).run().expect_err("a new process has an empty table");
    assert!(found.fault == Fault::LostState && found.description.contains("`static`"), "{found}");
}

#[test]
fn it_uses_the_limits_of_the_builder() {
    let found = Simulation::new(bank, |_| Emit(5_000)).run().expect_err("the output is too large");
    assert!(found.description.contains("`max_event`"), "{found}");
}

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Deadline(Option<SystemTime>);

disruptor_service::state_as_json!(Deadline);

disruptor! {
    struct Offers;
    input: uses_clock: u64;
    reply: is_open: u64;
    offer(&uses_clock, context) -> is_open { state: Deadline } = |deadline, uses_clock, context| {
        let deadline = *deadline.0.get_or_insert(context.time() + Duration::from_secs(900));
        u64::from(if *uses_clock == 1 { SystemTime::now() } else { context.time() } < deadline)
    };
    < journal -> offer >
}

#[test]
fn it_finds_a_comparison_with_the_real_clock_even_in_a_new_stage() {
    let simulation =
        || Simulation::new(|| Offers { offer: Deadline(None) }.service().new_stage("offer"), |_| 1);
    let found = simulation().replay("call 0x0100000000000000\nclock").expect_err("it reads the clock");
    assert!(found.description.contains("compares a time with the real clock"), "{found}");
    simulation()
        .replay("call 0x0000000000000000\nwait 1000000\ncall 0x0000000000000000\nclock")
        .expect("correct");
}

#[test]
#[should_panic(expected = "line 3 of the case isn't a step: `crash soon`")]
fn a_mistyped_case_names_its_line() {
    drop(counter(|_| 0).replay("\r\n  snapshot\r\ncrash soon"));
}
