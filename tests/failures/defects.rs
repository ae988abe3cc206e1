//! One test for each run-time defect found in other disruptor libraries. The compiler rules out the remaining
//! defects (`tests/ui/soundness`).

use std::panic::{panic_any, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;

use crate::common::{Gate, LONG, Publishing, catch, drop_and_join, join_failed, until, usable_cores, within};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{
    BatchError, Cause, Handler, HandlerResult, Sequence, TimedBatchError, TryBatchError, disruptor,
};

/// In disruptor-rs, a consumer that panics leaves the ring full forever, and `drop` panics and loses the
/// payload.
///
/// If this crate had that defect, the publishing loop would never end, a drop would panic, or the payload
/// would be missing.
#[test]
fn a_stage_that_panics_frees_the_producer_and_keeps_its_payload() {
    within("a consumer that panics", || {
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            work(sequence) = |n| if n == 2 { panic_any(42_u8) };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let closed = loop {
            if let Err(closed) = producer.publish(|_| {}) {
                break closed;
            }
        };
        drop(producer);
        drop(running);
        let Some(Cause::Panic(panic)) = closed.cause() else { panic!("{closed}") };
        let payload = panic.take_payload().expect("the payload is taken only once");
        assert_eq!(payload.downcast_ref::<u8>(), Some(&42));
    });
}

/// In disruptor-rs, a closure that panics with several producers leaves a gap at which consumers stall, and
/// `drop` never returns.
///
/// If this crate had that defect, the stage would never reach the event after the gap.
#[test]
fn a_gap_does_not_stall_later_stages() {
    within("a gap", || {
        let mut seen = Vec::new();
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            producers: multi;
            first(&*, sequence) = |_, _| {};
            second(&*, sequence) = |value, n| seen.push((n, *value));
            < first -> second >
        };
        let fed = pipeline.run(|producer| {
            for value in 0..20 {
                let write = |event: &mut i64| {
                    *event = value;
                    if value % 2 == 1 {
                        resume_unwind(Box::new("half-way"));
                    }
                };
                // Rotate through the publishing methods.
                let told = catch(|| match value / 2 % 4 {
                    0 => drop(producer.publish(write)),
                    1 => drop(producer.publish_within(LONG, write)),
                    2 => drop(producer.publish_with(|event: &mut i64, _: Sequence| write(event), ())),
                    _ => {
                        let mut claim = producer.claim(1).expect("open");
                        write(&mut claim[0]);
                        claim.publish();
                    }
                });
                assert_eq!(told.is_err(), value % 2 == 1);
            }
            // A leaked claim doesn't delay later events either.
            producer.claim(2).map(std::mem::forget).expect("open");
            producer.publish_value(22);
        });
        fed.expect("no stage fails");
        assert!(seen.into_iter().eq((0..20).step_by(2).chain([22]).map(|n| (n, n))));
    });
}

/// In LMAX Disruptor, a translator that throws publishes the half-written event.
///
/// If this crate had that defect, the stage would receive a pair whose halves differ.
#[test]
fn a_half_written_event_is_never_handled() {
    macro_rules! scenario {
        ($producers:ident) => {
            within("half-written events", || {
                let mut count = 0;
                let pipeline = disruptor! {
                    event: (i64, i64) = (0, 0);
                    ring: 4;
                    producers: $producers;
                    work(&*) = |pair| {
                        assert_eq!(pair.0, pair.1, "half-written");
                        count += 1;
                    };
                    < work >
                };
                let fed = pipeline.run(|producer| {
                    for value in 1..100 {
                        let write = |pair: &mut (i64, i64)| {
                            pair.0 = value;
                            if value % 3 == 0 {
                                resume_unwind(Box::new("half-way"));
                            }
                            pair.1 = value;
                        };
                        // Rotate through the publishing methods.
                        let _ = catch(|| match value / 3 % 6 {
                            0 => drop(producer.publish(write)),
                            1 => drop(producer.publish_within(LONG, write)),
                            2 => drop(producer.offer(write)),
                            3 => {
                                let translate = |pair: &mut (i64, i64), _: Sequence, _: i64| write(pair);
                                drop(producer.publish_with(translate, (value,)));
                            }
                            4 => {
                                let translate = |pair: &mut (i64, i64), _: Sequence, _: i64| write(pair);
                                drop(producer.publish_batch_with(translate, [(value,)]));
                            }
                            _ => {
                                let mut claim = producer.claim(1).expect("open");
                                write(&mut claim[0]);
                                claim.publish();
                            }
                        });
                    }
                });
                fed.expect("no stage fails");
                assert_eq!(count, 66);
            })
        };
    }
    scenario!(single);
    scenario!(multi);
}

