//! Tests the state after a failure, simultaneous failures, and failures in unusual places: lifecycle calls,
//! error policies and panic payloads.

use std::fmt;
use std::io;
use std::panic::{panic_any, resume_unwind};
use std::sync::{Arc, Mutex};

use crate::common::{Gate, Locked, Publishing, join_failed, until, until_ended, within};
use disruptor_pipeline::{Cause, Decision, Failure, Handler, HandlerResult, Sequence, disruptor};

/// A handler that passes each call to a closure and records it.
struct ScriptedHandler<F> {
    calls: Vec<String>,
    act: F,
}

impl<F> ScriptedHandler<F> {
    fn new(act: F) -> Self
    where
        F: FnMut(&str) -> HandlerResult,
    {
        Self { calls: Vec::new(), act }
    }
}

impl<F: FnMut(&str) -> HandlerResult> ScriptedHandler<F> {
    fn call(&mut self, what: String) -> HandlerResult {
        self.calls.push(what);
        (self.act)(self.calls.last().expect("just pushed"))
    }
}

impl<F: FnMut(&str) -> HandlerResult> Handler<i64> for ScriptedHandler<F> {
    fn on_start(&mut self) {
        self.call("start".to_owned()).expect("only panics here");
    }

    fn on_batch_start(&mut self, _: usize, _: usize) {
        self.call("batch".to_owned()).expect("only panics here");
    }

    fn on_event(&mut self, _: &i64, sequence: Sequence, _: bool) -> HandlerResult {
        self.call(format!("event {sequence}"))
    }

    fn on_stop(&mut self) {
        self.call("stop".to_owned()).expect("only panics here");
    }
}

/// Returns an error at this call.
fn failing_at(call: &'static str) -> impl FnMut(&str) -> HandlerResult {
    move |what| if what == call { Err("no more".into()) } else { Ok(()) }
}

/// Panics at this call.
fn panicking_at(call: &'static str) -> impl FnMut(&str) -> HandlerResult {
    move |what| if what == call { panic!("at {what}") } else { Ok(()) }
}

