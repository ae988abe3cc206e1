//! What happens after a handler returns an error: skip, retry, stop, or a decision by a closure.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::time::Duration;

use crate::common::{
    Gate, Locked, Publishing, catch, drop_and_join, join_failed, shared_list, until, within,
};
use disruptor_pipeline::{Decision, Fault, Handler, HandlerResult, Sequence, disruptor};

/// A handler that records its calls and fails a given number of times on selected events. A gate blocks it at
/// event 0, so that the other events form one batch.
#[derive(Default)]
struct FailingHandler {
    at: Vec<(Sequence, u32)>,
    calls: Vec<(Sequence, bool)>,
    gate: Gate,
}

const ALWAYS: u32 = u32::MAX;

impl FailingHandler {
    fn at(at: &[(Sequence, u32)]) -> (Self, Gate) {
        let gate = Gate::default();
        (Self { at: at.to_vec(), gate: gate.clone(), ..Self::default() }, gate)
    }

    /// Returns the handled sequences, with a dot after the last one of a batch.
    fn calls(&self) -> String {
        let call = |(sequence, end): &(Sequence, bool)| format!("{sequence}{}", if *end { "." } else { "" });
        self.calls.iter().map(call).collect::<Vec<_>>().join(" ")
    }
}

impl Handler<i64> for FailingHandler {
    fn on_event(&mut self, _: &i64, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.gate.pass();
        assert!(self.calls.len() < 60, "retried without end");
        self.calls.push((sequence, end_of_batch));
        match self.at.iter_mut().find(|(at, times)| *at == sequence && *times > 0) {
            Some((_, times)) => {
                *times -= u32::from(*times != ALWAYS);
                Err(format!("no {sequence}").into())
            }
            None => Ok(()),
        }
    }
}

/// The result of `six_events!`.
struct Outcome {
    calls: String,
    after: Vec<Sequence>,
    skipped: u64,
    failure: Option<String>,
}

