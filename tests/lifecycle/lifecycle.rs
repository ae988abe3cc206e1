//! Tests draining, halting and dropping a pipeline, with and without a deadline, and what producers and
//! monitors report afterwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use crate::common::{
    Gate, LONG, Publishing, drop_and_join, join_stages, shared_counter, until, until_ended, within,
};
use disruptor_pipeline::wait::Wait;
use disruptor_pipeline::{
    BatchError, Closed, Handler, HandlerResult, JoinError, Sequence, TryBatchError, TryPublishError,
    disruptor,
};

/// A short timeout. No result depends on its length.
const SOON: Duration = Duration::from_millis(20);

/// Counts events, and blocks at a gate on selected events.
#[derive(Clone, Default)]
struct Count {
    handled: Arc<AtomicI64>,
    gates: Vec<(Sequence, Gate)>,
}

impl Count {
    fn held_at(gates: &[(Sequence, &Gate)]) -> Self {
        let gates = gates.iter().map(|(sequence, gate)| (*sequence, (*gate).clone())).collect();
        Self { gates, ..Self::default() }
    }

    fn handled(&self) -> i64 {
        self.handled.load(Ordering::Relaxed)
    }
}

impl Handler<i64> for Count {
    fn on_event(&mut self, _: &i64, sequence: Sequence, _: bool) -> HandlerResult {
        self.gates.iter().filter(|(at, _)| *at == sequence).for_each(|(_, gate)| gate.pass());
        self.handled.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

/// Asserts that every producer method reports the same reason for closing. Returns that reason.
macro_rules! assert_closed {
    ($producer:expr) => {{
        let closed: Closed = $producer.publish(|_| panic!("written")).expect_err("closed");
        let attempt = $producer.try_publish(|_| panic!("written"));
        let Err(TryPublishError::Closed(again)) = attempt else { panic!("{attempt:?}") };
        assert_eq!(again.to_string(), closed.to_string());
        let attempt = $producer.publish_batch(2, |_| panic!("written"));
        let Err(BatchError::Closed(again)) = attempt else { panic!("{attempt:?}") };
        assert_eq!(again.to_string(), closed.to_string());
        let attempt = $producer.try_publish_batch(2, |_| panic!("written"));
        let Err(TryBatchError::Closed(again)) = attempt else { panic!("{attempt:?}") };
        assert_eq!(again.to_string(), closed.to_string());
        assert!(closed.failure().is_none());
        closed
    }};
}

/// Starts two stages in a ring of 64, the first with batches of up to 4, and publishes 30 events.
macro_rules! publish_thirty_events {
    ($first:ident -> $second:ident, $producers:ident) => {{
        let (first, second) = ($first.clone(), $second.clone());
        let pipeline = disruptor! {
            event: i64;
            ring: 64;
            producers: $producers;
            first { batch: 4 };
            < first -> second >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        // If a gate blocks the stage at the first event, that event forms its own batch.
        $first.gates.iter().take(1).for_each(|(_, gate)| gate.reached());
        producer.publish_sequences(1..30);
        (producer, running)
    }};
}

macro_rules! drain {
    ($producers:ident) => {{
        let (first, second) = (Count::default(), Count::default());
        let (mut producer, running) = publish_thirty_events!(first -> second, $producers);
        running.drain().map(drop).expect("no stage fails");
        assert_eq!((first.handled(), second.handled()), (30, 30));
        assert!(!assert_closed!(producer).is_halted());
    }};
}

#[test]
fn a_drain_handles_all_published_events_and_closes_the_pipeline() {
    with_each_producer_kind!(drain);
}

macro_rules! halt {
    ($producers:ident) => {{
        let (begin, middle) = (Gate::default(), Gate::default());
        let (first, second) = (Count::held_at(&[(0, &begin), (3, &middle)]), Count::default());
        let (mut producer, running) = publish_thirty_events!(first -> second, $producers);
        begin.open();
        middle.reached();
        until("the second has handled the first event", || second.handled() == 1);
        let monitor = running.monitor();
        monitor.halt();
        assert!(assert_closed!(producer).is_halted());
        middle.open();
        join_stages(running);
        // The first stage has handled two batches: event 0, and the events 1 to 4.
        assert_eq!((first.handled(), second.handled()), (5, 1));
        assert!(assert_closed!(producer).is_halted() && !monitor.is_open());
    }};
}

#[test]
fn a_halt_ends_stages_after_their_current_batch() {
    with_each_producer_kind!(halt);
}

/// A producer is writing during the halt, and its commit must not undo the halt.
macro_rules! halt_during_a_write {
    ($producers:ident) => {{
        let (begin, middle, writing) = (Gate::default(), Gate::default(), Gate::default());
        let (first, second) = (Count::held_at(&[(0, &begin), (3, &middle)]), Count::default());
        let (mut producer, running) = publish_thirty_events!(first -> second, $producers);
        begin.open();
        middle.reached();
        let held = writing.clone();
        let publishing = thread::spawn(move || producer.publish(|_| held.pass()).map(|_| producer));
        writing.reached();
        running.monitor().halt();
        writing.open();
        // The publication succeeds, because its claim was granted before the halt.
        let mut producer = publishing.join().expect("no panic").expect("claimed before the halt");
        middle.open();
        // The stages must stop without being prompted by a `join` or a rejected call.
        until_ended(&running.monitor());
        assert_eq!(first.handled(), 5);
        assert!(assert_closed!(producer).is_halted());
        join_stages(running);
    }};
}

#[test]
fn a_commit_during_a_halt_does_not_undo_the_halt() {
    with_each_producer_kind!(halt_during_a_write);
}

#[test]
fn an_overdue_join_returns_the_running_pipeline() {
    within("overdue joins", || {
        let gate = Gate::default();
        let (first, second) = (Count::default(), Count::held_at(&[(0, &gate)]));
        let (producer, running) = publish_thirty_events!(first -> second, single);
        let overdue = |result| match result {
            Err(JoinError::Overdue(overdue)) => overdue,
            Err(JoinError::Failed(failure)) => panic!("{failure}"),
            Ok(_) => panic!("it ended, though a handler is held"),
        };
        // The join times out, because the producer is still alive.
        let back = overdue(running.join_within(SOON));
        assert_eq!((back.stages, back.waited), (vec!["first", "second"], SOON));
        let monitor = back.running.monitor();
        assert!(monitor.is_open());
        // The pipeline is now closed. The first stage can drain, but the gate still blocks the second stage.
        let mut back = overdue(back.running.drain_within(SOON));
        until("the first ends", || monitor.stage("first").is_some_and(|first| first.ended));
        while back.stages.len() > 1 {
            back = overdue(back.running.join_within(SOON));
        }
        let told = JoinError::Overdue(back);
        assert_eq!(told.to_string(), "the pipeline has not ended after 20ms: stages still running: second");
        let JoinError::Overdue(back) = told else { unreachable!() };
        let back = overdue(back.running.halt_within(SOON));
        assert_eq!(back.stages, ["second"]);
        gate.open();
        let Ok(handlers) = back.running.join_within(LONG) else { panic!("it may end now") };
        assert_eq!(handlers.first.handled(), 30);
        drop(producer);
    });
}

macro_rules! dropped_running {
    ($producers:ident) => {{
        let (first, second) = (Count::default(), Count::default());
        let (mut producer, running) = publish_thirty_events!(first -> second, $producers);
        let monitor = running.monitor();
        drop(running);
        assert_eq!((first.handled(), second.handled()), (30, 30));
        assert!(!assert_closed!(producer).is_halted());
        drop(producer);
        // The monitor outlives the pipeline.
        assert_eq!((monitor.published(), monitor.is_open(), monitor.free_slots()), (30, false, 64));
        for stage in monitor.stages() {
            assert_eq!((stage.cursor, stage.backlog, stage.skipped, stage.ended), (30, 0, 0, true));
        }
        monitor.drain();
        monitor.halt();
        assert!(monitor.failure().is_none() && format!("{monitor:?}").contains("first"));
    }};
}

#[test]
fn dropping_running_drains_while_a_producer_on_the_same_thread_is_alive() {
    with_each_producer_kind!(dropped_running);
}

#[test]
fn dropping_the_last_producer_ends_the_pipeline() {
    within("producers that go one by one", || {
        let (first, second) = (Count::default(), Count::default());
        let (mut producer, running) = publish_thirty_events!(first -> second, multi);
        let mut clone = producer.clone();
        producer.publish_blank();
        drop(producer);
        let again = clone.clone();
        clone.publish_blank();
        drop(clone);
        assert!(running.monitor().is_open());
        drop_and_join(again, running);
        assert_eq!((first.handled(), second.handled()), (32, 32));
    });
}

/// Halts the pipeline from another thread while several producers wait on a full ring and a gate blocks the
/// stage.
macro_rules! halt_while_producers_wait {
    ($wait:expr, $producers:ident, $($clone:ident)*) => {{
        let gate = Gate::default();
        let work = Count::held_at(&[(0, &gate)]);
        let count = work.clone();
        let pipeline = disruptor! {
            event: i64;
            ring: 2;
            producers: $producers;
            wait: $wait;
            producer_wait: $wait;
            work { batch: 1 };
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_sequences(0..2);
        $(let mut $clone = producer.clone();)*
        let blocked = [
            thread::spawn(move || producer.publish(|_| {}).map(drop)),
            $(thread::spawn(move || $clone.publish(|_| {}).map(drop)),)*
        ];
        gate.reached();
        let claims = if stringify!($producers) == "multi" { 2 + blocked.len() } else { 2 };
        let monitor = running.monitor();
        until("they wait", || monitor.published() >= claims as Sequence);
        thread::spawn(move || monitor.halt()).join().expect("no panic");
        for thread in blocked {
            // The producers return although the gate still blocks the stage.
            assert!(thread.join().expect("no panic").expect_err("the pipeline is closed").is_halted());
        }
        let monitor = running.monitor();
        gate.open();
        until_ended(&monitor);
        join_stages(running);
        assert_eq!(count.handled(), 1);
    }};
}

fn a_halt_ends_the_waits_of_blocked_producers(wait: impl Wait + Clone) {
    let own = wait.clone();
    within("a halt with a blocked producer", move || halt_while_producers_wait!(own.clone(), single,));
    within(
        "a halt with blocked producers",
        move || halt_while_producers_wait!(wait.clone(), multi, second third),
    );
}
test_functions_with_each_wait!(a_halt_ends_the_waits_of_blocked_producers);

#[test]
fn a_timed_drain_does_not_wait_for_thread_locals_to_be_destroyed() {
    /// A value whose destructor blocks until the test sets the flag, which keeps its thread alive.
    struct Slow(Arc<AtomicI64>);
    impl Drop for Slow {
        fn drop(&mut self) {
            while self.0.load(Ordering::Relaxed) == 0 {
                thread::sleep(Duration::from_millis(1));
            }
        }
    }
    thread_local! {
        static SLOW: std::cell::RefCell<Option<Slow>> = const { std::cell::RefCell::new(None) };
    }
    within("thread locals", || {
        let over = shared_counter();
        let held = Arc::clone(&over);
        let pipeline = disruptor! {
            event: i64;
            work(sequence) = move |_| SLOW.with(|slow| *slow.borrow_mut() = Some(Slow(Arc::clone(&held))));
            < work >
        };
        let (mut producer, running) = pipeline.spawn().expect("starts");
        producer.publish_blank();
        let ended = running.drain_within(LONG);
        assert!(ended.is_ok(), "the stage has ended, and its handlers are given back");
        over.store(1, Ordering::Relaxed);
    });
}

#[test]
fn a_stage_that_joins_or_drops_its_own_pipeline_does_not_hang() {
    within("its own pipeline", || {
        for join in [false, true] {
            let (sender, receiver) = std::sync::mpsc::channel();
            let pipeline = disruptor! {
                event: i64;
                work(sequence) = move |_| {
                    let running: disruptor_pipeline::Running<()> = receiver.recv().expect("sent");
                    if join { running.join().expect("no stage fails") } else { drop(running) }
                };
                < work >
            };
            let (mut producer, running) = pipeline.spawn().expect("starts");
            let monitor = running.monitor();
            drop((sender, running));
            let _ = producer.publish(|_| {});
            drop(producer);
            until_ended(&monitor);
        }
    });
}