#[test]
fn finish_returns_the_handlers_after_a_failure() {
    within("finish", || {
        let gate = Gate::default();
        let held = gate.clone();
        let act = move |what: &str| {
            if what == "event 2" {
                held.pass();
                return Err("no more".into());
            }
            Ok(())
        };
        let (first, second) = (ScriptedHandler::new(failing_at("never")), ScriptedHandler::new(act));
        let pipeline = disruptor! { event: i64; ring: 8; second { batch: 1 }; < first -> second > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_sequences(0..4);
        gate.open();
        drop(producer);
        let (handlers, ended) = running.finish();
        assert_eq!(ended.expect_err("it failed").to_string(), "stage `second` failed at sequence 2: no more");
        let calls = ["start", "batch", "event 0", "batch", "event 1", "batch", "event 2", "stop"];
        assert_eq!(handlers.second.calls, calls);
        assert_eq!(handlers.first.calls.iter().filter(|call| call.starts_with("event")).count(), 4);
    });
}

/// Runs three stages on three events, with `act` as the second stage's handler. Returns the failure and the
/// calls of the second stage.
fn run_with_second_stage(
    act: impl FnMut(&str) -> HandlerResult + Send + 'static,
) -> (Option<Failure>, Vec<String>) {
    within("a stage that fails in a rare place", || {
        let (first, second, third) = (
            ScriptedHandler::new(failing_at("never")),
            ScriptedHandler::new(act),
            ScriptedHandler::new(failing_at("never")),
        );
        let pipeline = disruptor! { event: i64; ring: 8; < first -> second -> third > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        // The pipeline may close before the third event.
        let _ = (0..3).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let monitor = running.monitor();
        let (handlers, ended) = running.finish();
        assert!(monitor.stages().iter().all(|stage| stage.ended));
        assert_eq!(handlers.third.calls.last().map(String::as_str), Some("stop"));
        (ended.err(), handlers.second.calls)
    })
}

#[test]
fn a_panic_in_on_start_or_on_batch_start_fails_the_stage() {
    let (failure, calls) = run_with_second_stage(panicking_at("start"));
    assert_eq!(failure.expect("failed").to_string(), "stage `second` panicked at sequence 0: at start");
    assert_eq!(calls, ["start", "stop"]);
    let (failure, calls) = run_with_second_stage(panicking_at("batch"));
    assert_eq!(failure.expect("failed").to_string(), "stage `second` panicked at sequence 0: at batch");
    assert_eq!(calls, ["start", "batch", "stop"]);
}

#[test]
fn a_panic_in_on_stop_fails_the_stage() {
    let (failure, calls) = run_with_second_stage(panicking_at("stop"));
    assert_eq!(failure.expect("failed").to_string(), "stage `second` panicked at sequence 3: at stop");
    assert_eq!(calls.iter().filter(|call| *call == "stop").count(), 1);
}

#[test]
fn a_panic_in_on_stop_does_not_replace_an_earlier_failure() {
    let act = |what: &str| match what {
        "event 1" => Err("first".into()),
        "stop" => panic!("second"),
        _ => Ok(()),
    };
    let (failure, _) = run_with_second_stage(act);
    assert_eq!(failure.expect("failed").to_string(), "stage `second` failed at sequence 1: first");
}

#[test]
fn a_panic_in_an_error_policy_fails_the_stage_at_that_event() {
    within("a policy that panics", || {
        let pipeline = disruptor! {
            event: i64;
            work(sequence) {
                on_error: |_| panic!("undecided")
            } = |n| if n == 1 { Err("no") } else { Ok(()) };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let _ = (0..3).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let failure = join_failed(running);
        assert_eq!(failure.to_string(), "stage `work` panicked at sequence 1: undecided");
    });
}

#[test]
fn the_first_of_two_failures_is_reported() {
    within("two failing stages", || {
        let (gate_b, gate_c) = (Gate::default(), Gate::default());
        let (held_b, held_c) = (gate_b.clone(), gate_c.clone());
        let pipeline = disruptor! {
            event: i64;
            b(sequence) = move |_| { held_b.pass(); Err::<(), _>("b's") };
            c(sequence) = move |_| { held_c.pass(); if true { panic!("c's") } };
            d(sequence) = |n| assert!(n < 0, "no event gets here");
            < (b, c) -> d >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        gate_b.reached();
        gate_c.reached();
        let monitor = running.monitor();
        gate_c.open();
        until("c has failed", || monitor.failure().is_some());
        // The monitor can show the failure just before the producer learns of it.
        let closed = std::iter::repeat_with(|| producer.publish(|_| {})).find_map(Result::err);
        let closed = closed.expect("the pipeline is closed");
        gate_b.open();
        let failure = join_failed(running);
        for told in [closed.failure().expect("failed"), &failure, &monitor.failure().expect("failed")] {
            assert_eq!(told.to_string(), "stage `c` panicked at sequence 0: c's");
        }
    });
}

#[test]
fn a_panic_payload_can_be_taken_once() {
    within("a payload", || {
        let pipeline =
            disruptor! { event: i64; work(sequence) = |n| if n == 0 { panic_any(vec![1, 2, 3]) }; < work > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        let monitor = running.monitor();
        until("it has failed", || monitor.failure().is_some());
        let failure = join_failed(running);
        let Cause::Panic(panic) = failure.cause() else { panic!("{failure:?}") };
        assert_eq!(panic.message(), "a panic without a message");
        let payload = panic.take_payload().expect("the first to ask gets it");
        assert_eq!(payload.downcast_ref::<Vec<i32>>(), Some(&vec![1, 2, 3]));
        // The producer's error reports the same panic, but the payload has already been taken.
        let closed = producer.publish(|_| {}).expect_err("the pipeline is closed");
        let Some(Cause::Panic(panic)) = closed.cause() else { panic!("{closed:?}") };
        assert!(panic.take_payload().is_none());
    });
}

#[test]
fn a_handlers_error_keeps_its_type() {
    within("an error with its type", || {
        let pipeline = disruptor! {
            event: i64;
            work(sequence) = |_| Err::<(), _>(io::Error::new(io::ErrorKind::StorageFull, "no space"));
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        until_ended(&running.monitor());
        let closed = producer.publish(|_| {}).expect_err("the pipeline is closed");
        let told = "the pipeline is closed: stage `work` failed at sequence 0: no space";
        assert_eq!(closed.to_string(), told);
        let failure = std::error::Error::source(&closed).expect("a closing failure");
        let error = failure.source().expect("its error").downcast_ref::<io::Error>().expect("the same");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        join_failed(running);
    });
}

/// A panic payload or error that panics when it is first dropped.
#[derive(Debug)]
struct PanicsOnFirstDrop;

impl fmt::Display for PanicsOnFirstDrop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("evil")
    }
}

impl std::error::Error for PanicsOnFirstDrop {}

impl Drop for PanicsOnFirstDrop {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            resume_unwind(Box::new("the drop of a payload"));
        }
    }
}

/// Two parallel stages fail, and the cause of the second failure panics when it is dropped. No thread may
/// hang.
#[test]
fn a_failure_cause_that_panics_on_drop_does_not_hang_the_pipeline() {
    let fail: [fn() -> Result<(), PanicsOnFirstDrop>; 2] =
        [|| Err(PanicsOnFirstDrop), || panic_any(PanicsOnFirstDrop)];
    for fail in fail {
        within("a cause whose drop panics", move || {
            let (gate_c, seen) = (Gate::default(), Arc::new(Mutex::new(0)));
            let (held_c, seen_by_d) = (gate_c.clone(), Arc::clone(&seen));
            let pipeline = disruptor! {
                event: i64;
                b(sequence) = |_| Err::<(), _>("b's");
                c(sequence) = move |_| { held_c.pass(); fail() };
                d(sequence) = move |_| *seen_by_d.locked() += 1;
                < (b, c) -> d >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            gate_c.reached();
            let monitor = running.monitor();
            until("b has failed", || monitor.failure().is_some());
            gate_c.open();
            until_ended(&monitor);
            assert_eq!(join_failed(running).stage(), "b");
            assert_eq!(*seen.locked(), 0);
        });
    }
}

#[test]
fn a_policy_that_stops_reports_the_handlers_error() {
    within("a policy that stops", || {
        let pipeline = disruptor! {
            event: i64;
            on_error: |fault| if fault.sequence < 2 { Decision::Skip } else { Decision::Stop };
            work(sequence) = |_| Err::<(), _>("no");
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let _ = (0..4).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let failure = join_failed(running);
        assert_eq!(failure.to_string(), "stage `work` failed at sequence 2: no");
    });
}
