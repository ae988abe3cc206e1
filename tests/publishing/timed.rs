//! Publishing with a timeout: a timeout publishes nothing, and a free slot or the end of the pipeline ends
//! the wait early.

use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{Gate, LONG, Publishing, drop_and_join, join_failed, join_stages, until, within};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{TimedBatchError, TimedPublishError, TryPublishError, disruptor};

const SHORT: Duration = Duration::from_millis(10);

/// A pipeline with a ring of 4 whose stage waits at a gate before each event.
macro_rules! held {
    ($producers:ident, $wait:expr, $gate:ident) => {{
        let gate = $gate.clone();
        disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            producer_wait: $wait;
            work(&*, sequence) { batch: 1 } = move |value, sequence| {
                gate.pass();
                assert_eq!(*value, sequence, "a timeout uses no sequence");
                if *value == 9 { Err("nine") } else { Ok(()) }
            };
            < work >
        }
        .spawn()
        .expect("starts")
    }};
}

macro_rules! time_out {
    ($producers:ident, $wait:expr) => {
        within("a timeout on a full ring", move || {
            let gate = Gate::default();
            let (mut producer, running) = held!($producers, $wait, gate);
            // While slots are free, a limit of zero is enough.
            for n in 0..4 {
                assert_eq!(producer.publish_within(Duration::ZERO, |event| *event = n).expect("room"), n);
            }
            for limit in [Duration::ZERO, SHORT] {
                let begun = Instant::now();
                let told = producer.publish_within(limit, |_| panic!("written"));
                let Err(TimedPublishError::Timeout { waited }) = told else { panic!("{told:?}") };
                assert!(limit <= waited && waited <= begun.elapsed());
                let told = producer.publish_batch_within(limit, 2, |_| panic!("written"));
                let Err(TimedBatchError::Timeout { waited }) = told else { panic!("{told:?}") };
                assert!(limit <= waited && waited <= begun.elapsed());
                assert!(told.expect_err("full").to_string().contains("became free in"));
                let told = producer.publish_batch_within(limit, 5, |_| panic!("written"));
                assert!(matches!(told, Err(TimedBatchError::TooLarge(_))), "{told:?}");
                assert_eq!(producer.publish_batch_within(limit, 0, |_| {}).expect("nothing"), 4..4);
            }
            gate.open();
            let write =
                |batch: disruptor_pipeline::Batch<'_, i64>| batch.zip(4..).for_each(|(event, n)| *event = n);
            assert_eq!(producer.publish_batch_within(LONG, 4, write).expect("room"), 4..8);
            assert_eq!(producer.publish_within(Duration::MAX, |event| *event = 8).expect("room"), 8);
            assert_eq!(producer.publish_within(LONG, |event| *event = 9).expect("room"), 9);
            // The stage fails at event 9, which ends the producer's wait.
            let closed = loop {
                match producer.publish_within(LONG, |event| *event = 0) {
                    Ok(_) => {}
                    Err(TimedPublishError::Closed(closed)) => break closed,
                    Err(error) => panic!("{error}"),
                }
            };
            assert_eq!(closed.stage(), Some("work"));
            let told = producer.publish_batch_within(LONG, 1, |_| {});
            assert!(matches!(told, Err(TimedBatchError::Closed(_))), "{told:?}");
            let told = producer.publish_batch_within(LONG, 0, |_| {});
            assert!(matches!(told, Err(TimedBatchError::Closed(_))), "{told:?}");
            join_failed(running);
        })
    };
}

fn a_single_producer_times_out_on_a_full_ring(wait: impl Wait + Clone) {
    time_out!(single, wait);
}

fn one_of_several_producers_times_out_on_a_full_ring(wait: impl Wait + Clone) {
    time_out!(multi, wait);
}

