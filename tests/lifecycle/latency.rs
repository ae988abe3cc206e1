//! Sampled latencies. The tests count samples, and compare no times.

use disruptor_pipeline::dynamic::Stage;
use disruptor_pipeline::{Builder, Monitor, Sequence, disruptor};

use crate::common::{Publishing, nothing, start_built, within};

const EVENTS: u64 = 40_000;

/// Checks that every stage has all events, and that its samples stand for all but the last few.
fn assert_measured(monitor: &Monitor) {
    let snapshot = monitor.snapshot();
    for stage in &snapshot.stages {
        let latency = stage.latency.as_ref().expect("it measures");
        assert_eq!(stage.cursor, EVENTS as Sequence);
        assert_eq!(latency.waiting.events(), latency.handling.events());
        assert!((1..=EVENTS).contains(&latency.waiting.events()), "{}: {latency:?}", stage.stage);
        assert!(snapshot.to_string().contains(&format!("{}: waiting p50", stage.stage)));
    }
}

macro_rules! measure {
    ($producers:ident) => {{
        let (mut sum, mut is_open) = (0, false);
        let pipeline = disruptor! {
            event: u64;
            ring: 64;
            producers: $producers;
            first(&*, end_of_batch) = |event, is_last: bool| {
                sum += *event;
                is_open = !is_last;
            };
            fused(&[*]) = |_| {};
            workers(&*) = |_| {};
            audit { poll: end };
            < first + fused -> [workers; 2] -> audit >
        };
        let run = pipeline.latency(true).run_with_pollers(|producer, mut pollers| {
            let mut published = 0;
            while pollers.audit.next_sequence() < EVENTS as Sequence {
                while published < EVENTS && producer.try_publish(|event| *event = 1).is_ok() {
                    published += 1;
                }
                pollers.audit.poll(nothing).expect("open");
                std::thread::yield_now();
            }
            producer.monitor()
        });
        assert_measured(&run.map(|(monitor, _)| monitor).expect("nothing fails"));
        assert_eq!((sum, is_open), (EVENTS, false));
    }};
}

#[test]
fn every_kind_of_stage_is_measured() {
    with_each_producer_kind!(measure);
}

#[test]
fn a_builder_measures_only_if_it_is_asked_to() {
    within("a builder", || {
        for is_wanted in [false, true] {
            let mut builder = Builder::single(4096, || 0_u64);
            builder
                .latency(is_wanted)
                .handle_events_with([Stage::new("work", |_: &u64, _: Sequence, _: bool| {})]);
            let (mut producer, running) = start_built(builder);
            producer.publish_each(EVENTS as usize / 2, |_, _| {}).expect("open");
            producer.publish_batches(EVENTS as usize / 2, 7, |_, _| {}).expect("open");
            let monitor = running.monitor();
            running.drain().map(drop).expect("nothing fails");
            if is_wanted {
                assert_measured(&monitor);
            } else {
                assert_eq!(monitor.snapshot().stages[0].latency, None);
            }
        }
    });
}

/// Counts the events that the samples of a stage stand for.
fn sampled(monitor: &Monitor) -> u64 {
    monitor.snapshot().stages[0].latency.as_ref().map_or(0, |latency| latency.handling.events())
}

#[test]
fn a_trickle_after_a_burst_is_sampled() {
    within("a trickle", || {
        let pipeline = disruptor! { event: u8; latency: true; work = |_| (); < work > };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let (monitor, mut published) = (running.monitor(), 400_000);
        producer.publish_each(published, |_, _| ()).expect("open");
        for _ in 0..5 {
            std::thread::sleep(std::time::Duration::from_millis(2));
            producer.publish_blank();
            published += 1;
            crate::common::until("the event", || monitor.stages()[0].cursor == published as Sequence);
        }
        assert!(sampled(&monitor) > 400_000);
    });
}
