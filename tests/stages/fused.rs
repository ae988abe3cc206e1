//! Fused stages share a thread, but keep the graph's order. They fail and stop just like stages that have
//! their own threads.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;

use crate::common::{FewTypes, Gate, Publishing, catch, drop_and_join, join_failed, until, within};
use disruptor_pipeline::wait::{
    Blocking, BusySpin, LiteBlocking, PhasedBackoff, Sleeping, SpinHint, TimeoutBlocking, Wait, Yielding,
};
use disruptor_pipeline::{Handler, HandlerResult, Sequence, disruptor};

const RING: i64 = 4;
/// The sequence at which a stage fails.
const FAILS_AT: Sequence = 11;
/// The number of events that fit into the ring once a stage has failed at `FAILS_AT`.
const CAPACITY: i64 = FAILS_AT + RING;

/// The stages of `a + b -> (c, d + e) -> f`. Each entry has the stage's name, its upstream stages, and the
/// stages that can't continue if it fails.
const STAGES: [(&str, &[usize], &[usize]); 6] = [
    ("a", &[], &[1, 2, 3, 4, 5]),
    ("b", &[0], &[2, 3, 4, 5]),
    ("c", &[1], &[5]),
    ("d", &[1], &[4, 5]),
    ("e", &[3], &[5]),
    ("f", &[2, 4], &[]),
];

/// Counts the events of each stage and makes one stage fail.
#[derive(Clone)]
struct StageScript {
    fails: usize,
    panics: bool,
    gate: Gate,
    handled: Arc<[AtomicI64; 6]>,
}

impl StageScript {
    fn new(fails: usize, panics: bool) -> Self {
        Self { fails, panics, gate: Gate::default(), handled: Arc::default() }
    }

    fn handler(&self, stage: usize) -> impl FnMut(&i64, Sequence) -> Result<(), &'static str> + use<> {
        let script = self.clone();
        move |_, sequence| {
            let handled = |stage: usize| script.handled[stage].load(Ordering::Relaxed);
            assert_eq!(sequence, handled(stage), "each sequence once, in order");
            let (_, upstreams, _) = STAGES[stage];
            assert!(upstreams.iter().all(|upstream| handled(*upstream) > sequence), "after its upstreams");
            if (stage, sequence) == (script.fails, FAILS_AT) {
                script.gate.pass();
                if script.panics {
                    resume_unwind(Box::new("went wrong"));
                }
                return Err("limit exceeded");
            }
            script.handled[stage].fetch_add(1, Ordering::Relaxed);
            Ok(())
        }
    }

    fn handled(&self) -> [i64; 6] {
        std::array::from_fn(|stage| self.handled[stage].load(Ordering::Relaxed))
    }
}

macro_rules! pipeline {
    ($script:expr, $wait:expr, $producers:ident, $ring:tt, $batch:expr) => {
        disruptor! {
            event: i64;
            ring: $ring;
            producers: $producers;
            wait: $wait.clone();
            producer_wait: $wait.clone();
            a(&*, sequence) { batch: $batch } = $script.handler(0);
            b(&*, sequence) = $script.handler(1);
            c(&*, sequence) { batch: $batch } = $script.handler(2);
            d(&*, sequence) { batch: $batch } = $script.handler(3);
            e(&*, sequence) = $script.handler(4);
            f(&*, sequence) { batch: $batch } = $script.handler(5);
            < a + b -> (c, d + e) -> f >
        }
    };
}

/// Each stage sees every event in order, in rings of several sizes.
fn every_stage_sees_all_events_in_order(wait: impl Wait + Clone, events: i64) {
    macro_rules! rings {
        ($($producers:ident $ring:tt)*) => {$(
            if const { crate::common::STRESS || $ring == 64 } {
                let own = wait.clone();
                within(concat!("in order, ", stringify!($producers), ", ", $ring), move || {
                    let script = StageScript::new(usize::MAX, false);
                    let (mut producer, running) =
                        pipeline!(script, own, $producers, $ring, $ring).spawn().expect("starts");
                    producer.publish_sequences(0..events);
                    drop_and_join(producer, running);
                    assert_eq!(script.handled(), [events; 6]);
                });
            }
        )*};
    }
    rings!(single 1 single 2 single 64 multi 1 multi 2 multi 64);
}

/// Each stage fails once with an error and once with a panic, while a producer waits on a full ring. Upstream
/// and parallel stages still handle every event, even if they share the failed stage's thread.
fn a_failing_stage_does_not_stop_independent_stages(wait: impl Wait + Clone) {
    macro_rules! each_fails {
        ($wait:expr, $producers:ident) => {
            for (stage, panics) in (0..6).flat_map(|stage| [(stage, false), (stage, true)]) {
                let script = StageScript::new(stage, panics);
                let (mut producer, running) =
                    pipeline!(script, $wait, $producers, 4, 1).spawn().expect("starts");
                let monitor = running.monitor();
                let publishing = thread::spawn(move || {
                    loop {
                        if let Err(closed) = producer.publish(|_| {}) {
                            return (closed, producer);
                        }
                    }
                });
                let last = || monitor.stage("f").expect("there is one").cursor;
                until("the ring is full", || monitor.published() >= CAPACITY && last() == FAILS_AT);
                script.gate.open();
                let (closed, _producer) = publishing.join().expect("producers do not panic");
                let failure = join_failed(running);
                for failure in [&failure, closed.failure().expect("the same")] {
                    assert_eq!((failure.stage(), failure.sequence()), (STAGES[stage].0, FAILS_AT));
                    assert_eq!(failure.is_panic(), panics);
                }
                let cut_off = |other: usize| other == stage || STAGES[stage].2.contains(&other);
                let handled = |stage| if cut_off(stage) { FAILS_AT } else { CAPACITY };
                let expected: [i64; 6] = std::array::from_fn(handled);
                assert_eq!(script.handled(), expected, "as {} fails", STAGES[stage].0);
            }
        };
    }
    let again = wait.clone();
    within("each stage fails", move || each_fails!(wait, single));
    within("each stage fails, multi", move || each_fails!(again, multi));
}