/// In disruptor-rs, a dropped event poller still gates the producer, and the ring stays full forever. This
/// test stops a stage with a halt; `tests/pollers` has the same test for pollers.
///
/// If this crate had that defect, `publish` would wait forever, or `try_publish` would always return `Full`.
#[test]
fn a_halted_stage_does_not_hold_back_the_producer() {
    within("a reader that has ended", || {
        let gate = Gate::default();
        let held = gate.clone();
        let pipeline = disruptor! {
            event: i64;
            ring: 4;
            work(sequence) { batch: 1 } = move |_| held.pass();
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        while producer.try_publish(|_| {}).is_ok() {}
        gate.reached();
        let monitor = running.monitor();
        monitor.halt();
        gate.open();
        drop(running);
        assert!(monitor.stages()[0].backlog > 0, "it has left events in the ring");
        assert!(producer.publish(|_| {}).expect_err("the only reader has ended").is_halted());
    });
}

/// In disruptor-rs, `batch_publish(n)` spins forever if `n` exceeds the ring.
///
/// If this crate had that defect, the call would never return.
#[test]
fn every_batch_method_refuses_more_events_than_the_ring_holds() {
    within("a batch above the ring", || {
        let pipeline = disruptor! { event: i64; ring: 4; work(sequence) = |_| {}; < work > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        for count in [5, 8, usize::MAX] {
            let Err(BatchError::TooLarge(error)) = producer.publish_batch(count, |_| {}) else {
                panic!("{count} slots of a ring of 4")
            };
            assert_eq!((error.requested, error.ring), (count, 4));
            let tried = producer.try_publish_batch(count, |_| {});
            assert!(matches!(tried, Err(TryBatchError::TooLarge(_))), "{tried:?}");
            let timed = producer.publish_batch_within(LONG, count, |_| {});
            assert!(matches!(timed, Err(TimedBatchError::TooLarge(_))), "{timed:?}");
            let with = producer.publish_batch_with(|_: &mut i64, _: Sequence, ()| {}, vec![((),); count]);
            assert!(matches!(with, Err(BatchError::TooLarge(_))), "{with:?}");
            assert!(matches!(producer.claim(count), Err(BatchError::TooLarge(_))));
            assert!(matches!(producer.offer_batch(count, |_| {}), Err(TryBatchError::TooLarge(_))));
        }
        // The producer can still publish.
        assert_eq!(producer.publish_batch(4, |_| {}).expect("open"), 0..4);
        drop_and_join(producer, running);
    });
}

/// In LMAX Disruptor, the sequence of a dead handler still gates the producers, which park forever.
///
/// If this crate had that defect, the parked producers would never wake up.
#[test]
fn parked_producers_wake_when_a_handler_dies() {
    within("producers parked after a handler dies", || {
        let gate = Gate::default();
        let held = gate.clone();
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            producers: multi;
            wait: Blocking::after(0);
            producer_wait: Blocking::after(0);
            alive(sequence) = |_| {};
            dies(sequence) = move |n| {
                held.pass();
                if n == 0 { Err("dead") } else { Ok(()) }
            };
            < (alive, dies) >
        };
        let (producer, running) = pipeline.spawn().expect("starts");
        let parked = [producer.clone(), producer.clone(), producer].map(|mut producer| {
            thread::spawn(move || {
                loop {
                    if let Err(closed) = producer.publish(|_| {}) {
                        return closed;
                    }
                }
            })
        });
        let monitor = running.monitor();
        until("all three wait", || monitor.published() == 5);
        gate.open();
        for producer in parked {
            assert_eq!(producer.join().expect("no panic").stage(), Some("dies"));
        }
        join_failed(running);
    });
}

/// Parks like `Blocking` and counts its polls.
#[derive(Clone)]
struct CountedPolls(Arc<AtomicU32>);

impl Wait for CountedPolls {
    const BLOCKS: bool = true;

    fn idle(&mut self, _: u32) -> Idle {
        self.0.fetch_add(1, Ordering::Relaxed);
        Idle::Park(None)
    }
}

/// In LMAX Disruptor, only the producer's cursor wakes a blocking wait strategy, so stages that wait for
/// other stages spin. Another LMAX wait strategy can lose a wake-up.
///
/// If this crate had the first defect, `behind` would busy-poll while `slow` is working. If it had the
/// second, `behind` would never handle the last event.
#[test]
fn a_blocking_stage_parks_while_it_waits_for_another_stage() {
    within("a blocking stage after a slow one", || {
        const EVENTS: u32 = 200;
        let (looks, handled) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicU32::new(0)));
        let (counted, count) = (CountedPolls(Arc::clone(&looks)), Arc::clone(&handled));
        let pipeline = disruptor! {
            event: i64;
            ring: 256;
            slow(sequence) { batch: 1, wait: Blocking::default() } = |n| {
                // A spinning stage would poll thousands of times during this work.
                let mut work = 0_u64;
                for step in 0..20_000 {
                    work = std::hint::black_box(work.wrapping_mul(31) + step + n as u64);
                }
            };
            behind(sequence) { wait: counted } = move |_| { count.fetch_add(1, Ordering::Relaxed); };
            < slow -> behind >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        (0..EVENTS).for_each(|_| assert!(producer.publish(|_| {}).is_ok()));
        until("it is woken for the last event, too", || handled.load(Ordering::Relaxed) == EVENTS);
        drop_and_join(producer, running);
        let looks = looks.load(Ordering::Relaxed);
        assert!(looks <= 4 * EVENTS, "{looks} looks for {EVENTS} events");
    });
}

