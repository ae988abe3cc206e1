//! Tests stage failures and dropped handles, for each stage and wait strategy. Every caller must be told
//! which stage failed, at which sequence and why. The other stages must handle all events still available to
//! them, and every thread must exit.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::{self, JoinHandle};

use crate::common::{Gate, Publishing, join_failed, join_stages, until, until_ended, within};
use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{Cause, Closed, Failure, Monitor, Sequence, TryPublishError, disruptor};

const RING: i64 = 4;
/// The sequence at which a stage fails: in the third lap of the ring, away from the wrap-around.
const FAILS_AT: Sequence = 11;
/// The number of events that fit into the ring after the failure, because the last stage never frees the slot
/// of `FAILS_AT`.
const CAPACITY: i64 = FAILS_AT + RING;

/// The stages of the diamond `a -> (b, c) -> d`, by index.
const STAGES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    Error,
    Panic,
    /// The stage doesn't fail. It only waits at the gate.
    Slow,
}

/// Makes one stage fail or wait, and counts the events of each stage.
#[derive(Clone)]
struct StageScript {
    stage: usize,
    how: Behaviour,
    /// Blocks the stage before it fails.
    gate: Gate,
    handled: Arc<[AtomicI64; 4]>,
}

impl StageScript {
    fn new(stage: usize, how: Behaviour) -> Self {
        Self { stage, how, gate: Gate::default(), handled: Arc::default() }
    }

    fn handler(&self, stage: usize) -> impl FnMut(&i64, Sequence) -> Result<(), &'static str> + use<> {
        let script = self.clone();
        move |_, sequence| script.handle(stage, sequence)
    }

    /// Like `handler`, for a stage that takes the end-of-batch flag.
    fn handler_with_batches(
        &self,
        stage: usize,
    ) -> impl FnMut(&i64, Sequence, bool) -> Result<(), &'static str> + use<> {
        let script = self.clone();
        move |_, sequence, _| script.handle(stage, sequence)
    }

    fn handle(&self, stage: usize, sequence: Sequence) -> Result<(), &'static str> {
        assert_eq!(sequence, self.handled[stage].load(Ordering::Relaxed), "stage {}", STAGES[stage]);
        if (stage, sequence) == (self.stage, FAILS_AT) {
            self.gate.pass();
            match self.how {
                Behaviour::Error => return Err("limit exceeded"),
                Behaviour::Panic => panic!("went wrong"),
                Behaviour::Slow => {}
            }
        }
        self.handled[stage].fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn handled(&self) -> [i64; 4] {
        std::array::from_fn(|stage| self.handled[stage].load(Ordering::Relaxed))
    }

    /// Returns the number of events that each stage can handle after the failure, out of `published` events.
    fn expected(&self, published: i64) -> [i64; 4] {
        let cut_off = |stage| stage == self.stage || stage == 3 || self.stage == 0;
        std::array::from_fn(|stage| if cut_off(stage) { FAILS_AT } else { published })
    }

    fn check(&self, failure: &Failure) {
        assert_eq!((failure.stage(), failure.sequence()), (STAGES[self.stage], FAILS_AT));
        let (why, told) = match failure.cause() {
            Cause::Error(error) => (Behaviour::Error, error.to_string()),
            Cause::Panic(panic) => (Behaviour::Panic, panic.message().to_owned()),
        };
        assert_eq!(why, self.how);
        assert_eq!(told, if why == Behaviour::Error { "limit exceeded" } else { "went wrong" });
        assert_eq!(failure.thread(), STAGES[self.stage]);
    }

    fn check_closed(&self, closed: &Closed) {
        self.check(closed.failure().expect("the failure that closed it"));
        assert_eq!((closed.stage(), closed.sequence()), (Some(STAGES[self.stage]), Some(FAILS_AT)));
        assert!(closed.cause().is_some() && !closed.is_halted());
    }
}

