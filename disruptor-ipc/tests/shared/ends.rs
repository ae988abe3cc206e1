//! A stream that has ended can't be resumed, and every process sees the end.

use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{LIMIT, Other, folder, options, place, played, work};
use disruptor_ipc::{Died, Elsewhere, OnDeath, Options, Processes, Ring, Status};
use disruptor_pipeline::{Sequence, disruptor};
use testkit::within;

disruptor! { struct Line; event: u64; ring: 8; < first -> second > }

#[test]
fn part() {
    match played().as_deref() {
        Some("both") => {
            let line = Line { first: work, second: work }.pipeline();
            let _running = line.attach(options("line")).expect("it attaches");
            println!("ready");
            thread::sleep(LIMIT);
        }
        Some("gateway") => {
            let line = Line { first: work, second: Elsewhere }.pipeline();
            let _started = line.create(options("line").on_producer_death(OnDeath::End)).expect("it is free");
            println!("ready");
            thread::sleep(LIMIT);
        }
        _ => {}
    }
}

#[test]
fn death_that_ends_the_pipeline_ends_the_other_stages_of_that_process() {
    for stage in ["first", "second"] {
        within("a death of two stages", move || {
            let folder = folder();
            let options = Options::new("line").folder(folder.path()).on_death(stage, OnDeath::End);
            let line = Line { first: Elsewhere, second: Elsewhere }.pipeline();
            let (_producer, running) = line.create(options).expect("it is free");
            let mut both = Other::ready("both", folder.path());
            both.kill();
            let failure = running.join().map(drop).expect_err("a process has died");
            assert_eq!((failure.stage(), Died::of(&failure)), (stage, Some(Died { pid: both.child.id() })));
        });
    }
}

#[test]
fn death_of_the_producer_that_ends_the_pipeline_ends_the_stages_of_its_process() {
    within("a death of the producer and a stage", || {
        let folder = folder();
        let mut gateway = Other::ready("gateway", folder.path());
        let line = Line { first: Elsewhere, second: work }.pipeline();
        let running = line.attach(Options::new("line").folder(folder.path())).expect("it attaches");
        gateway.kill();
        let failure = running.join().map(drop).expect_err("a process has died");
        assert_eq!(Died::of(&failure), Some(Died { pid: gateway.child.id() }));
    });
}

/// A supervisor restarts the program of a failed stage at once, while the other stages still drain.
#[test]
fn failed_stage_does_not_run_again() {
    disruptor! { struct Fork; event: u64; ring: 8; < (slow, fails) > }
    within("a restart after a failure", || {
        let (_folder, options) = place("fork");
        let (go, waits) = mpsc::channel::<()>();
        let slow = move |_: &u64, _: Sequence, _: bool| assert!(waits.recv().is_err());
        let (mut producer, running) =
            Fork { slow, fails: Elsewhere }.pipeline().create(&options).expect("it is free");
        producer.publish_batch(3, |_| {}).expect("it is open");
        let ring = Ring::open(&options).expect("it is there");
        let fails = |_: &u64, sequence: Sequence, _: bool| if sequence == 1 { Err("no") } else { Ok(()) };
        let failed = Fork { slow: Elsewhere, fails }.pipeline().attach(&options).expect("it attaches");
        while !ring.snapshot().stages[1].ended {
            thread::yield_now();
        }
        let cursor = ring.snapshot().stages[1].cursor;
        drop(failed);
        while ring.owners()[2].status.is_alive() {
            thread::yield_now();
        }
        let again = Fork { slow: Elsewhere, fails: work }.pipeline().attach(&options).expect("it attaches");
        drop(go);
        for failure in [again.join().map(drop), running.join().map(drop)] {
            assert_eq!(failure.expect_err("a stage has failed").sequence(), 1);
        }
        assert_eq!(ring.snapshot().stages[1].cursor, cursor);
    });
}

/// The test polls the owner continuously, even while a survivor takes the seat and records the death.
#[test]
fn dead_process_never_looks_alive_again() {
    within("looks at a death", || {
        let (folder, options) = place("line");
        let line = Line { first: Elsewhere, second: Elsewhere }.pipeline();
        let _started = line.create(&options).expect("it is free");
        let ring = Ring::open(&options).expect("it is there");
        let status = || ring.owners()[1].status;
        for _ in 0..10 {
            Other::ready("both", folder.path()).kill();
            while status() != Status::Dead {
                thread::yield_now();
            }
            // Keep checking for longer than the interval between the surviving process's liveness checks.
            let begun = Instant::now();
            while begun.elapsed() < Duration::from_millis(120) {
                assert_eq!(status(), Status::Dead);
            }
        }
    });
}

#[test]
fn poller_that_has_ended_does_not_come_back() {
    disruptor! { struct Polled; event: u64; ring: 8; read(&*) { poll: end }; < (slow, read) > }
    within("a poller after its end", || {
        let (_folder, options) = place("polled");
        let pipeline = || Polled { slow: Elsewhere }.pipeline();
        let (mut producer, _running) = pipeline().create(&options).expect("it is free");
        producer.publish(|_| {}).expect("it is open");
        drop(pipeline().attach_with_pollers(&options).expect("it attaches"));
        // `slow` still has an event left, so the ring hasn't ended.
        let (_again, mut pollers) = pipeline().attach_with_pollers(&options).expect("it attaches again");
        let said = pollers.read.poll(|_, _, _| {}).expect_err("its end is final").to_string();
        assert!(said.contains("`read` has ended in an earlier process"), "{said}");
    });
}
