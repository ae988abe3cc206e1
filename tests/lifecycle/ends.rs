//! Regression tests for rare ways to end a pipeline. Each case once hung, lost an event, or didn't compile.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use crate::common::{Gate, Publishing, catch, drop_and_join, join_stages, shared_counter, until, within};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{Handler, HandlerResult, JoinError, Monitor, disruptor};

/// An error whose destructor reads the failure of the pipeline.
#[derive(Debug)]
struct ReadsFailureOnDrop(Arc<OnceLock<Monitor>>);

impl std::fmt::Display for ReadsFailureOnDrop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("curious")
    }
}

impl std::error::Error for ReadsFailureOnDrop {}

impl Drop for ReadsFailureOnDrop {
    fn drop(&mut self) {
        assert!(self.0.get().is_none_or(|monitor| monitor.failure().is_some()));
    }
}

#[test]
fn dropping_a_second_failures_error_can_read_the_first_failure() {
    within("two failures", || {
        let monitor = Arc::new(OnceLock::new());
        let gate = Gate::default();
        let failing = |monitor: &Arc<OnceLock<Monitor>>, gate: &Gate| {
            let (monitor, gate) = (Arc::clone(monitor), gate.clone());
            move |_: &i64, _: i64, _: bool| {
                gate.pass();
                Err::<(), _>(ReadsFailureOnDrop(Arc::clone(&monitor)))
            }
        };
        let (left, right) = (failing(&monitor, &gate), failing(&monitor, &gate));
        let (mut producer, running) = disruptor! { < (left, right) > }.spawn().expect("it starts");
        monitor.set(running.monitor()).expect("set once");
        producer.publish_value(1);
        gate.open();
        let failure = running.drain().map(drop).expect_err("both fail");
        assert_eq!(failure.cause().to_string(), "curious");
    });
}

#[test]
fn a_drain_ends_the_wait_of_a_producer_on_a_full_ring() {
    within("a drain beside a blocked producer", || {
        let gate = Gate::default();
        let held = gate.clone();
        let handle = move |_: &i64, _: i64, _: bool| held.pass();
        let pipeline =
            disruptor! { ring: 2; wait: Blocking::default(); producer_wait: Blocking::after(0); < handle > };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let monitor = running.monitor();
        let (closed, told) = mpsc::channel();
        let publishing = thread::spawn(move || {
            while producer.publish(|event| *event = 1).is_ok() {}
            closed.send(()).expect("the receiver is alive");
        });
        gate.reached();
        until("the ring is full", || monitor.published() == 2);
        // This is nearly always long enough for the producer to park. The test must pass even if it hasn't
        // parked.
        thread::sleep(Duration::from_millis(20));
        monitor.drain();
        told.recv().expect("the producer is told, though the handler does not move");
        gate.open();
        publishing.join().expect("no panic");
        join_stages(running);
    });
}

#[test]
fn dropping_an_overdue_pipeline_does_not_wait() {
    within("the drop of an overdue pipeline", || {
        let gate = Gate::default();
        let held = gate.clone();
        let handle = move |_: &i64, _: i64, _: bool| held.pass();
        let (mut producer, running) = disruptor! { < handle > }.spawn().expect("it starts");
        producer.publish_value(1);
        gate.reached();
        let monitor = running.monitor();
        let late = running.halt_within(Duration::from_millis(10)).map(drop);
        assert!(matches!(late, Err(JoinError::Overdue(_))));
        drop(late);
        gate.open();
        crate::common::until_ended(&monitor);
    });
}

/// A wait strategy that can be cloned only a given number of times.
struct LimitedClones(Arc<AtomicI64>);

impl Clone for LimitedClones {
    fn clone(&self) -> Self {
        assert!(self.0.fetch_sub(1, Ordering::Relaxed) > 0, "no more clones");
        Self(Arc::clone(&self.0))
    }
}

impl Wait for LimitedClones {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        thread::yield_now();
        Idle::Look
    }
}

#[test]
fn a_failed_clone_of_a_producer_does_not_delay_the_end() {
    within("the end after a failed clone", || {
        let handle = |_: &i64, _: i64, _: bool| {};
        let wait = LimitedClones(shared_counter());
        let (producer, running) =
            disruptor! { producers: multi; producer_wait: wait; < handle > }.spawn().expect("it starts");
        let cloned = catch(|| producer.clone());
        assert!(cloned.is_err());
        drop_and_join(producer, running);
    });
}

#[test]
fn claims_from_before_a_drain_are_published_and_handled() {
    within("claims that wait during a drain", || {
        let gate = Gate::default();
        let (held, count) = (gate.clone(), shared_counter());
        let counted = Arc::clone(&count);
        let handle = move |_: &i64, _: i64, _: bool| {
            held.pass();
            counted.fetch_add(1, Ordering::Relaxed);
        };
        let pipeline = disruptor! { ring: 2; producers: multi; < handle > };
        let (mut producer, running) = pipeline.spawn().expect("it starts");
        let monitor = running.monitor();
        for _ in 0..2 {
            producer.publish_value(1);
        }
        gate.reached();
        let pending: Vec<_> = (0..3)
            .map(|_| {
                let mut producer = producer.clone();
                thread::spawn(move || producer.publish(|event| *event = 2))
            })
            .collect();
        until("all have claimed", || monitor.published() == 5);
        monitor.drain();
        assert!(producer.publish(|event| *event = 3).is_err());
        gate.open();
        for publishing in pending {
            publishing.join().expect("no panic").expect("claimed before the drain");
        }
        join_stages(running);
        assert_eq!(count.load(Ordering::Relaxed), 5);
    });
}

/// A handler without state that has the same name as its stage.
#[allow(non_camel_case_types)]
struct journal;

impl Handler<i64> for journal {
    fn on_event(&mut self, event: &i64, _: i64, _: bool) -> HandlerResult {
        assert_eq!(*event, 7);
        Ok(())
    }
}

#[test]
fn a_handler_can_be_a_unit_struct_named_like_its_stage() {
    let pipeline = disruptor! { < journal > };
    pipeline.run(|producer| producer.publish(|event| *event = 7)).expect("nothing fails").0.expect("open");
}
