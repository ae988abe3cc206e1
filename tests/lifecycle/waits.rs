//! Tests custom wait strategies. They may return any value at any time, or panic, without breaking the
//! pipeline.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::common::{Gate, Locked, Publishing, drop_and_join, join_stages, until, within};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{Monitor, disruptor};

/// A wait strategy that always returns the same value. `BLOCKS` sets whether it declares itself as blocking.
#[derive(Clone)]
struct Answers<const BLOCKS: bool>(Idle);

impl<const BLOCKS: bool> Wait for Answers<BLOCKS> {
    const BLOCKS: bool = BLOCKS;

    fn idle(&mut self, _: u32) -> Idle {
        self.0
    }
}

/// Runs a diamond in a tiny ring in which every stage and producer uses this wait strategy.
macro_rules! run_with_wait {
    ($wait:expr) => {
        within(stringify!($wait), || {
            let mut sum = 0;
            let pipeline = disruptor! {
                event: i64;
                ring: 2;
                producers: multi;
                wait: $wait;
                producer_wait: $wait;
                a(sequence) = |_| {};
                b(sequence) = |_| {};
                c(sequence) = |_| {};
                d(&*) = |value| sum += value;
                < a -> (b, c) -> d >
            };
            let fed = pipeline.run(|producer| {
                thread::scope(|scope| {
                    for _ in 0..2 {
                        let mut producer = producer.clone();
                        scope.spawn(move || {
                            (0..500).for_each(|_| assert!(producer.publish(|value| *value = 3).is_ok()));
                        });
                    }
                });
            });
            fed.expect("no stage fails");
            assert_eq!(sum, 3_000);
        })
    };
}

#[test]
fn events_flow_whatever_a_custom_wait_answers() {
    run_with_wait!(Answers::<true>(Idle::Park(None)));
    run_with_wait!(Answers::<true>(Idle::Park(Some(Duration::from_micros(10)))));
    run_with_wait!(Answers::<true>(Idle::Park(Some(Duration::ZERO))));
    // A stage whose strategy is declared non-blocking is never woken, so it must park only briefly.
    run_with_wait!(Answers::<false>(Idle::Park(None)));
    run_with_wait!(Answers::<false>(Idle::Park(Some(Duration::from_secs(3_600)))));
}

/// Blocks at a gate before each park.
#[derive(Clone)]
struct GatedPark(Gate);

impl Wait for GatedPark {
    const BLOCKS: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        self.0.pass();
        Idle::Park(None)
    }
}

/// The producer has found the ring full and the pipeline open. The pipeline closes just before the producer
/// parks. The stage is blocked, so it can't wake the producer.
#[test]
fn a_producer_that_is_about_to_park_notices_the_close() {
    let closers: [fn(&Monitor); 2] = [|monitor| monitor.drain(), |monitor| monitor.halt()];
    for close in closers {
        within("a producer that parks while the pipeline is closed", move || {
            let (about_to_park, slow) = (GatedPark(Gate::default()), Gate::default());
            let (parking, held) = (about_to_park.clone(), slow.clone());
            let pipeline = disruptor! {
                event: i64;
                ring: 1;
                wait: Blocking::default();
                producer_wait: parking;
                work(sequence) = move |_| held.pass();
                < work >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            let blocked = thread::spawn(move || producer.publish(|_| {}).map(drop));
            about_to_park.0.reached();
            close(&running.monitor());
            about_to_park.0.open();
            until("the producer gets an error", || blocked.is_finished());
            blocked.join().expect("no panic").expect_err("the pipeline is closed");
            slow.open();
            join_stages(running);
        });
    }
}

/// Panics instead of waiting, and reports its arrival at the gate.
#[derive(Clone)]
struct PanickingWait(Gate);

impl Wait for PanickingWait {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        self.0.pass();
        resume_unwind(Box::new("it does not even wait"))
    }
}

/// One of several producers has claimed a slot and panics before it can write to it. The claim becomes a gap
/// once the slot is free, and the other producers continue.
#[test]
fn a_panic_in_a_producers_wait_leaves_the_pipeline_open() {
    within("a producer's wait that panics", || {
        let (slow, asked, seen) = (Gate::default(), Gate::default(), Arc::new(Mutex::new(0)));
        let (held, broken, count) = (slow.clone(), PanickingWait(asked.clone()), Arc::clone(&seen));
        asked.open();
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            producers: multi;
            producer_wait: broken;
            work(sequence) { batch: 1 } = move |_| {
                held.pass();
                *count.locked() += 1;
            };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let mut other = producer.clone();
        producer.publish_sequences(0..2);
        let panics = thread::spawn(move || producer.publish(|_| {}).map(drop));
        asked.reached();
        slow.open();
        assert!(panics.join().is_err(), "the ring was full");
        assert!(running.monitor().is_open());
        until("there is room", || other.has_room(1));
        assert_eq!(other.publish_blank(), 3);
        drop_and_join(other, running);
        assert_eq!(*seen.locked(), 3);
    });
}
