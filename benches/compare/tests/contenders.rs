//! Runs every contender with every shape and few events. Each run checks its own result.

use std::process::{Command, Output};

use compare::CONTENDERS;

const EVENTS: i64 = 3_001;

fn ring(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_ring")).args(arguments).output().expect("it starts")
}

/// Runs each shape with a single event, and with an event count that isn't a multiple of the batch size.
#[test]
fn every_contender_does_every_shape() {
    for contender in CONTENDERS {
        for &shape in contender.shapes {
            for &wait in contender.waits {
                for events in [1, EVENTS] {
                    let outcome = compare::run(contender.name, shape, events, Some(wait));
                    assert!(outcome.is_ok(), "{} {shape} {events} {wait}: {outcome:?}", contender.name);
                }
            }
        }
    }
}

/// There are more events than slots in the largest ring, so producers must wait and reuse slots.
#[test]
fn rings_are_reused() {
    for contender in CONTENDERS {
        for &shape in contender.shapes {
            let outcome = compare::run(contender.name, shape, (1 << 16) + 7, None);
            assert!(outcome.is_ok(), "{} {shape}: {outcome:?}", contender.name);
        }
    }
}

#[test]
fn every_contender_measures_latencies() {
    for contender in CONTENDERS.iter().filter(|contender| contender.has_latencies()) {
        let latencies = compare::ping_pong(contender.name, 200, None).expect(contender.name);
        assert_eq!(latencies.count(), 200, "{}", contender.name);
        let quantiles = [0.5, 0.9, 0.99, 0.999, 0.9999].map(|part| latencies.quantile(part));
        assert!(quantiles.is_sorted() && quantiles[0] > 0, "{}: {quantiles:?}", contender.name);
    }
}

#[test]
fn the_last_line_of_a_run_is_its_rate() {
    let output = ring(&["--one", "limit", "unicast", "3_001"]);
    let text = String::from_utf8_lossy(&output.stdout);
    let rate = text.lines().last().and_then(|line| line.parse::<f64>().ok());
    assert!(output.status.success() && rate > Some(0.0), "{output:?}");
}

#[test]
fn wrong_arguments_are_named() {
    for (arguments, says) in [
        ("unicast", "usage:"),
        ("unicats 1 1", "no shape `unicats`"),
        ("unicast 1 0", "`0` is not a number from 1 to"),
        ("--one limit unicast many", "`many` is not a number"),
        ("--one limit unicast 1 Dozing", "no wait `Dozing`"),
        ("--one nobody unicast 1", "no contender `nobody`"),
        ("--one crossbeam raw 1", "has no shape `raw`"),
        ("--one disruptor-rs unicast 1 SpinHint", "has no wait `SpinHint`"),
    ] {
        let output = ring(&arguments.split(' ').collect::<Vec<_>>());
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(says), "{arguments}: {said}");
    }
}
