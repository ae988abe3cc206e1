//! A pipeline that ends drops the events in its ring, even while producers are still alive.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use crate::common::{
    Gate, Publishing, catch, drop_and_join, join_failed, join_stages, nothing, until, within,
};
use disruptor_pipeline::dynamic::{OnDrop, Stage};
use disruptor_pipeline::{Builder, PollError, Sequence, disruptor};

/// A reference-counted stand-in for the sender of a response channel. If the pipeline didn't drop such a
/// sender, its receiver would never notice the shutdown.
type Answer = Arc<()>;

#[derive(Default)]
struct Request {
    answer: Option<Answer>,
}

fn with_answer(answer: &Answer) -> impl FnOnce(&mut Request) + use<> {
    let answer = Arc::clone(answer);
    move |request| request.answer = Some(answer)
}

/// Returns the number of requests that still hold a reference to the response.
fn references(answer: &Answer) -> usize {
    Arc::strong_count(answer) - 1
}

/// Publishes five events while a gate blocks the first event, ends the pipeline with `$end`, and asserts that
/// the ring drops its events while the producer is alive.
macro_rules! check_events_are_dropped {
    ($producers:ident, |$running:ident| $end:expr) => {
        within(concat!(stringify!($producers), ": ", stringify!($end)), || {
            let (answer, gate) = (Answer::default(), Gate::default());
            let held_at_first = gate.clone();
            let pipeline = disruptor! {
                event: Request;
                ring: 8;
                producers: $producers;
                check(sequence) { batch: 1 } = move |sequence| {
                    if sequence == 0 { held_at_first.pass() }
                    if sequence == 3 { Err("limit exceeded") } else { Ok(()) }
                };
                business(&*) = |_| {};
                < check -> business >
            };
            let (mut producer, $running) = pipeline.spawn().expect("starts");
            let monitor = $running.monitor();
            (0..5).for_each(|_| producer.publish(with_answer(&answer)).map(drop).expect("open"));
            gate.reached();
            thread::spawn(move || gate.open());
            drop($end);
            until("the events are dropped", || references(&answer) == 0);
            // A refused call doesn't touch its slot, and the ring drops no event twice.
            assert!(producer.publish(|_| panic!("written")).is_err());
            drop((producer, monitor));
            assert_eq!(Arc::strong_count(&answer), 1);
        });
    };
}

#[test]
fn the_end_drops_the_events_of_a_single_producer() {
    check_events_are_dropped!(single, |running| join_failed(running));
    check_events_are_dropped!(single, |running| running.halt());
    check_events_are_dropped!(single, |running| running);
}

#[test]
fn the_end_drops_the_events_of_several_producers() {
    check_events_are_dropped!(multi, |running| join_failed(running));
    check_events_are_dropped!(multi, |running| running.halt());
    check_events_are_dropped!(multi, |running| running);
}

/// The claims are granted before the pipeline ends, and written afterwards.
macro_rules! write_after_the_end {
    ($producers:ident) => {
        within(stringify!($producers), || {
            let answer = Answer::default();
            let start = || {
                let pipeline = disruptor! { event: Request; ring: 4; producers: $producers; < ignore > };
                pipeline.spawn().expect("starts")
            };
            fn ignore(_: &Request, _: Sequence, _: bool) {}

            let (mut producer, running) = start();
            let published = producer.publish(|request| {
                running.halt().map(drop).expect("nothing fails");
                with_answer(&answer)(request);
            });
            assert_eq!((published.expect("it was granted"), references(&answer)), (0, 0));

            // The stage is reported as ended before its thread drops the ring's events. This event may
            // therefore be dropped by either the stage's thread or the producer.
            let (mut producer, running) = start();
            let published = producer.publish(|request| {
                running.monitor().halt();
                until("it has ended", || running.monitor().stages()[0].ended);
                with_answer(&answer)(request);
            });
            join_stages(running);
            assert_eq!((published.expect("it was granted"), references(&answer)), (0, 0));

            let (mut producer, running) = start();
            let mut claim = producer.claim(3).expect("open");
            running.halt().map(drop).expect("nothing fails");
            claim.iter_mut().for_each(with_answers(&answer));
            assert_eq!(references(&answer), 3);
            claim.publish();
            assert_eq!(references(&answer), 0);

            let (mut producer, running) = start();
            let mut running = Some(running);
            let batch = producer.publish_batch(3, |batch| {
                drop(running.take());
                batch.for_each(with_answers(&answer));
            });
            assert_eq!((batch.is_err(), references(&answer)), (true, 0));
        });
    };
}

fn with_answers(answer: &Answer) -> impl FnMut(&mut Request) {
    |request| with_answer(answer)(request)
}

#[test]
fn a_single_producers_event_that_is_published_after_the_end_is_dropped_at_once() {
    write_after_the_end!(single);
}

