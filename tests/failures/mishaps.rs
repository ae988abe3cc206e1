//! A badly timed panic in user code doesn't block the pipeline or lose other threads' events.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::common::{
    Gate, Locked, Publishing, catch, drop_and_join, nothing, shared_list, start_built, start_changeable,
    within,
};
use disruptor_pipeline::dynamic::{
    AddError, DynamicProducer, Handlers, Many, OnDrop, Poll, PollError, Stage, Stages,
};
use disruptor_pipeline::wait::{Idle, Wait};
use disruptor_pipeline::{
    Builder, Decision, Fault, Handler, HandlerResult, OnError, Running, Sequence, SpawnError,
};

/// A wait strategy that blocks at a gate on each poll.
#[derive(Clone)]
struct GatedWait(Gate);

impl Wait for GatedWait {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        self.0.pass();
        thread::sleep(Duration::from_micros(50));
        Idle::Look
    }
}

/// The halt arrives while the poller is running its closure. When the poller then stores its position, it
/// overwrites the halt flag in its progress word. A waiting producer must notice the halt anyway.
#[test]
fn a_halt_during_a_poll_ends_the_wait_of_a_producer() {
    within("halt", || {
        let gate = Gate::default();
        let mut builder = Builder::multi(4, u64::default);
        builder.producer_wait(GatedWait(gate.clone()));
        builder.handle_events_with([Stage::poller("poller", OnDrop::Release)]);
        let built = builder.build().expect("a valid pipeline");
        let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
        let mut poller = pollers.take("poller").expect("it was declared");
        producer.publish_values(0..4);
        let mut two = producer.clone();
        let waiting = thread::spawn(move || two.publish_batch(2, |_| ()).map_err(|error| error.to_string()));
        gate.reached();
        let monitor = running.monitor();
        let polled = poller.poll(|_, _, _| {
            monitor.halt();
            ControlFlow::Break(())
        });
        assert_eq!(polled.expect("it has handled one"), Poll::Handled(1));
        gate.open();
        let ended = waiting.join().expect("nothing panics");
        assert!(ended.as_ref().is_err_and(|error| error.contains("halt")), "{ended:?}");
        assert!(matches!(poller.poll(nothing), Err(PollError::Closed(_))));
        drop_and_join((producer, poller), running);
    });
}

#[test]
fn a_poller_accepts_any_limit_of_events() {
    macro_rules! takes {
        ($kind:ident) => {
            within(stringify!($kind), || {
                let mut builder = Builder::$kind(4, u64::default);
                builder.handle_events_with([Stage::poller("poller", OnDrop::Release)]);
                let built = builder.build().expect("a valid pipeline");
                let (mut producer, running, mut pollers) = built.spawn_with_pollers().expect("it starts");
                let mut poller = pollers.take("poller").expect("it was declared");
                for most in [usize::MAX, isize::MAX as usize, 1 << 62, (1 << 62) - 1] {
                    producer.publish_blanks(4);
                    let polled = poller.take(most).poll(nothing).expect("it is open");
                    assert_eq!(polled, Poll::Handled(4), "of at most {most}");
                }
                drop_and_join((producer, poller), running);
            });
        };
    }
    takes!(single);
    takes!(multi);
}

/// Starts a pipeline with the stage `first`, a ring of eight slots and this wait strategy.
fn started(wait: impl Wait + Clone) -> (DynamicProducer<u64>, Running<Handlers>, Stages<u64>) {
    let mut builder = Builder::single(8, u64::default);
    builder.wait(wait);
    builder.handle_events_with([Stage::new("first", nothing)]);
    start_changeable(builder)
}

/// Runs `add`, which panics, and asserts that the pipeline has the same stages as before and continues.
fn check_failed_addition(wait: impl Wait + Clone, add: impl FnOnce(&Stages<u64>) + Send + 'static) {
    within("an addition that panics", move || {
        let (mut producer, running, stages) = started(wait);
        let before = stages.topology().to_string();
        add(&stages);
        assert_eq!(stages.topology().to_string(), before);
        producer.publish_blanks(100);
        stages.add(Stage::new("added", nothing)).expect("the name is free");
        producer.publish_blanks(100);
        running.halt().expect("nothing fails");
    });
}

/// An error policy that panics when it is cloned.
struct PanicsOnClone;

impl Clone for PanicsOnClone {
    fn clone(&self) -> Self {
        panic!("the policy's clone")
    }
}

impl OnError for PanicsOnClone {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        Decision::Stop
    }
}

/// A wait strategy whose `clone` panics after the flag has been set.
struct PanicsOnCloneOnceSet(Arc<AtomicBool>);

impl Clone for PanicsOnCloneOnceSet {
    fn clone(&self) -> Self {
        assert!(!self.0.load(Ordering::Relaxed), "the wait's clone");
        Self(Arc::clone(&self.0))
    }
}

impl Wait for PanicsOnCloneOnceSet {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        thread::sleep(Duration::from_micros(50));
        Idle::Look
    }
}

/// A handler that panics when it is dropped.
struct PanicsOnDrop;

