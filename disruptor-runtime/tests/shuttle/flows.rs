//! Events that flow through graphs: a diamond and a shard, both built and declared.

use disruptor_runtime::dynamic::{Builder, Stage};
use shuttle::thread;

use super::explore::explore;
use super::{Event, Recorder, check_complete, parks};

const EACH: u64 = 5;

/// Publishes events one by one, except for one batch of two in the middle.
macro_rules! feed {
    ($producer:expr, $number:expr) => {{
        let (mut producer, of) = ($producer, $number);
        producer.publish(|event| *event = Event { producer: of, number: 0, doubled: 0 }).expect("it is open");
        let pair = producer.publish_batch(2, |events| {
            for (event, number) in events.zip(1..) {
                *event = Event { producer: of, number, doubled: 0 };
            }
        });
        pair.expect("it is open");
        for number in 3..EACH {
            producer
                .publish(|event| *event = Event { producer: of, number, doubled: 0 })
                .expect("it is open");
        }
    }};
}

#[test]
fn a_diamond_with_two_producers_keeps_its_order() {
    explore("a_diamond_with_two_producers_keeps_its_order", || {
        let mut builder = Builder::multi(4, Event::default);
        builder.room_for(4).wait(parks()).producer_wait(parks());
        builder
            .handle_events_with([Stage::writing("double", |event: &mut Event| {
                event.doubled = 2 * event.number
            })])
            .then([Stage::new("left", Recorder(vec![])), Stage::new("right", Recorder(vec![]))])
            .then([Stage::new("end", Recorder(vec![]))]);
        let (first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let second = first.clone();
        let other = thread::spawn(move || feed!(second, 1));
        feed!(first, 0);
        other.join().expect("no panic");
        let mut handlers = running.join().expect("no stage fails");
        for stage in ["left", "right", "end"] {
            check_complete(&handlers.take::<Recorder>(stage).expect("it is there").0, 2, EACH, true);
        }
    });
}

#[test]
fn a_stage_after_a_shard_gets_every_event_once() {
    explore("a_stage_after_a_shard_gets_every_event_once", || {
        let mut builder = Builder::multi(4, Event::default);
        builder.room_for(3).wait(parks()).producer_wait(parks());
        let pool = Stage::pool("work", [Recorder(vec![]), Recorder(vec![])]);
        builder
            .handle_events_with([pool.by_key(|event: &Event| event.producer)])
            .then([Stage::new("end", Recorder(vec![]))]);
        let (first, running) = builder.build().expect("a valid pipeline").spawn().expect("it starts");
        let second = first.clone();
        let other = thread::spawn(move || feed!(second, 1));
        feed!(first, 0);
        other.join().expect("no panic");
        let mut handlers = running.join().expect("no stage fails");
        check_complete(&handlers.take::<Recorder>("end").expect("it is there").0, 2, EACH, false);
        let workers = handlers.take_workers::<Recorder>("work").expect("they are there");
        let all: Vec<_> = workers.into_iter().flat_map(|worker| worker.0).collect();
        check_complete(&all, 2, EACH, false);
    });
}

/// The same graph with the memory and barriers of a declared pipeline.
#[test]
fn a_declared_diamond_with_a_shard_keeps_its_order() {
    explore("a_declared_diamond_with_a_shard_keeps_its_order", || {
        let keeps = Recorder(vec![]);
        let pipeline = disruptor_pipeline::disruptor! {
            event: Event;
            ring: 4;
            producers: multi;
            wait: parks();
            producer_wait: parks();
            double(&number, &mut doubled) = |number, doubled| *doubled = 2 * number;
            work { shard: &producer } = |_event: &Event, _sequence, _end| ();
            keeps = keeps;
            < double -> ([work; 2], ignore) -> keeps >
        };
        let (first, running) = pipeline.spawn().expect("it starts");
        let second = first.clone();
        let other = thread::spawn(move || feed!(second, 1));
        feed!(first, 0);
        other.join().expect("no panic");
        let handlers = running.join().expect("no stage fails");
        check_complete(&handlers.keeps.0, 2, EACH, true);
    });
}

fn ignore(_: &Event, _: i64, _: bool) {}