/// A diamond graph on a tiny ring, with one of three batching modes. With `single_events`, each batch has one
/// event, so the test knows exactly which slots a slow stage has freed. With `whole_batches`, the handlers
/// take the end-of-batch flag, so no event counts as handled until its batch ends.
macro_rules! diamond {
    ($script:expr, $wait:expr, $producers:ident, single_events) => {
        disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            wait: $wait;
            producer_wait: $wait;
            a(&*, sequence) { batch: 1 } = $script.handler(0);
            b(&*, sequence) { batch: 1 } = $script.handler(1);
            c(&*, sequence) { batch: 1 } = $script.handler(2);
            d(&*, sequence) { batch: 1 } = $script.handler(3);
            < a -> (b, c) -> d >
        }
    };
    ($script:expr, $wait:expr, $producers:ident, natural_batches) => {
        disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            wait: $wait;
            producer_wait: $wait;
            a(&*, sequence) = $script.handler(0);
            b(&*, sequence) = $script.handler(1);
            c(&*, sequence) = $script.handler(2);
            d(&*, sequence) = $script.handler(3);
            < a -> (b, c) -> d >
        }
    };
    ($script:expr, $wait:expr, $producers:ident, whole_batches) => {
        disruptor! {
            event: i64;
            ring: 4;
            producers: $producers;
            wait: $wait;
            producer_wait: $wait;
            a(&*, sequence, end_of_batch) = $script.handler_with_batches(0);
            b(&*, sequence, end_of_batch) = $script.handler_with_batches(1);
            c(&*, sequence, end_of_batch) = $script.handler_with_batches(2);
            d(&*, sequence, end_of_batch) = $script.handler_with_batches(3);
            < a -> (b, c) -> d >
        }
    };
}

/// Publishes from one thread or from three until the pipeline closes.
macro_rules! publish_until_closed {
    ($producer:ident, single) => {
        Feeders(vec![publish_until_closed!($producer)])
    };
    ($producer:ident, multi) => {{
        let (mut second, mut third) = ($producer.clone(), $producer.clone());
        Feeders(vec![
            publish_until_closed!($producer),
            publish_until_closed!(second),
            publish_until_closed!(third),
        ])
    }};
    ($producer:ident) => {
        thread::spawn(move || {
            let mut published = 0;
            loop {
                match $producer.publish(|_| {}) {
                    Ok(_) => published += 1,
                    Err(closed) => {
                        let again = $producer.try_publish(|_| panic!("nothing is written any more"));
                        assert!(matches!(again, Err(TryPublishError::Closed(_))), "{again:?}");
                        return (published, closed, $producer);
                    }
                }
            }
        })
    };
}

/// Returns whether the producers have claimed every slot that can become free while the slow stage is
/// blocked.
fn is_full(monitor: &Monitor) -> bool {
    monitor.published() >= CAPACITY && monitor.stage("d").is_some_and(|last| last.cursor == FAILS_AT)
}

struct Feeders<P>(Vec<JoinHandle<(i64, Closed, P)>>);

impl<P> Feeders<P> {
    /// Joins the publishing threads and checks the error that each got. Returns the number of published
    /// events and the producers, which are still alive.
    fn end(self, check: impl Fn(&Closed)) -> (i64, Vec<P>) {
        let mut all = 0;
        let producers = self.0.into_iter().map(|thread| {
            let (published, closed, producer) = thread.join().expect("producers do not panic");
            check(&closed);
            all += published;
            producer
        });
        let producers = producers.collect();
        (all, producers)
    }
}

/// Each stage fails once with an error and once with a panic, while producers wait on a full ring.
macro_rules! fail_in_a_full_ring {
    ($wait:expr, $producers:ident) => {
        for (stage, how) in (0..4).flat_map(|stage| [(stage, Behaviour::Error), (stage, Behaviour::Panic)]) {
            let script = StageScript::new(stage, how);
            let (mut producer, running) =
                diamond!(script, $wait, $producers, single_events).spawn().expect("starts");
            let monitor = running.monitor();
            let publishing = publish_until_closed!(producer, $producers);
            until("the ring is full", || is_full(&monitor));
            script.gate.open();
            let (published, _producers) = publishing.end(|closed| script.check_closed(closed));
            script.check(&join_failed(running));
            assert_eq!((published, script.handled()), (CAPACITY, script.expected(CAPACITY)));
            script.check(&monitor.failure().expect("kept"));
            assert!(!monitor.is_open() && monitor.stages().iter().all(|stage| stage.ended));
        }
    };
}

fn a_failure_ends_the_waits_of_producers_on_a_full_ring(wait: impl Wait + Clone) {
    let own = wait.clone();
    within("a failure in a full ring", move || fail_in_a_full_ring!(own.clone(), single));
    within("a failure in a full ring, three producers", move || fail_in_a_full_ring!(wait.clone(), multi));
}

