//! Runs a producer and two stages in separate processes, and kills, stops and restarts them. The faults come
//! from the standard scenarios, from ordered steps, and at random while the pipeline runs.
#![cfg(target_os = "linux")]

use std::{env, fs};

use disruptor_ipc::Shareable;
use disruptor_ipc::testing::{
    Condition, Difference, Error, Event, FaultTest, PRODUCER, Part, Scenario, Schedule, Step, Trace, When,
};
use disruptor_pipeline::disruptor;

#[derive(Default, Shareable)]
struct Trade {
    number: u64,
    doubled: u64,
}

disruptor! {
    struct Trades;
    event: Trade;
    ring: 64;
    double(&number: u64, &mut doubled: u64);
    < double -> book >
}

/// The entry point of a child process. Runs the part that the test has assigned to it.
#[test]
fn process() {
    let Some(part) = Part::of_process() else { return };
    let reports = part.clone();
    let book = move |trade: &Trade, sequence: i64, _: bool| {
        reports.handle(sequence, trade.number);
        let whole = (sequence as u64, 2 * sequence as u64);
        if (trade.number, trade.doubled) == whole { Ok(()) } else { Err(format!("half of {sequence}")) }
    };
    let double = |number: &u64, doubled: &mut u64| *doubled = 2 * number;
    part.play(Trades { double, book }.pipeline(), |trade, sequence| trade.number = sequence as u64);
}

fn trades() -> FaultTest {
    FaultTest::of_test("process").stage("double").reporting("book")
}

/// Returns two seeds, or as many as `DISRUPTOR_SEEDS` says.
fn seeds() -> std::ops::Range<u64> {
    let count: u64 = env::var("DISRUPTOR_SEEDS").map_or(2, |count| count.parse().expect("a number"));
    testkit::seeds(1..1 + count)
}

#[test]
fn pipeline_survives_every_scenario() {
    for scenario in Scenario::ALL {
        let trace = trades().run(&scenario.schedule(&trades()));
        trace.unwrap_or_else(|error| panic!("{scenario:?}: {error}"));
    }
}

#[test]
fn ordered_steps_have_the_same_trace_again() {
    for seed in seeds() {
        let trace =
            trades().run(&trades().ordered(seed)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let file = tempfile::NamedTempFile::new().expect("a file");
        trace.write(file.path()).expect("it is written");
        let read = Trace::read(file.path()).expect("it is read");
        assert_eq!(read, trace);
        trades().replay(&read).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn processes_that_are_killed_at_random_lose_nothing_and_keep_the_order() {
    for seed in seeds() {
        let trace = trades().run(&trades().free(seed)).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let handled = trace.entries.iter().map(|entry| match &entry.event {
            Event::Handled { said, .. } => said.len(),
            _ => 0,
        });
        println!("seed {seed}: {} events", handled.sum::<usize>());
    }
}

#[test]
fn replay_names_the_kind_of_each_difference() {
    let trace = trades().run(&Scenario::ProducerFirst.schedule(&trades())).expect("it survives");
    let differs = |change: fn(&mut Trace)| {
        let mut changed = trace.clone();
        change(&mut changed);
        match trades().replay(&changed) {
            Err(Error::Differs(difference)) => difference,
            other => panic!("{other:?}"),
        }
    };
    let count = differs(|trace| drop(trace.entries.pop()));
    assert_eq!(count, Difference::Count { expected: trace.entries.len() - 1, found: trace.entries.len() });
    let content = differs(|trace| trace.entries[1].event = Event::Full);
    assert!(matches!(content, Difference::Content { at: 1, .. }), "{content}");
    let other = trades().run(&Scenario::LateAttach.schedule(&trades())).expect("it survives");
    assert!(matches!(trace.compare(&other), Err(Difference::Run { .. })));
}

#[test]
fn trace_is_read_after_an_editor_has_saved_it() {
    let trace = Trace { schedule: trades().ordered(1), slots: 64, entries: Vec::new() };
    let file = tempfile::NamedTempFile::new().expect("a file");
    trace.write(&file).expect("it is written");
    let text = format!("\u{feff}{}", fs::read_to_string(&file).expect("text").replace('\n', "\r\n"));
    fs::write(&file, &text).expect("it is written");
    assert_eq!(Trace::read(&file).expect("it is read"), trace);
    fs::write(&file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).expect("it is written");
    let said = Trace::read(&file).expect_err("it is UTF-16").to_string();
    assert!(said.starts_with(&*file.path().to_string_lossy()) && said.contains("UTF-8"), "{said}");
}

#[test]
fn conditions_that_do_not_hold_fail_the_run() {
    let untrue = || Condition::Published { events: 1 };
    for (step, expected) in [(Step::before(untrue()), When::Before), (Step::after(untrue()), When::After)] {
        let failed = trades().run(&Schedule::ordered([Step::start(PRODUCER), Step::attach(PRODUCER), step]));
        assert!(
            matches!(&failed, Err(Error::Condition { at: 2, when, .. }) if *when == expected),
            "{failed:?}"
        );
    }
}