fn the_end_of_the_pipeline_ends_a_timed_wait(wait: impl Wait + Clone) {
    within("a wait is ended", move || {
        for end in 0..2 {
            let gate = Gate::default();
            let (mut producer, running) = held!(multi, wait.clone(), gate);
            let monitor = running.monitor();
            (0..4).for_each(|n| assert_eq!(producer.publish_value(n), n));
            let (mut other, mut alone) = (producer.clone(), producer);
            let waits = [
                thread::spawn(move || alone.publish_within(LONG, |_| panic!("written"))),
                thread::spawn(move || other.publish_within(LONG, |_| panic!("written"))),
            ];
            gate.reached();
            // Gives the producers time to park.
            thread::sleep(SHORT);
            if end == 0 {
                monitor.drain()
            } else {
                monitor.halt()
            }
            for waits in waits {
                let told = waits.join().expect("no panic");
                let Err(TimedPublishError::Closed(closed)) = told else { panic!("{told:?}") };
                assert_eq!(closed.is_halted(), end == 1);
            }
            gate.open();
            join_stages(running);
            assert_eq!(monitor.published(), 4);
        }
    })
}

test_functions_with_each_wait!(
    a_single_producer_times_out_on_a_full_ring
    one_of_several_producers_times_out_on_a_full_ring
    the_end_of_the_pipeline_ends_a_timed_wait
);

/// A wait strategy that parks immediately, with an optional timeout, and never spins.
#[derive(Clone)]
struct Parks(Option<Duration>);

impl Wait for Parks {
    const BLOCKS: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        Idle::Park(self.0)
    }
}

/// No other thread wakes the producer. It must wake at the call's timeout, regardless of the timeout that its
/// wait strategy requests.
#[test]
fn a_parked_producer_wakes_at_its_time_limit() {
    for park in [None, Some(LONG), Some(Duration::from_millis(1))] {
        within("a parked producer", move || {
            let gate = Gate::default();
            let wait = Parks(park);
            let (mut producer, running) = held!(multi, wait, gate);
            (0..4).for_each(|n| assert_eq!(producer.publish_value(n), n));
            let told = producer.publish_within(SHORT, |_| panic!("written"));
            assert!(matches!(told, Err(TimedPublishError::Timeout { .. })), "{told:?}");
            gate.open();
            drop_and_join(producer, running);
        });
    }
}

/// The producer waits for three gating stages in turn, and one timeout covers all three waits.
#[test]
fn the_time_limit_covers_all_last_stages_together() {
    within("several gates", || {
        let gate = Gate::default();
        let held = gate.clone();
        let (a, b, c) = (gate.clone(), gate.clone(), gate);
        let pipeline = disruptor! {
            event: i64;
            ring: 1;
            producer_wait: Blocking::after(0);
            a(sequence) = move |_| a.pass();
            b(sequence) = move |_| b.pass();
            c(sequence) = move |_| c.pass();
            < (a, b, c) >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        let told = producer.publish_within(SHORT, |_| panic!("written"));
        assert!(matches!(told, Err(TimedPublishError::Timeout { .. })), "{told:?}");
        held.open();
        drop_and_join(producer, running);
    });
}

/// A producer that times out has claimed nothing, so the others continue and no gap is left.
#[test]
fn a_producer_that_times_out_leaves_no_gap() {
    within("timeouts beside other producers", || {
        let mut seen: Vec<(i64, i64)> = Vec::new();
        let mut slow = 0_u64;
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            producers: multi;
            work(&*, sequence) = |value, sequence| {
                (0..200).for_each(|n| slow = std::hint::black_box(slow.wrapping_add(n)));
                seen.push((sequence, *value));
            };
            < work >
        };
        let (published, _) = pipeline
            .run(|producer| {
                thread::scope(|scope| {
                    let threads: Vec<_> = (0..4)
                        .map(|id| {
                            let mut producer = producer.clone();
                            scope.spawn(move || {
                                let mut published = Vec::new();
                                for n in 0..3_000 {
                                    let limit = Duration::from_micros(n % 50);
                                    let value = (id << 32) | n as i64;
                                    match producer.publish_within(limit, |event| *event = value) {
                                        Ok(sequence) => published.push((sequence, value)),
                                        Err(TimedPublishError::Timeout { waited }) => {
                                            assert!(waited >= limit)
                                        }
                                        Err(error) => panic!("{error}"),
                                    }
                                }
                                published
                            })
                        })
                        .collect();
                    threads
                        .into_iter()
                        .flat_map(|thread| thread.join().expect("no panic"))
                        .collect::<Vec<_>>()
                })
            })
            .expect("no stage fails");
        let mut published = published;
        published.sort_unstable();
        assert_eq!(seen, published);
        // Each sequence was used exactly once.
        assert!(seen.into_iter().map(|(sequence, _)| sequence).eq(0..published.len() as i64));
    });
}

