//! Publishing while the pipeline drains, and from inside another publication.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use disruptor_pipeline::{Cause, NestedPublish, Publisher, Sequence, disruptor};

use crate::common::{Gate, Publishing, join_failed, join_stages, shared_counter, until, until_ended, within};

fn ignore(_: &u64, _: Sequence, _: bool) {}

#[test]
fn a_single_producer_learns_that_a_drain_has_ended_the_stages_during_its_call() {
    within("a drain during the call", || {
        for way in 0..10 {
            let pipeline = disruptor! { event: u64; ring: 4096; < ignore > };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            let drain = || {
                monitor.drain();
                until_ended(&monitor);
            };
            let is_refused = match way {
                0 => producer.publish(|_| drain()).is_err(),
                1 => producer.try_publish(|_| drain()).is_err(),
                2 => producer.offer(|_| drain()).is_err(),
                3 => producer.publish_batch(3, |_| drain()).is_err(),
                4 => producer.publish_with(|_: &mut u64, _: Sequence| drain(), ()).is_err(),
                5 => producer.publish_each(32, |_, _| drain()).is_err(),
                6 => producer.publish_batches(32, 2, |_, _| drain()).is_err(),
                7 => producer.publish_if(|_| Ok::<_, ()>(()).map(|()| drain())).is_err(),
                8 => producer.claim(2).inspect(|_| drain()).expect("open").try_publish().is_err(),
                _ => producer.claim(2).inspect(|_| drain()).expect("open").publish().is_empty(),
            };
            assert!(is_refused, "way {way}");
            join_stages(running);
        }
    });
}

#[test]
fn an_event_that_comes_while_the_stages_still_drain_is_handled() {
    within("a drain with a backlog", || {
        let gate = Gate::default();
        let held = gate.clone();
        let pipeline = disruptor! { event: u64; work(&*) = move |_| held.pass(); < work > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        producer.publish_blank();
        assert_eq!(producer.publish(|_| monitor.drain()).expect("it is in time"), 1);
        gate.open();
        join_stages(running);
        assert_eq!(monitor.stages()[0].cursor, 2);
    });
}

macro_rules! race_with_a_drain {
    ($producers:ident) => {
        for _ in 0..50 {
            let handled = shared_counter();
            let counter = Arc::clone(&handled);
            let count = move |_: &u64, _: Sequence, _: bool| _ = counter.fetch_add(1, Ordering::Relaxed);
            let pipeline = disruptor! { event: u64; producers: $producers; < count > };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let publisher = thread::spawn(move || {
                (0..).take_while(|_| producer.publish(|_| thread::yield_now()).is_ok()).count() as i64
            });
            until("an event", || handled.load(Ordering::Relaxed) > 0);
            running.drain().map(drop).expect("nothing fails");
            assert_eq!(publisher.join().expect("no panic"), handled.load(Ordering::Relaxed));
        }
    };
}

#[test]
fn a_drain_handles_every_accepted_event() {
    with_each_producer_kind!(race_with_a_drain);
}

#[test]
fn publishing_inside_a_publication_fails_once_it_would_wait_for_itself() {
    within("nested", || {
        for way in 0..3 {
            let pipeline = disruptor! { event: u64; ring: 4; producers: multi; < ignore > };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let mut clone = producer.clone();
            // Waiting for the stage is no deadlock.
            for _ in 0..1000 {
                producer.publish(|_| _ = clone.publish_blank()).expect("open");
            }
            let mut fill = || assert_eq!((0..).take_while(|_| clone.publish(|_| {}).is_ok()).count(), 3);
            match way {
                0 => drop(producer.publish(|_| fill())),
                1 => drop(producer.publish_batch(1, |_| fill())),
                _ => drop(producer.publish_if(|_| Ok::<_, ()>(()).map(|()| fill()))),
            }
            let failure = join_failed(running);
            assert_eq!((failure.stage(), failure.sequence()), ("producer", 2000));
            assert!(matches!(failure.cause(), Cause::Error(error) if error.is::<NestedPublish>()));
        }
    });
}

#[test]
fn a_drain_inside_a_publication_of_one_of_several_producers_panics() {
    within("a drain in the closure", || {
        let pipeline = disruptor! { event: u64; producers: multi; < ignore > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let publish = std::panic::AssertUnwindSafe(|| producer.publish(|_| drop(running.drain())));
        let panic = std::panic::catch_unwind(publish).expect_err("it would wait for itself");
        assert!(panic.downcast_ref::<&str>().is_some_and(|text| text.contains("cannot join its pipeline")));
    });
}
