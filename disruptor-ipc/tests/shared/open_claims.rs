//! A process with several producers dies while one producer is writing an event. No stage may wait forever
//! for that event.

use std::sync::mpsc::{self, Receiver};
use std::thread;

use crate::common::{LIMIT, Other, folder, options, played};
use disruptor_ipc::{Died, Elsewhere, Error, OnDeath, Options, Processes};
use disruptor_pipeline::{Sequence, disruptor};
use tempfile::TempDir;
use testkit::within;

disruptor! {
    /// The stage parks immediately, so that a lost wake-up makes the test hang.
    struct Numbers;
    event: u64;
    ring: 8;
    producers: multi;
    wait: Blocking = Blocking::after(0);
    < read >
}

/// Runs the producers, and executes the test's commands.
#[test]
fn part() {
    let Some(part) = played() else { return };
    let then = if part == "end" { OnDeath::End } else { OnDeath::Hold };
    let options = options("numbers").on_producer_death(then);
    let (mut producer, running) = Numbers { read: Elsewhere }.pipeline().create(options).expect("it is free");
    for line in std::io::stdin().lines() {
        match line.expect("a line").as_str() {
            "claim" => {
                let (mut producer, (writes, written)) = (producer.clone(), mpsc::channel());
                thread::spawn(move || {
                    producer.publish(|event| {
                        *event = u64::MAX;
                        writes.send(()).expect("it waits");
                        thread::sleep(LIMIT);
                    })
                });
                written.recv().expect("it writes");
            }
            "drain" => running.monitor().drain(),
            "halt" => running.monitor().halt(),
            number => {
                producer.publish(|event| *event = number.parse().expect("a number")).expect("it is open");
            }
        }
        println!("done");
    }
}

/// Starts the producers' process, and returns once it has taken these steps.
fn producers(part: &str, steps: &[&str]) -> (Other, Options, TempDir) {
    let folder = folder();
    let mut producers = Other::start(part, folder.path());
    for step in steps {
        producers.say(step);
        assert_eq!(producers.line(), "done");
    }
    (producers, Options::new("numbers").folder(folder.path()).resume(), folder)
}

type Read = Box<dyn FnMut(&u64, Sequence, bool) + Send>;

fn attach(options: &Options) -> (NumbersRunning<Read>, Receiver<u64>) {
    let (sees, seen) = mpsc::channel();
    let read: Read = Box::new(move |number, _, _| sees.send(*number).expect("the test listens"));
    (Numbers { read }.pipeline().attach(options).expect("it attaches"), seen)
}

fn create(options: &Options) -> Result<(NumbersProducer, NumbersRunning<Elsewhere>), Error> {
    Numbers { read: Elsewhere }.pipeline().create(options)
}

#[test]
fn ended_ring_with_nothing_but_an_open_claim_is_replaced() {
    within("ended ring with nothing but an open claim is replaced", || {
        let (mut producers, options, _folder) = producers("hold", &["claim", "drain"]);
        producers.kill();
        let (mut producer, _running) = create(&options).expect("no event is left");
        assert_eq!(producer.publish(|_| {}).expect("it is open"), 0);
    });
}

#[test]
fn open_claim_does_not_count_as_an_event_that_is_left() {
    within("open claim does not count as an event that is left", || {
        let (mut producers, options, _folder) = producers("hold", &["1", "claim", "drain"]);
        producers.kill();
        let refused = create(&options).map(drop);
        assert!(matches!(refused, Err(Error::Unfinished { events: 1, .. })), "{refused:?}");
        let (running, seen) = attach(&options);
        running.join().expect("no stage fails");
        assert_eq!(Vec::from_iter(seen), [1]);
    });
}

#[test]
fn stage_gets_the_rest_of_an_ended_stream_without_a_new_producer() {
    within("stage gets the rest of an ended stream without a new producer", || {
        let (mut producers, options, _folder) = producers("hold", &["1", "claim", "2", "claim", "drain"]);
        let (running, seen) = attach(&options);
        producers.kill();
        running.join().expect("no stage fails");
        assert_eq!(Vec::from_iter(seen), [1, 2]);
    });
}

#[test]
fn death_that_ends_the_pipeline_ends_it_behind_the_last_published_event() {
    within("death that ends the pipeline ends it behind the last published event", || {
        let (mut producers, options, _folder) = producers("end", &["1", "claim", "2"]);
        let (running, seen) = attach(&options);
        producers.kill();
        let failure = running.join().map(drop).expect_err("the death is a failure");
        assert_eq!(Died::of(&failure), Some(Died { pid: producers.child.id() }));
        assert_eq!(Vec::from_iter(seen.try_iter()), [1, 2]);
    });
}

#[test]
fn restart_wakes_the_stage_for_events_behind_an_open_claim() {
    within("restart wakes the stage for events behind an open claim", || {
        let (mut producers, options, _folder) = producers("hold", &["1", "claim", "2"]);
        let (_running, seen) = attach(&options);
        assert_eq!(seen.recv(), Ok(1));
        producers.kill();
        let _restarted = create(&options).expect("it goes on");
        assert_eq!(seen.recv(), Ok(2), "without another publication");
    });
}

#[test]
fn create_returns_from_a_halted_ring_with_events() {
    within("create returns from a halted ring with events", || {
        let (mut producers, options, _folder) = producers("hold", &["1", "claim", "2", "halt"]);
        producers.kill();
        let refused = create(&options).map(drop);
        assert!(matches!(refused, Err(Error::Unfinished { .. })), "{refused:?}");
        attach(&options).0.join().expect("no stage fails");
        create(&options).map(drop).expect("the stream has ended");
    });
}
