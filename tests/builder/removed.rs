//! Tests removing stages: what `remove` waits for, and which other threads it must not block.

use std::cell::RefCell;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Duration;

use crate::common::{Gate, LONG, Publishing, drop_and_join, nothing, start_changeable, within};
use disruptor_pipeline::dynamic::{DynamicProducer, Handlers, RemoveError, Stage, Stages};
use disruptor_pipeline::wait::Blocking;
use disruptor_pipeline::{
    Builder, Decision, Fault, Handler, HandlerResult, OnError, Retry, Running, Sequence,
};

/// Starts a pipeline with the stage `first` and `more` stages in parallel with it. All of them and the
/// producer use `Blocking`.
fn start_with_stages(
    ring: usize,
    more: impl IntoIterator<Item = Stage<u64>>,
) -> (DynamicProducer<u64>, Running<Handlers>, Stages<u64>) {
    let mut builder = Builder::single(ring, u64::default);
    builder.wait(Blocking::default()).producer_wait(Blocking::default());
    builder.handle_events_with([Stage::new("first", nothing)].into_iter().chain(more));
    start_changeable(builder)
}

/// Several threads remove the same stage. The thread that succeeds immediately adds a new stage, which reuses
/// the progress word. The other threads must not wait for the new stage.
#[test]
fn a_removal_does_not_wait_for_a_stage_that_replaced_the_removed_one() {
    const THREADS: usize = 6;
    let (mut producer, running, stages) = start_with_stages(8, []);
    for round in 0..200 {
        let stages = stages.clone();
        let all = Arc::new(Barrier::new(THREADS));
        producer = within("remove waits for another stage", move || {
            stages.add(Stage::new("x", nothing)).expect("it fits");
            let remove = |_| {
                let (stages, all) = (stages.clone(), Arc::clone(&all));
                thread::spawn(move || {
                    all.wait();
                    let removed = stages.remove("x").is_ok();
                    if removed {
                        stages.add(Stage::new("y", nothing)).expect("it fits");
                    }
                    removed
                })
            };
            let threads: Vec<_> = (0..THREADS).map(remove).collect();
            producer.publish_blank();
            let removed = threads.into_iter().filter_map(|thread| thread.join().ok()).filter(|it| *it);
            assert_eq!(removed.count(), 1, "in round {round}");
            stages.remove("y").expect("no other stage waits for it");
            producer
        });
    }
    drop_and_join(producer, running);
}

/// A handler that blocks at one gate on its first event, and at a second gate in `on_stop`.
struct GatedEventAndStop {
    event: Gate,
    stop: Gate,
}

impl Handler<u64> for GatedEventAndStop {
    fn on_event(&mut self, _: &u64, sequence: Sequence, _: bool) -> HandlerResult {
        if sequence == 0 {
            self.event.pass();
        }
        Ok(())
    }

    fn on_stop(&mut self) {
        self.stop.pass();
    }
}

#[test]
fn a_removed_stage_gates_nothing_during_on_stop() {
    within("on_stop", || {
        let (event, stop) = (Gate::default(), Gate::default());
        let slow = GatedEventAndStop { event: event.clone(), stop: stop.clone() };
        let (mut producer, running, stages) = start_with_stages(4, [Stage::new("slow", slow).batch(1)]);
        let feeder = thread::spawn(move || {
            producer.publish_values(0..12);
            producer
        });
        event.reached();
        let overdue = stages.remove_within(Duration::from_millis(10), "slow").map(drop);
        assert!(matches!(overdue, Err(RemoveError::Overdue { stage: "slow", .. })), "{overdue:?}");
        event.open();
        stop.reached();
        // The producer has completed three laps of the ring while the handler is still in `on_stop`.
        let producer = feeder.join().expect("nothing panics");
        stop.open();
        assert!(stages.remove("slow").expect("it leaves").take::<GatedEventAndStop>("slow").is_some());
        drop_and_join(producer, running);
    });
}

/// Removes its own stage when it is dropped, and reports the result.
struct RemovesItselfOnDrop {
    stages: Stages<u64>,
    told: Sender<Result<(), RemoveError>>,
}

impl Handler<u64> for RemovesItselfOnDrop {
    fn on_event(&mut self, _: &u64, _: Sequence, _: bool) -> HandlerResult {
        Ok(())
    }
}

impl Drop for RemovesItselfOnDrop {
    fn drop(&mut self) {
        let _ = self.told.send(self.stages.remove("leaves").map(drop));
    }
}