/// The crate badbatch declares callbacks that it never calls.
///
/// If this crate had that defect, one of the counts would stay 0.
#[test]
fn every_life_cycle_callback_is_called() {
    #[derive(Default)]
    struct Calls([u32; 4]);
    impl Handler<i64> for Calls {
        fn on_start(&mut self) {
            self.0[0] += 1;
        }
        fn on_batch_start(&mut self, _: usize, _: usize) {
            self.0[1] += 1;
        }
        fn on_event(&mut self, _: &i64, _: Sequence, end_of_batch: bool) -> HandlerResult {
            self.0[2] += u32::from(end_of_batch);
            Ok(())
        }
        fn on_stop(&mut self) {
            self.0[3] += 1;
        }
    }
    within("callbacks", || {
        let work = Calls::default();
        let pipeline = disruptor! { event: i64; work { batch: 1 }; < work > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_sequences(0..3);
        drop(producer);
        assert_eq!(running.join().expect("no stage fails").work.0, [1, 3, 3, 1]);
    });
}

/// In disruptor-rs, pinning a stage to another core panics if the calling thread is already pinned.
///
/// If this crate had that defect, the inner `run` would panic or report that the last core doesn't exist.
#[test]
fn a_pinned_thread_can_pin_a_stage_to_another_core() {
    within("pinning from a pinned thread", || {
        let cores = usable_cores();
        let (one, other) = (cores[0], cores[cores.len() - 1]);
        if one == other {
            testkit::skip("pinning to another core needs two cores");
        }
        let pipeline = disruptor! {
            event: i64;
            pinned(sequence) { core: one } = |_| {
                let mut count = 0;
                let pipeline = disruptor! {
                    event: i64;
                    first(sequence) { core: one } = |_| {};
                    second(sequence) { core: other } = |_| count += 1;
                    < first -> second >
                };
                pipeline.run(|producer| producer.publish(|_| {}).map(drop)).expect("starts").0.expect("open");
                assert_eq!(count, 1);
            };
            < pinned >
        };
        pipeline.run(|producer| producer.publish(|_| {}).map(drop)).expect("starts").0.expect("open");
    });
}
