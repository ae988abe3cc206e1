//! Kills a process with a producer and two stages at every step of a run, and resumes in another process.
#![cfg(target_os = "linux")]

use std::sync::{Arc, Mutex};

use disruptor_crash::{Harness, Run, directory, point, tell};
use disruptor_ipc::{Error, Options, Processes, Ring, Shareable, Text};
use disruptor_pipeline::{Sequence, disruptor};

/// A half-written event can be recognised by its text.
#[derive(Clone, Debug, Default, PartialEq, Shareable)]
struct Trade {
    number: u64,
    text: Text<8>,
    doubled: u64,
}

disruptor! {
    struct Trades;
    event: Trade;
    ring: 4;
    double(&number: u64, &mut doubled: u64);
    < double -> book >
}

const EVENTS: u64 = 7;

fn write(trade: &mut Trade, number: u64) {
    point("write.begun");
    trade.number = number;
    point("write.half");
    trade.text = Text::cut(&number.to_string());
    point("write.done");
}

fn double(number: &u64, doubled: &mut u64) {
    point("double.begun");
    *doubled = 2 * number;
    point("double.done");
}

/// Publishes and books trades, and reports what it has done.
#[test]
fn child() {
    let Some(directory) = directory() else { return };
    let book = |trade: &Trade, sequence: Sequence, _: bool| {
        point("book.begun");
        check(sequence, trade).expect("a whole event");
        tell(format!("booked {sequence}"));
        point("book.done");
    };
    let trades = Trades { double, book };
    let (mut producer, running) = trades.pipeline().create(options(&directory)).expect("it is free");
    for number in 0..EVENTS {
        producer.publish(|trade| write(trade, number)).expect("it is open");
        point("publish.returned");
        tell(format!("published {number}"));
    }
    drop(producer);
    point("stream.ended");
    running.join().expect("no stage fails");
    point("stages.ended");
}

fn options(directory: &std::path::Path) -> Options {
    Options::new("trades").folder(directory).resume()
}

fn check(sequence: Sequence, trade: &Trade) -> Result<(), String> {
    let number = sequence as u64;
    let whole = Trade { number, text: Text::cut(&number.to_string()), doubled: 2 * number };
    if *trade == whole { Ok(()) } else { Err(format!("event {sequence} is {trade:?}")) }
}

/// Resumes from where the killed process stopped, and checks the result against that process's reports.
fn resume(run: &Run) -> Result<(), String> {
    let told = |what: &str| {
        let told = run.told.iter().filter_map(|line| line.strip_prefix(what)?.trim().parse::<i64>().ok());
        told.max().map_or(0, |last| last + 1)
    };
    let (published, booked) = (told("published"), told("booked"));
    let seen = Arc::new(Mutex::new(Vec::new()));
    let trades = || {
        let sees = Arc::clone(&seen);
        let book = move |trade: &Trade, sequence: Sequence, _: bool| {
            sees.lock().expect("no panic").push(sequence);
            check(sequence, trade)
        };
        Trades { double, book }.pipeline()
    };
    let options = options(&run.directory);
    let last = match trades().create(&options) {
        Ok((mut producer, running)) => {
            // Each event's number equals its sequence. After the kill, the next sequence is recorded only in
            // the ring.
            let next = producer.monitor().published();
            let last =
                producer.publish(|trade| write(trade, next as u64)).map_err(|error| error.to_string())?;
            drop(producer);
            running.join().map_err(|failure| failure.to_string())?;
            // A new ring begins at 0. A ring is new if the old stream had ended or had no events yet.
            let is_new = last == 0 && (booked == EVENTS as i64 || published == 0);
            if !is_new && !(published..=published + 1).contains(&last) {
                return Err(format!("{published} were published, and the next one is {last}"));
            }
            last
        }
        // The stream ended before the kill, but its stages must still receive the last events.
        Err(Error::Unfinished { .. }) => {
            let running = trades().attach(&options).map_err(|error| error.to_string())?;
            running.join().map_err(|failure| failure.to_string())?;
            EVENTS as i64 - 1
        }
        Err(error) => return Err(error.to_string()),
    };
    let seen = seen.lock().expect("no panic").clone();
    let first = seen[0];
    if seen != (first..=last).collect::<Vec<_>>() {
        return Err(format!("out of order: {seen:?}"));
    }
    if last > 0 && !(booked - 4..=booked).contains(&first) {
        return Err(format!("{booked} were booked, and the next one is {first}"));
    }
    match Ring::list_in(&run.directory) {
        Ok(rings) if rings.is_empty() => Ok(()),
        left => Err(format!("the ring is still there: {left:?}")),
    }
}

#[test]
fn process_that_is_killed_at_any_step_loses_nothing_and_another_goes_on() {
    let report = Harness::of_test("child").within("/dev/shm").passes(4).every_kill(resume).expect("it holds");
    assert!(report.kills > 30, "{report:?}");
}