/// Runs `work -> after` on the events 0 to 5, of which the last five form one batch. `work` fails at `$at`,
/// and uses the given error policy.
macro_rules! six_events {
    ($at:expr, $($policy:tt)*) => {
        within("six events", || {
            let (work, gate) = FailingHandler::at(&$at);
            let after = shared_list();
            let seen = Arc::clone(&after);
            let pipeline = disruptor! {
                event: i64;
                ring: 8;
                work { on_error: $($policy)* };
                after(sequence) = move |n| seen.locked().push(n);
                < work -> after >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            gate.reached();
            producer.publish_sequences(1..6);
            gate.open();
            drop(producer);
            let monitor = running.monitor();
            let (handlers, ended) = running.finish();
            let skipped = monitor.stage("work").expect("there is one").skipped;
            assert_eq!(monitor.stage("after").expect("there is one").skipped, 0);
            let after = after.locked().clone();
            let failure = ended.err().map(|failure| failure.to_string());
            Outcome { calls: handlers.work.calls(), after, skipped, failure }
        })
    };
}

#[test]
fn a_handler_error_stops_the_pipeline_by_default() {
    let left = six_events!([(3, 1)], stop);
    assert_eq!(left.calls, "0. 1 2 3");
    assert_eq!(left.failure.as_deref(), Some("stage `work` failed at sequence 3: no 3"));
    // The handler takes the end-of-batch flag, so no event counts as handled until the batch ends.
    assert_eq!((left.after, left.skipped), (vec![0], 0));
}

#[test]
fn skip_counts_the_event_and_passes_it_to_later_stages() {
    let left = six_events!([(0, 1), (2, 1), (5, 1)], skip);
    assert_eq!((left.calls.as_str(), left.skipped, left.failure), ("0. 1 2 3 4 5.", 3, None));
    assert_eq!(left.after, [0, 1, 2, 3, 4, 5]);
}

#[test]
fn retry_repeats_the_batch_from_its_start() {
    let left = six_events!([(3, 2)], retry(2));
    assert_eq!(left.calls, "0. 1 2 3 1 2 3 1 2 3 4 5.");
    assert_eq!((left.after, left.skipped, left.failure), (vec![0, 1, 2, 3, 4, 5], 0, None));
}

#[test]
fn retry_of_the_last_event_closes_the_batch_again() {
    let left = six_events!([(5, 1), (0, 1)], retry(1));
    assert_eq!((left.calls.as_str(), left.failure), ("0. 0. 1 2 3 4 5. 1 2 3 4 5.", None));
}

#[test]
fn retry_stops_the_pipeline_after_its_last_try() {
    let left = six_events!([(2, ALWAYS)], retry(3));
    assert_eq!(left.calls, "0. 1 2 1 2 1 2 1 2");
    assert_eq!(left.failure.as_deref(), Some("stage `work` failed at sequence 2: no 2"));
    assert_eq!((left.after, left.skipped), (vec![0], 0));
}

#[test]
fn retry_can_skip_the_event_after_its_last_try() {
    let left = six_events!([(2, ALWAYS)], retry(Retry::times(1).then(Skip)));
    assert_eq!((left.calls.as_str(), left.skipped, left.failure), ("0. 1 2 1 2 3 4 5.", 1, None));
    assert_eq!(left.after, [0, 1, 2, 3, 4, 5]);
}

/// These correspond to `SimpleBatchRewindStrategy`, `NanosecondPauseBatchRewindStrategy` and
/// `EventuallyGiveUpOnBatchRewindStrategy` in LMAX Disruptor.
#[test]
fn retry_covers_the_rewind_strategies_of_lmax() {
    let rewound = format!("0. {}1 2 3 4 5.", "1 2 ".repeat(15));
    let left = six_events!([(2, 15)], retry(Retry::forever()));
    assert_eq!((left.calls, left.skipped, left.failure), (rewound.clone(), 0, None));
    let left = six_events!([(2, 15)], retry(Retry::forever().with_pause(Duration::from_nanos(100))));
    assert_eq!((left.calls, left.skipped, left.failure), (rewound, 0, None));
    let left = six_events!([(2, 4)], retry(Retry::times(3).with_pause(Duration::from_nanos(100))));
    assert_eq!(left.calls, "0. 1 2 1 2 1 2 1 2");
    assert_eq!(left.failure.as_deref(), Some("stage `work` failed at sequence 2: no 2"));
}

/// Only one of the two error types asks for a retry, like `RewindableException` in LMAX Disruptor.
#[test]
fn a_policy_can_decide_by_the_type_of_the_error() {
    within("errors of two types", || {
        let mut tries = 0;
        let pipeline = disruptor! {
            event: i64;
            on_error: |fault| {
                if fault.error.is::<std::num::ParseIntError>() {
                    Decision::Retry(Duration::ZERO)
                } else {
                    Decision::Stop
                }
            };
            work(sequence) = move |n| {
                tries += 1;
                match (n, tries) {
                    (0, ..3) => "x".parse::<i64>().map(drop).map_err(disruptor_pipeline::BoxError::from),
                    (1, _) => Err("limit exceeded".into()),
                    _ => Ok(()),
                }
            };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let _ = (0..2).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let failure = join_failed(running);
        assert_eq!(failure.to_string(), "stage `work` failed at sequence 1: limit exceeded");
    });
}

/// A failure on a second event in the batch must not reset the first event's retry count.
#[test]
fn retry_gives_up_two_failing_events_of_one_batch() {
    let left = six_events!([(2, ALWAYS), (4, ALWAYS)], retry(Retry::times(2).then(Skip)));
    assert_eq!((left.skipped, left.failure), (2, None), "after {}", left.calls);
    assert_eq!(left.after, [0, 1, 2, 3, 4, 5]);
    assert!(left.calls.ends_with(" 5."), "{}", left.calls);
}

#[test]
fn retry_counts_the_tries_of_each_event() {
    let faults = shared_list();
    let seen = Arc::clone(&faults);
    let left = six_events!([(1, 2), (4, 1)], move |fault| {
        let told = format!("{} {} {} {}", fault.stage, fault.sequence, fault.error, fault.tries);
        seen.locked().push(told);
        Decision::Retry(Duration::ZERO)
    });
    assert_eq!((left.calls.as_str(), left.failure), ("0. 1 1 1 2 3 4 1 2 3 4 5.", None));
    assert_eq!(*faults.locked(), ["work 1 no 1 1", "work 1 no 1 2", "work 4 no 4 1"]);
}

#[test]
fn a_panic_does_not_go_to_the_error_policy() {
    within("a panic beside a policy", || {
        let pipeline = disruptor! {
            event: i64;
            on_error: skip;
            work(sequence) = |n| { if n == 1 { panic!("suspect") } };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let _ = (0..3).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let failure = join_failed(running);
        assert_eq!((failure.sequence(), failure.is_panic()), (1, true));
    });
}

/// A custom policy that allows three skips. Each clone has its own count.
#[derive(Clone, Default)]
struct ThreeSkips(u32);

impl disruptor_pipeline::OnError for ThreeSkips {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        self.0 += 1;
        if self.0 <= 3 { Decision::Skip } else { Decision::Stop }
    }
}

#[test]
fn each_stage_has_its_own_copy_of_the_pipelines_policy() {
    within("a policy for all stages", || {
        let odd = |n: Sequence| if n % 2 == 1 { Err("odd") } else { Ok(()) };
        let pipeline = disruptor! {
            event: i64;
            ring: 64;
            on_error: ThreeSkips::default();
            a(sequence) = odd;
            b(sequence) = odd;
            c(sequence) { on_error: skip } = odd;
            d(sequence) { on_error: Stop } = |_| Ok::<(), &str>(());
            < a -> (b, c) -> d >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        let monitor = running.monitor();
        producer.publish_sequences(0..6);
        until("all have skipped", || monitor.stages().iter().all(|stage| stage.cursor == 6));
        let skipped = || monitor.stages().iter().map(|stage| stage.skipped).collect::<Vec<_>>();
        assert_eq!(skipped(), [3, 3, 3, 0]);
        let _ = (0..2).try_for_each(|_| producer.publish(|_| {}).map(drop));
        drop(producer);
        let failure = join_failed(running);
        assert_eq!((failure.stage(), failure.sequence()), ("a", 7));
        assert_eq!(skipped(), [3, 3, 3, 0]);
    });
}

/// Without the halt, the handler would be retried forever, or for hours. Downstream stages don't receive the
/// failing event.
#[test]
fn a_halt_ends_an_endless_retry() {
    for pause in [Duration::ZERO, Duration::from_secs(3_600)] {
        within("a halt during a retry", move || {
            let tried = Gate::default();
            let reached = tried.clone();
            tried.open();
            let pipeline = disruptor! {
                event: i64;
                work(sequence) { on_error: move |_| Decision::Retry(pause) } = move |_| {
                    reached.pass();
                    Err::<(), _>("busy")
                };
                after(sequence) = |n| assert!(n < 0, "no event gets here");
                < work -> after >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            tried.reached();
            running.halt().map(drop).expect("a halt is no failure");
            assert!(producer.publish(|_| {}).expect_err("closed").is_halted());
        });
    }
}

#[test]
fn slices_are_skipped_and_retried_as_a_whole() {
    let skip = (0, 2, 4, vec![0..1, 1..4, 4..5]);
    let retry = (1, 1, 0, vec![0..1, 1..4, 1..4, 4..5]);
    for (retries, mut failures, skipped, expected) in [skip, retry] {
        within("slices that fail", move || {
            let (gate, calls) = (Gate::default(), shared_list());
            let (held, seen) = (gate.clone(), Arc::clone(&calls));
            let pipeline = disruptor! {
                event: i64;
                ring: 4;
                work(&[*], sequence) {
                    on_error: retry(Retry::times(retries).then(Skip))
                } = move |events, first| {
                    held.pass();
                    seen.locked().push(first..first + events.len() as i64);
                    if first > 0 && failures > 0 {
                        failures -= 1;
                        return Err("no");
                    }
                    Ok(())
                };
                < work >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            producer.publish_blank();
            gate.reached();
            producer.publish_sequences(1..4);
            let monitor = running.monitor();
            gate.open();
            until("all stages have handled everything", || {
                monitor.stage("work").is_some_and(|work| work.cursor == 4)
            });
            producer.publish_blank();
            drop_and_join(producer, running);
            assert_eq!(*calls.locked(), expected);
            assert_eq!(monitor.stage("work").expect("there is one").skipped, skipped);
        });
    }
}

/// The retry omits gaps, and the last event before a gap gets the end-of-batch flag.
#[test]
fn a_retry_omits_gaps() {
    within("a retry among gaps", || {
        let (work, gate) = FailingHandler::at(&[(3, 1), (4, 1)]);
        let pipeline = disruptor! {
            event: i64;
            ring: 8;
            producers: multi;
            work {
                on_error: |fault| {
                    if fault.sequence == 3 { Decision::Retry(Duration::ZERO) } else { Decision::Skip }
                }
            };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        gate.reached();
        for n in 1..7 {
            let hole = n == 2 || n == 6;
            let write = |_: &mut i64| {
                if hole {
                    resume_unwind(Box::new("a gap"))
                }
            };
            let told = catch(|| producer.publish(write));
            assert_eq!(told.is_err(), hole);
        }
        gate.open();
        drop(producer);
        let monitor = running.monitor();
        let handlers = running.join().expect("no failure is left");
        assert_eq!(handlers.work.calls(), "0. 1 3 1 3 4 5.");
        assert_eq!(monitor.stage("work").expect("there is one").skipped, 1);
    });
}