// The wait strategies are grouped into a few types, so that the compiler instantiates these functions once
// per group instead of once per strategy.
macro_rules! in_order {
    (BusySpin) => {
        every_stage_sees_all_events_in_order(BusySpin.into_few_types(), 24)
    };
    ($wait:expr) => {
        every_stage_sees_all_events_in_order(($wait).into_few_types(), testkit::scaled(8_000))
    };
}
test_macros_with_each_wait!(in_order);
test_functions_with_each_wait!(a_failing_stage_does_not_stop_independent_stages);

/// A handler that records its calls. Gates can block it on the first event and on one other event. Selected
/// events fail a given number of times.
#[derive(Default)]
struct CallLog {
    calls: Vec<String>,
    gates: Vec<(Sequence, Gate)>,
    fails: Vec<(Sequence, u32)>,
}

impl Handler<i64> for CallLog {
    fn on_start(&mut self) {
        self.calls.push("start".to_owned());
    }

    fn on_batch_start(&mut self, size: usize, _: usize) {
        self.calls.push(format!("batch of {size}"));
    }

    fn on_event(&mut self, _: &i64, sequence: Sequence, end_of_batch: bool) -> HandlerResult {
        self.gates.iter().filter(|(at, _)| *at == sequence).for_each(|(_, gate)| gate.pass());
        self.calls.push(format!("{sequence}{}", if end_of_batch { "." } else { "" }));
        match self.fails.iter_mut().find(|(at, times)| *at == sequence && *times > 0) {
            Some((_, times)) => {
                *times -= 1;
                Err("no".into())
            }
            None => Ok(()),
        }
    }

    fn on_stop(&mut self) {
        self.calls.push("stop".to_owned());
    }
}

#[test]
fn a_fused_stage_has_its_own_life_cycle_batch_limit_and_error_policy() {
    within("a fused stage's own", || {
        let gate = Gate::default();
        let first = CallLog { gates: vec![(0, gate.clone())], ..CallLog::default() };
        let second = CallLog { fails: vec![(2, 1), (4, 2)], ..CallLog::default() };
        let pipeline = disruptor! {
            event: i64;
            ring: 16;
            producers: multi;
            first { batch: 4 };
            second { on_error: retry(Retry::times(1).then(Skip)) };
            < first + second >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        gate.reached();
        for n in 1..9 {
            let hole = n == 3 || n == 8;
            let write = |_: &mut i64| {
                if hole {
                    resume_unwind(Box::new("a gap"))
                }
            };
            let told = catch(|| producer.publish(write));
            assert_eq!(told.is_err(), hole);
        }
        drop(producer);
        let monitor = running.monitor();
        gate.open();
        let handlers = running.join().expect("no failure is left");
        let calls = "start, batch of 1, 0., batch of 3, 1, 2, 4., batch of 3, 5, 6, 7., stop";
        assert_eq!(handlers.first.calls.join(", "), calls);
        // Each retry restarts the batch.
        let calls = "start, batch of 1, 0., batch of 3, 1, 2, batch of 3, 1, 2, 4., batch of 3, 1, 2, 4., \
                     batch of 3, 5, 6, 7., stop";
        assert_eq!(handlers.second.calls.join(", "), calls);
        let skipped = monitor.stages().iter().map(|stage| stage.skipped).collect::<Vec<_>>();
        assert_eq!(skipped, [0, 1]);
    });
}

#[test]
fn a_halt_ends_fused_stages_after_their_current_batch() {
    within("a halt of fused stages", || {
        let (begin, middle) = (Gate::default(), Gate::default());
        let first = CallLog { gates: vec![(0, begin.clone()), (3, middle.clone())], ..CallLog::default() };
        let second = CallLog::default();
        let pipeline = disruptor! { event: i64; ring: 64; first { batch: 4 }; < first + second > };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        begin.reached();
        producer.publish_sequences(1..30);
        begin.open();
        middle.reached();
        running.monitor().halt();
        middle.open();
        let handlers = running.join().expect("a halt is no failure");
        for diary in [handlers.first, handlers.second] {
            assert_eq!(diary.calls.join(", "), "start, batch of 1, 0., batch of 4, 1, 2, 3, 4., stop");
        }
        assert!(producer.publish(|_| {}).expect_err("closed").is_halted());
    });
}