/// One producer waits without a timeout and keeps its claim while a second producer times out. Both publish
/// later.
#[test]
fn a_timeout_does_not_disturb_a_producer_that_waits_without_limit() {
    within("two waits", || {
        let gate = Gate::default();
        let (mut producer, running) = held!(multi, disruptor_pipeline::wait::Blocking::after(0), gate);
        let monitor = running.monitor();
        let mut patient = producer.clone();
        (0..4).for_each(|n| assert_eq!(producer.publish_value(n), n));
        let patient = thread::spawn(move || patient.publish(|event| *event = 4).map(drop));
        until("it waits", || monitor.published() == 5);
        assert!(matches!(producer.publish_within(SHORT, |_| {}), Err(TimedPublishError::Timeout { .. })));
        assert!(matches!(producer.try_publish(|_| {}), Err(TryPublishError::Full)));
        gate.open();
        assert_eq!(producer.publish_within(LONG, |event| *event = 5).expect("room"), 5);
        patient.join().expect("no panic").expect("open");
        drop_and_join(producer, running);
    });
}

/// Tells when a producer begins to wait, and holds it until the message is dropped.
#[derive(Clone)]
struct Reporting(Sender<Sender<()>>);

impl Wait for Reporting {
    const BLOCKS: bool = false;

    fn idle(&mut self, polls: u32) -> Idle {
        if polls == 0 {
            let (hold, held) = channel();
            drop(self.0.send(hold));
            let _ = held.recv();
        }
        thread::yield_now();
        Idle::Look
    }
}

/// The stage frees a slot only while the other producer waits for one, so the ring never has a free slot that
/// the other hasn't claimed ahead, unless it gives way.
#[test]
fn a_producer_with_a_deadline_gets_its_turn_among_those_without() {
    for call in ["publish", "offer", "clone"] {
        within(call, move || {
            let ((waits, waiting), (step, steps)) = (channel(), channel::<()>());
            let pipeline = disruptor! {
                event: bool;
                ring: 4;
                producers: multi;
                producer_wait: Reporting(waits);
                work(&*) { batch: 1 } = move |_| steps.recv().unwrap_or_default();
                < work >
            };
            let (mut timed, running) = pipeline.spawn().expect("starts");
            let (mut greedy, monitor) = (timed.clone(), running.monitor());
            let mut publish = move || match call {
                "publish" => greedy.publish(|_| {}).is_ok(),
                "offer" => greedy.offer(|_| {}).is_ok(),
                _ => greedy.clone().publish(|_| {}).is_ok(),
            };
            thread::scope(|scope| {
                scope.spawn(move || assert!((0..100).all(|_| publish())));
                waiting.recv().expect("the other has claimed the slot 4");
                let turn = scope.spawn(move || timed.publish_within(LONG, |_| {}).expect("its turn comes"));
                waiting.recv().expect("the one with the deadline waits");
                step.send(()).expect("the stage runs");
                let hold = waiting.recv().expect("the other waits again");
                assert_eq!(monitor.published(), 5);
                step.send(()).expect("the stage runs");
                assert_eq!(turn.join().expect("no panic"), 5);
                drop((hold, waiting, step));
            });
            join_stages(running);
        });
    }
}

#[test]
fn a_producer_does_not_give_way_for_ever_to_a_batch_that_its_own_claim_blocks() {
    within("a held claim", || {
        let (waits, waiting) = channel();
        let pipeline = disruptor! {
            event: bool;
            ring: 4;
            producers: multi;
            producer_wait: Reporting(waits);
            work(&*) = |_| {};
            < work >
        };
        let (mut holder, running) = pipeline.spawn().expect("starts");
        let (mut timed, idle) = (holder.clone(), holder.clone());
        let claim = holder.claim(1).expect("open");
        thread::scope(|scope| {
            let batch = scope.spawn(move || timed.publish_batch_within(Duration::MAX, 4, |_| {}));
            waiting.recv().expect("the batch waits");
            drop(waiting);
            assert_eq!(Clone::clone(&idle).publish_blank(), 1);
            claim.publish();
            assert_eq!(batch.join().expect("no panic").expect("its turn comes"), 2..6);
        });
        drop_and_join((holder, idle), running);
    });
}