impl Handler<u64> for PanicsOnDrop {
    fn on_event(&mut self, _: &u64, _: Sequence, _: bool) -> HandlerResult {
        Ok(())
    }
}

impl Drop for PanicsOnDrop {
    fn drop(&mut self) {
        panic!("the handler's drop")
    }
}

#[test]
fn a_policy_that_panics_in_clone_leaves_the_pipeline_unchanged() {
    let idle = PanicsOnCloneOnceSet(Arc::default());
    check_failed_addition(idle, |stages| {
        let pool = Stage::pool("added", [nothing; 2]).on_error(PanicsOnClone);
        catch(|| stages.add(pool)).expect_err("it panics");
    });
}

#[test]
fn a_wait_that_panics_in_clone_leaves_the_pipeline_unchanged() {
    let armed = Arc::new(AtomicBool::new(false));
    check_failed_addition(PanicsOnCloneOnceSet(Arc::clone(&armed)), move |stages| {
        armed.store(true, Ordering::Relaxed);
        let added = || _ = stages.add(Stage::new("added", nothing));
        catch(added).expect_err("it panics");
        let polled = || _ = stages.poller("added", OnDrop::End);
        catch(polled).expect_err("it panics");
        armed.store(false, Ordering::Relaxed);
    });
}

#[test]
fn a_refused_stage_that_panics_on_drop_leaves_the_pipeline_unchanged() {
    check_failed_addition(PanicsOnCloneOnceSet(Arc::default()), |stages| {
        let refused = stages.add(Stage::new("added", nothing).core(100_000));
        assert!(matches!(refused, Err(AddError::Spawn(SpawnError::NoSuchCore { .. }))), "{refused:?}");
        let bad = Stage::new("added", PanicsOnDrop).core(100_000);
        catch(|| stages.add(bad)).expect_err("it panics");
    });
}

thread_local!(static PANICS: Cell<bool> = const { Cell::new(false) });

/// The producers' wait strategy: it blocks at a gate, and panics on threads that have set `PANICS`.
#[derive(Clone)]
struct PanicsOnMarkedThreads {
    bad: Gate,
    good: Gate,
}

impl Wait for PanicsOnMarkedThreads {
    const BLOCKS: bool = false;

    fn idle(&mut self, _: u32) -> Idle {
        if PANICS.get() {
            self.bad.pass();
            panic!("the wait");
        }
        self.good.pass();
        thread::sleep(Duration::from_micros(50));
        Idle::Look
    }
}

type Waiting = thread::JoinHandle<Result<Sequence, String>>;

/// A multi-producer pipeline whose ring is full and whose stage is blocked at the gate `work`. One producer
/// has made a claim and panics while it waits for the slot. A second producer waits with a later claim.
struct Stuck {
    producer: DynamicProducer<u64, Many>,
    running: Running<Handlers>,
    seen: Arc<Mutex<Vec<u64>>>,
    work: Gate,
    panicking: Waiting,
    behind: Waiting,
}

fn fill_ring_and_panic() -> Stuck {
    let (work, seen) = (Gate::default(), shared_list());
    let wait = PanicsOnMarkedThreads { bad: Gate::default(), good: Gate::default() };
    let mut builder = Builder::multi(4, u64::default);
    builder.producer_wait(wait.clone());
    let (hold, sees) = (work.clone(), Arc::clone(&seen));
    let handler = move |event: &u64, _: Sequence, _: bool| {
        hold.pass();
        sees.locked().push(*event);
    };
    builder.handle_events_with([Stage::new("work", handler).batch(1)]);
    let (mut producer, running) = start_built(builder);
    producer.publish_values(0..4);
    let waits = |value: u64, panics: bool| {
        let mut producer = producer.clone();
        thread::spawn(move || {
            PANICS.set(panics);
            producer.publish(|event| *event = value).map_err(|closed| closed.to_string())
        })
    };
    let panicking = waits(100, true);
    wait.bad.reached();
    let behind = waits(200, false);
    wait.good.reached();
    wait.bad.open();
    wait.good.open();
    // Gives the producer time to panic.
    for _ in 0..500 {
        if panicking.is_finished() {
            break;
        }
        thread::sleep(Duration::from_millis(1));
    }
    Stuck { producer, running, seen, work, panicking, behind }
}

#[test]
fn a_panic_in_one_producers_wait_loses_no_event_of_others() {
    within("a wait that panics", || {
        let Stuck { mut producer, running, seen, work, panicking, behind } = fill_ring_and_panic();
        work.open();
        assert_eq!(behind.join().expect("nothing panics"), Ok(5));
        panicking.join().expect_err("its wait panics");
        producer.publish_value(300);
        drop_and_join(producer, running);
        assert_eq!(*seen.locked(), [0, 1, 2, 3, 200, 300]);
    });
}

#[test]
fn a_halt_ends_producers_that_wait_behind_a_panicked_one() {
    within("a halt", || {
        let Stuck { producer, running, work, panicking, behind, .. } = fill_ring_and_panic();
        running.monitor().halt();
        panicking.join().expect_err("its wait panics");
        behind.join().expect("nothing panics").expect_err("it is halted");
        work.open();
        drop_and_join(producer, running);
    });
}
