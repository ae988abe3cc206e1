//! Two producers in one process share a ring, and that process is killed at every step. Another process then
//! resumes after the published events, and skips the events that were still being written.
#![cfg(target_os = "linux")]

use std::sync::{Arc, Mutex};
use std::thread;

use disruptor_crash::{Harness, Run, directory, point, tell};
use disruptor_ipc::{Error, Options, Processes, Shareable, Text};
use disruptor_pipeline::{Sequence, disruptor};

/// A half-written item can be recognised by its text.
#[derive(Clone, Debug, Default, PartialEq, Shareable)]
struct Item {
    source: u64,
    number: u64,
    text: Text<8>,
}

disruptor! {
    struct Items;
    event: Item;
    ring: 8;
    producers: multi;
    < read >
}

const EVENTS: u64 = 6;

fn write(item: &mut Item, source: u64, number: u64) {
    point("write.begun");
    (item.source, item.number) = (source, number);
    point("write.half");
    item.text = Text::cut(&format!("{source} {number}"));
}

fn check(item: &Item) -> Result<(), String> {
    let text = format!("{} {}", item.source, item.number);
    if *item.text == *text { Ok(()) } else { Err(format!("a stage got {item:?}")) }
}

/// Publishes from two threads, and reports what it has done.
#[test]
fn child() {
    let Some(directory) = directory() else { return };
    let read = |item: &Item, _: Sequence, _: bool| {
        check(item).expect("a whole item");
        tell(format!("read {} {}", item.source, item.number));
        point("read.done");
    };
    let options = Options::new("items").folder(directory).resume();
    let (producer, running) = Items { read }.pipeline().create(options).expect("it is free");
    let publish = |source: u64| {
        let mut producer = producer.clone();
        thread::spawn(move || {
            for number in (0..EVENTS).step_by(3) {
                if producer.publish(|item| write(item, source, number)).is_err() {
                    return;
                }
                tell(format!("published {source} {number}"));
                let two = producer.publish_batch(2, |items| {
                    items.zip(number + 1..).for_each(|(item, number)| write(item, source, number));
                });
                if two.is_err() {
                    return;
                }
                tell(format!("published {source} {}", number + 2));
                point("publish.returned");
            }
        })
    };
    let [first, second] = [publish(0), publish(1)];
    drop(producer);
    first.join().expect("no panic");
    // Start the drain while the second producer may still be writing an event.
    running.monitor().drain();
    second.join().expect("no panic");
    running.join().expect("no stage fails");
}

fn resume(run: &Run) -> Result<(), String> {
    // The next number of a source, according to the killed process's reports.
    let told = |what: &str, source: u64| {
        let begin = format!("{what} {source} ");
        let numbers = run.told.iter().filter_map(|line| line.strip_prefix(&begin)?.parse::<u64>().ok());
        numbers.max().map_or(0, |last| last + 1)
    };
    let seen = Arc::new(Mutex::new(Vec::new()));
    let items = || {
        let sees = Arc::clone(&seen);
        let read = move |item: &Item, _: Sequence, _: bool| {
            sees.lock().expect("no panic").push((item.source, item.number));
            check(item)
        };
        Items { read }.pipeline()
    };
    let options = Options::new("items").folder(&run.directory).resume();
    let running = match items().create(&options) {
        Ok((mut producer, running)) => {
            producer.publish(|item| write(item, 2, 0)).map_err(|error| error.to_string())?;
            running
        }
        // The stream ended before the kill, but its stage must still receive the last events.
        Err(Error::Unfinished { .. }) => items().attach(&options).map_err(|error| error.to_string())?,
        Err(error) => return Err(error.to_string()),
    };
    running.join().map_err(|failure| failure.to_string())?;
    let seen = seen.lock().expect("no panic").clone();
    for source in 0..2 {
        let numbers: Vec<_> =
            seen.iter().filter(|(of, _)| *of == source).map(|(_, number)| *number).collect();
        let (read, published) = (told("read", source), told("published", source));
        let (first, next) =
            numbers.first().map_or((read, read), |first| (*first, first + numbers.len() as u64));
        if numbers != (first..next).collect::<Vec<_>>() || first > read {
            return Err(format!("source {source}: {read} were read, and then {numbers:?}"));
        }
        // The last publication may have succeeded without being reported. A batch arrives completely or not
        // at all.
        if next < published || next > published + 2 || next % 3 == 2 {
            return Err(format!("source {source}: {published} were published, and {next} came"));
        }
    }
    Ok(())
}

#[test]
fn process_of_two_producers_that_is_killed_at_any_step_loses_nothing_and_another_goes_on() {
    let report = Harness::of_test("child").within("/dev/shm").passes(6).every_kill(resume).expect("it holds");
    assert!(report.kills > 10, "{report:?}");
}