#[test]
fn events_of_several_producers_that_are_published_after_the_end_are_dropped_at_once() {
    // This test must not drop `running` while writing the event. With several producers, the drain waits for
    // all open claims, so that would deadlock.
    within("several producers", || {
        let (answer, gate) = (Answer::default(), Gate::default());
        let held_at_first = gate.clone();
        let pipeline = disruptor! {
            event: Request;
            ring: 4;
            producers: multi;
            check(sequence) = move |_| { held_at_first.pass(); Err::<(), _>("limit exceeded") };
            < check >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let (mut second, mut third) = (producer.clone(), producer.clone());
        producer.publish(with_answer(&answer)).expect("open");
        let mut claim = second.claim(2).expect("open");
        // This event comes after the claim, so no stage can handle it first.
        producer.publish(with_answer(&answer)).expect("open");
        // This producer never gets a slot.
        let waits = thread::spawn({
            let with_answer = with_answer(&answer);
            move || third.publish(with_answer).is_err()
        });
        until("it has claimed", || running.monitor().published() == 5);
        gate.open();
        join_failed(running);
        assert!(waits.join().expect("no panic"));
        until("all but the claim's are dropped", || references(&answer) == 0);
        claim.iter_mut().for_each(with_answers(&answer));
        claim.publish();
        assert_eq!(references(&answer), 0);
        assert!(producer.try_claim(1).is_err() && second.try_claim(1).is_err());
    });
}

/// The aborted write leaves a value in its slot, which must be dropped, too.
#[test]
fn an_event_whose_write_panics_after_the_end_is_dropped() {
    within("aborted", || {
        let answer = Answer::default();
        let pipeline =
            disruptor! { event: Request; ring: 4; producers: multi; ignore(&*) = |_| {}; < ignore > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        let told = catch(|| {
            producer.publish(|request| {
                monitor.halt();
                until("it has ended", || monitor.stages()[0].ended);
                with_answer(&answer)(request);
                resume_unwind(Box::new("given up"));
            })
        });
        assert!(told.is_err());
        join_stages(running);
        until("it is dropped", || references(&answer) == 0);
    });
}

/// A poller may still read the events, so they aren't dropped until the poller sees the end of the stream or
/// is itself dropped.
#[test]
fn events_stay_until_the_poller_has_ended() {
    within("a poller", || {
        let pipeline = || disruptor! { event: Request; ring: 4; audit { poll: release }; < audit > };
        let answer = Answer::default();
        for is_polled in [true, false] {
            let (mut producer, running, pollers) = pipeline().spawn_with_pollers().expect("starts");
            let mut audit = pollers.audit;
            (0..3).for_each(|_| producer.publish(with_answer(&answer)).map(drop).expect("open"));
            audit.take(1).poll(|request, _, _| assert!(request.answer.is_some())).expect("open");
            running.halt().map(drop).expect("nothing fails");
            assert_eq!(references(&answer), 3);
            if is_polled {
                assert!(matches!(audit.poll(nothing), Err(PollError::Closed(_))));
            } else {
                drop(audit);
            }
            assert_eq!(references(&answer), 0);
            assert!(producer.publish(|_| panic!("written")).is_err());
        }
    });
}

#[test]
fn a_built_pipeline_with_removed_stages_drops_its_events_at_the_end() {
    within("a builder", || {
        let (answer, gate) = (Answer::default(), Gate::default());
        let held_at_first = gate.clone();
        let mut builder = Builder::multi(8, Request::default);
        builder.handle_events_with([
            Stage::new("slow", move |_: &Request, _: Sequence, _: bool| held_at_first.pass()).batch(1),
            Stage::new("fast", |_: &Request, _: Sequence, _: bool| {}),
        ]);
        let pipeline = builder.build().expect("nothing is wrong");
        let (stages, monitor) = (pipeline.stages(), pipeline.monitor());
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let poller = stages.poller("audit", OnDrop::Release).expect("it runs");
        (0..5).for_each(|_| producer.publish(with_answer(&answer)).map(drop).expect("open"));
        gate.reached();
        stages.remove("fast").expect("it is there");
        drop(poller);
        monitor.halt();
        assert_eq!(references(&answer), 5);
        gate.open();
        join_stages(running);
        until("the events are dropped", || references(&answer) == 0);
        assert!(stages.add(Stage::new("late", |_: &Request, _: Sequence, _: bool| {})).is_err());
    });
}

/// Counts drops, and panics on every second drop.
struct PanicsOnDrop(Arc<AtomicUsize>);

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        if self.0.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) {
            resume_unwind(Box::new("a destructor"));
        }
    }
}

#[test]
fn events_whose_destructors_panic_are_dropped_exactly_once() {
    within("destructors that panic", || {
        let drops = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&drops);
        let pipeline = disruptor! {
            event: PanicsOnDrop = PanicsOnDrop(Arc::clone(&counted));
            ring: 8;
            a(&*) = |_| {};
            b(&*) = |_| {};
            < a + b >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blanks(3);
        running.halt().map(drop).expect("nothing fails");
        // Events in free slots haven't been dropped yet, because the producer could still write to those
        // slots. They are dropped together with the producer.
        let dropped = drops.load(Ordering::Relaxed);
        assert!((3..8).contains(&dropped), "{dropped}");
        drop(producer);
        assert_eq!(drops.load(Ordering::Relaxed), 8);
    });
}

/// When the producers are gone, the ring is empty, even if a monitor is alive.
#[test]
fn a_monitor_does_not_keep_events_alive() {
    within("a monitor", || {
        let (sender, results) = mpsc::channel();
        let pipeline = disruptor! {
            event: Option<mpsc::Sender<i64>>;
            answer(&*, sequence) = |sender, sequence| {
                sender.as_ref().expect("written").send(sequence).expect("the receiver is alive");
            };
            < answer >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        for _ in 0..3 {
            producer.publish(|event| *event = Some(sender.clone())).expect("open");
        }
        drop_and_join((producer, sender), running);
        assert_eq!(results.into_iter().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(monitor.published(), 3);
    });
}