/// Each stage fails once with an error and once with a panic, while events flow.
macro_rules! fail_while_events_flow {
    ($wait:expr, $producers:ident, $batches:ident) => {
        for (stage, how) in (0..4).flat_map(|stage| [(stage, Behaviour::Error), (stage, Behaviour::Panic)]) {
            let script = StageScript::new(stage, how);
            script.gate.open();
            let (mut producer, running) =
                diamond!(script, $wait, $producers, $batches).spawn().expect("starts");
            let publishing = publish_until_closed!(producer, $producers);
            let (published, _producers) = publishing.end(|closed| script.check_closed(closed));
            script.check(&join_failed(running));
            // With a single producer, allow one event fewer. An event that was being written while the
            // pipeline closed may never be handled.
            let late = i64::from(stringify!($producers) == "single");
            let (handled, expected) = (script.handled(), script.expected(published));
            for (handled, expected) in handled.into_iter().zip(expected) {
                let least = match (expected, stringify!($batches)) {
                    (FAILS_AT, "whole_batches") => 0,
                    (FAILS_AT, _) => FAILS_AT,
                    _ => expected - late,
                };
                assert!((least..=expected).contains(&handled), "{how:?} of {stage}: {handled} of {expected}");
            }
        }
    };
}

fn a_failure_while_events_flow_reaches_all_threads(wait: impl Wait + Clone) {
    let own = wait.clone();
    within("a failure while events flow", move || {
        fail_while_events_flow!(own.clone(), single, natural_batches);
        fail_while_events_flow!(own.clone(), single, whole_batches);
    });
    within("a failure while events flow, three producers", move || {
        fail_while_events_flow!(wait.clone(), multi, natural_batches);
        fail_while_events_flow!(wait.clone(), multi, whole_batches);
    });
}

/// The producers are dropped while a stage is slow, and the pipeline still handles everything.
macro_rules! drop_producers {
    ($wait:expr, $producers:ident) => {
        for stage in 0..4 {
            let script = StageScript::new(stage, Behaviour::Slow);
            let (mut producer, running) =
                diamond!(script, $wait, $producers, single_events).spawn().expect("starts");
            for number in 0..CAPACITY {
                assert_eq!(producer.publish_blank(), number);
            }
            drop(producer);
            script.gate.open();
            join_stages(running);
            assert_eq!(script.handled(), [CAPACITY; 4]);
        }
    };
}

fn dropping_the_producers_handles_all_events(wait: impl Wait + Clone) {
    let own = wait.clone();
    within("a dropped producer", move || drop_producers!(own.clone(), single));
    within("a dropped producer of a kind that can be cloned", move || drop_producers!(wait.clone(), multi));
}

/// `Running` is dropped while a stage is slow and producers wait on a full ring.
macro_rules! drop_running {
    ($wait:expr, $producers:ident) => {
        for stage in 0..4 {
            let script = StageScript::new(stage, Behaviour::Slow);
            let (mut producer, running) =
                diamond!(script, $wait, $producers, single_events).spawn().expect("starts");
            let monitor = running.monitor();
            let publishing = publish_until_closed!(producer, $producers);
            until("the ring is full", || is_full(&monitor));
            let dropped = thread::spawn(move || drop(running));
            until("the pipeline is closed", || !monitor.is_open());
            script.gate.open();
            let (published, _producers) = publishing.end(|closed| {
                assert!(closed.failure().is_none() && !closed.is_halted(), "{closed}");
            });
            dropped.join().expect("no panic");
            until_ended(&monitor);
            assert_eq!(script.handled(), [published; 4], "of {published}, as {stage} dawdles");
        }
    };
}

fn dropping_running_handles_all_published_events(wait: impl Wait + Clone) {
    let own = wait.clone();
    within("a dropped `Running`", move || drop_running!(own.clone(), single));
    within("a dropped `Running` with three producers", move || drop_running!(wait.clone(), multi));
}

test_functions_with_each_wait!(
    a_failure_ends_the_waits_of_producers_on_a_full_ring
    a_failure_while_events_flow_reaches_all_threads
    dropping_the_producers_handles_all_events
    dropping_running_handles_all_published_events
);