/// A handler created by a factory is dropped on its stage's thread. Removing the stage from that destructor
/// would make the thread wait for itself.
#[test]
fn removing_a_stage_from_the_drop_of_its_handler_is_an_error() {
    within("drop", || {
        let (mut producer, running, stages) = start_with_stages(8, []);
        let (told, tells) = channel();
        let own = stages.clone();
        stages
            .add(Stage::made("leaves", move || RemovesItselfOnDrop { stages: own, told }))
            .expect("it fits");
        producer.publish_blank();
        running.halt().expect("nothing fails");
        let told = tells.recv().expect("it was dropped");
        assert!(matches!(told, Err(RemoveError::OwnThread)), "{told:?}");
    });
}

#[test]
fn a_stage_that_retries_for_ever_can_be_removed() {
    for policy in [Retry::forever(), Retry::forever().with_pause(Duration::from_secs(3600))] {
        within("retry", move || {
            let (mut producer, running, stages) = start_with_stages(8, []);
            let tried = Gate::default();
            tried.open();
            let tries = tried.clone();
            let sick = move |_: &u64, _: Sequence, _: bool| {
                tries.pass();
                Err::<(), _>("no")
            };
            stages.add(Stage::new("sick", sick).on_error(policy)).expect("it fits");
            producer.publish_blank();
            tried.reached();
            stages.remove("sick").expect("no other stage waits for it");
            producer.publish_blanks(100);
            drop_and_join(producer, running);
        });
    }
}

/// A thread-local value whose destructor waits at a gate after the stage has ended.
struct GatedThreadLocal(Gate);

impl Drop for GatedThreadLocal {
    fn drop(&mut self) {
        self.0.pass();
    }
}

thread_local!(static LINGERS: RefCell<Option<GatedThreadLocal>> = const { RefCell::new(None) });

/// Creates a stage whose thread waits at the gate after the stage has ended.
fn stage_with_gated_thread_end(gate: &Gate) -> Stage<u64> {
    let gate = gate.clone();
    Stage::new("lingers", move |_: &u64, _: Sequence, _: bool| {
        LINGERS.set(Some(GatedThreadLocal(gate.clone())));
    })
}

#[test]
fn a_timed_join_does_not_wait_for_thread_locals_of_an_added_stage() {
    within("join_within", || {
        let (mut producer, running, stages) = start_with_stages(8, []);
        let gate = Gate::default();
        stages.add(stage_with_gated_thread_end(&gate)).expect("it fits");
        producer.publish_blank();
        drop(producer);
        running.join_within(LONG).expect("its stages have ended");
        gate.reached();
        gate.open();
    });
}

#[test]
fn a_timed_removal_does_not_wait_for_thread_locals_of_the_stage() {
    within("remove_within", || {
        let (mut producer, running, stages) = start_with_stages(8, []);
        let gate = Gate::default();
        stages.add(stage_with_gated_thread_end(&gate)).expect("it fits");
        producer.publish_blank();
        crate::common::until("it is handled", || {
            running.monitor().stages().iter().all(|stage| stage.cursor == 1)
        });
        stages.remove_within(LONG, "lingers").expect("it has ended");
        gate.reached();
        gate.open();
        drop_and_join(producer, running);
    });
}

/// An error policy that removes the stage `first` whenever the policy is cloned. It is cloned while its own
/// stage starts.
struct RemovesFirstOnClone(Stages<u64>, Sender<Result<(), RemoveError>>);

impl Clone for RemovesFirstOnClone {
    fn clone(&self) -> Self {
        let _ = self.1.send(self.0.remove("first").map(drop));
        Self(self.0.clone(), self.1.clone())
    }
}

impl OnError for RemovesFirstOnClone {
    fn decide(&mut self, _: &Fault<'_>) -> Decision {
        Decision::Stop
    }
}

/// The removal must be refused. If the other stage then failed to start, no stage would be left to handle
/// events.
#[test]
fn the_last_stage_cannot_be_removed_while_another_is_starting() {
    within("starting", || {
        let (mut producer, running, stages) = start_with_stages(8, []);
        let (told, tells) = channel();
        let pool = Stage::pool("pool", [nothing; 2]).on_error(RemovesFirstOnClone(stages.clone(), told));
        stages.add(pool).expect("it fits");
        let told = tells.recv().expect("it was cloned");
        assert!(matches!(told, Err(RemoveError::Last { stage: "first" })), "{told:?}");
        stages.remove("first").expect("there is another one now");
        producer.publish_blank();
        drop_and_join(producer, running);
    });
}
