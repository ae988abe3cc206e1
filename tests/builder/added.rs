//! Stages that are added and removed while events flow.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::common::{
    Gate, Locked, Publishing, drop_and_join, nothing, shared_counter, start_changeable, until, within,
};
use disruptor_pipeline::dynamic::{AddError, Handlers, OnDrop, Poll, RemoveError, Stage, Stages};
use disruptor_pipeline::wait::Blocking;
use disruptor_pipeline::{Builder, Handler, HandlerResult, Running, Sequence, SpawnError};

/// Starts a pipeline with one stage, which a gate can block at its first event.
fn start_with_one_stage(
    name: &str,
    gate: Option<&Gate>,
) -> (disruptor_pipeline::dynamic::DynamicProducer<i64>, Running<Handlers>, Stages<i64>) {
    let gate = gate.cloned();
    let mut builder = Builder::single(8, i64::default);
    builder.handle_events_with([Stage::new(name, move |_: &i64, sequence: Sequence, _: bool| {
        if let Some(gate) = gate.as_ref().filter(|_| sequence == 0) {
            gate.pass();
        }
    })]);
    start_changeable(builder)
}

/// `behind` is downstream of `slow`, so at first the producer waits only for `behind`. Once `behind` is
/// removed, the producer must wait for `slow` instead.
#[test]
fn a_stage_gates_the_producer_after_its_later_stage_was_removed() {
    within("before a removed stage", || {
        let gate = Gate::default();
        let held = gate.clone();
        let slow = move |event: &i64, sequence: Sequence, _: bool| {
            if sequence == 0 {
                held.pass();
            }
            assert_eq!(*event, sequence, "overwritten before it was handled");
        };
        let mut builder = Builder::single(8, i64::default);
        builder.handle_events_with([Stage::new("slow", slow)]).then([Stage::new("behind", nothing)]);
        builder.handle_events_with([Stage::new("fast", nothing)]);
        let (mut producer, running, stages) = start_changeable(builder);
        producer.publish_value(0);
        gate.reached();
        stages.remove("behind").expect("no other stage waits for it");
        stages.remove("fast").expect("no other stage waits for it");
        let more = (1..).take_while(|value| producer.try_publish(|event| *event = *value).is_ok());
        assert_eq!(more.count(), 7);
        gate.open();
        producer.publish_values(8..100);
        drop_and_join(producer, running);
    });
}

/// Records events and sequences.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<(i64, Sequence)>>>);

impl Handler<i64> for Recorder {
    fn on_event(&mut self, event: &i64, sequence: Sequence, _: bool) -> HandlerResult {
        self.0.locked().push((*event, sequence));
        Ok(())
    }
}

#[test]
fn a_stage_added_after_a_slow_one_begins_at_the_producers_sequence() {
    within("after a slow stage", || {
        let gate = Gate::default();
        let (mut producer, running, stages) = start_with_one_stage("slow", Some(&gate));
        producer.publish_values(0..6);
        let keeps = Recorder::default();
        assert_eq!(stages.add_after(["slow"], Stage::new("late", keeps.clone())).expect("it is open"), 6);
        assert_eq!(stages.topology().to_text().lines().nth(1), Some("  producer -> slow -> late"));
        // `slow` still gates the producer, although it has the downstream stage `late`.
        assert_eq!(producer.free_slots(), 2);
        gate.open();
        producer.publish_values(6..100);
        drop(producer);
        let mut handlers = running.join().expect("nothing fails");
        let seen = handlers.take::<Recorder>("late").expect("it was given").0;
        assert_eq!(*seen.locked(), (6..100).map(|value| (value, value)).collect::<Vec<_>>());
    });
}

#[test]
fn removed_stages_free_their_progress_words_and_gate_nothing() {
    within("progress words", || {
        let mut builder = Builder::single(8, i64::default);
        builder.room_for(3).wait(Blocking::default());
        builder.handle_events_with([Stage::new("first", Recorder::default())]);
        let built = builder.build().expect("a valid pipeline");
        let stages = built.stages();
        assert!(matches!(stages.add(Stage::new("x", Recorder::default())), Err(AddError::NotRunning)));
        let (mut producer, running) = built.spawn().expect("it starts");
        for round in 0..300 {
            let from =
                stages.add_after(["first"], Stage::new("pool", Recorder::default())).expect("it is open");
            assert_eq!(from, round * 10);
            if round % 10 == 0 {
                let full = stages.add(Stage::pool("too many", [Recorder::default(), Recorder::default()]));
                let Err(AddError::Refused(problems)) = full else { panic!("{full:?}") };
                assert_eq!(problems[0].code, "no-room");
            }
            for value in 0..10 {
                producer.publish_value(round * 10 + value);
            }
            // In every third round, the stage is removed after it has caught up and parked. In the other
            // rounds it is removed while busy.
            if round % 3 == 0 {
                let monitor = running.monitor();
                until("the stage has handled everything", || {
                    monitor.stage("pool").expect("it is there").backlog == 0
                });
            }
            let mut handlers = stages.remove("pool").expect("no other stage waits for it");
            let seen = handlers.take::<Recorder>("pool").expect("it was given").0;
            let seen = seen.locked();
            let expected = (round * 10..).map(|value| (value, value)).take(seen.len()).collect::<Vec<_>>();
            assert_eq!(*seen, expected);
            assert!(round % 3 != 0 || seen.len() == 10);
        }
        drop(producer);
        let mut handlers = running.join().expect("nothing fails");
        assert_eq!(handlers.names().collect::<Vec<_>>(), ["first"]);
        assert_eq!(handlers.take::<Recorder>("first").expect("it is there").0.locked().len(), 3_000);
    });
}

#[test]
fn invalid_additions_and_removals_are_refused() {
    within("refused", || {
        let (mut producer, running, stages) = start_with_one_stage("first", None);
        let refused = |added: Result<Sequence, AddError>, code: &str| {
            let Err(AddError::Refused(problems)) = &added else { panic!("{added:?}") };
            assert_eq!(problems[0].code, code);
        };
        refused(stages.add(Stage::new("first", nothing)), "duplicate-stage");
        refused(stages.add(Stage::writing("writer", |event: &mut i64| *event += 1)), "conflict");
        refused(stages.add_after(["frist"], Stage::new("x", nothing)), "unknown-stage");
        refused(stages.add(Stage::poller("x", OnDrop::End)), "poller");
        let spawn = stages.add(Stage::new("x", nothing).core(100_000));
        assert!(matches!(spawn, Err(AddError::Spawn(SpawnError::NoSuchCore { .. }))), "{spawn:?}");

        let last = stages.remove("first").expect_err("it is the last");
        assert!(matches!(last, RemoveError::Last { stage: "first" }), "{last}");
        stages
            .add_after(["first"], Stage::writing("writer", |event: &mut i64| *event += 1))
            .expect("it is alone");
        refused(stages.add(Stage::new("x", nothing)), "conflict");
        let error = stages.remove("first").expect_err("another waits on it");
        assert_eq!(
            error.to_string(),
            "`first` cannot be removed while other stages wait for it: first remove writer"
        );
        let error = stages.remove("frist").expect_err("there is none");
        assert_eq!(error.to_string(), "there is no stage `frist`; the stages are first, writer");
        let poller = stages.poller_after(["writer"], "poller", OnDrop::Release).expect("it is open");
        assert!(matches!(stages.remove("poller"), Err(RemoveError::Poller { stage: "poller" })));
        assert!(matches!(stages.remove("writer"), Err(RemoveError::WaitedOn { stage: "writer", .. })));
        drop(poller);
        stages.remove("writer").expect("no other stage waits for it");
        // The rejected calls have changed nothing.
        producer.publish_values(0..100);
        drop_and_join(producer, running);
        assert!(matches!(stages.add(Stage::new("x", nothing)), Err(AddError::Closed(_))));
        assert!(matches!(stages.remove("first"), Err(RemoveError::Closed(_))));
    });
}

#[test]
fn an_overdue_removal_completes_when_the_stages_batch_ends() {
    within("overdue", || {
        let gate = Gate::default();
        let (mut producer, running, stages) = start_with_one_stage("first", None);
        let held = gate.clone();
        stages.add(Stage::new("slow", move |_: &i64, _: Sequence, _: bool| held.pass())).expect("it is open");
        producer.publish_blank();
        gate.reached();
        let error = stages.remove_within(Duration::from_millis(20), "slow").expect_err("it is held");
        assert!(matches!(error, RemoveError::Overdue { stage: "slow", .. }), "{error}");
        let error = stages.add_after(["slow"], Stage::new("x", nothing));
        assert!(
            matches!(error, Err(AddError::Refused(_))),
            "no stage can wait for one that is being removed"
        );
        gate.open();
        // The removal timed out, but must complete by itself. The producer isn't blocked, although `remove`
        // isn't called again yet.
        producer.publish_blanks(100);
        let handlers = stages.remove("slow").expect("it has ended");
        assert_eq!(handlers.names().collect::<Vec<_>>(), ["slow"]);
        drop_and_join(producer, running);
    });
}

#[test]
fn removing_a_stage_from_a_stages_thread_is_an_error() {
    within("own thread", || {
        let (mut producer, running, stages) = start_with_one_stage("first", None);
        let (from, answer) = (stages.clone(), Arc::new(Mutex::new(None)));
        let told = Arc::clone(&answer);
        let asks = move |_: &i64, _: Sequence, _: bool| {
            *told.locked() = Some(from.remove("first").map(drop));
        };
        stages.add(Stage::new("asks", asks)).expect("it is open");
        producer.publish_blank();
        until("it has asked", || answer.locked().is_some());
        let answer = answer.locked().take();
        assert!(matches!(answer, Some(Err(RemoveError::OwnThread))));
        drop_and_join(producer, running);
    });
}

#[test]
fn pools_and_stages_can_be_added_after_each_other() {
    within("pools", || {
        let (mut producer, running, stages) = start_with_one_stage("first", None);
        let sum = shared_counter();
        let worker = || {
            let sum = Arc::clone(&sum);
            move |event: &i64, _: Sequence, _: bool| _ = sum.fetch_add(*event, Ordering::AcqRel)
        };
        stages.add_after(["first"], Stage::pool("work", [worker(), worker(), worker()])).expect("it is open");
        let keeps = Recorder::default();
        stages.add_after(["work"], Stage::new("keeps", keeps.clone())).expect("it is open");
        producer.publish_values(0..1_000);
        let monitor = running.monitor();
        until("all stages have handled everything", || {
            monitor.stages().iter().all(|stage| stage.backlog == 0)
        });
        stages.remove("keeps").expect("no other stage waits for it");
        let handlers = stages.remove("work").expect("no other stage waits for it");
        assert_eq!(handlers.names().count(), 1);
        assert_eq!(sum.load(Ordering::Acquire), (0..1_000).sum::<i64>());
        assert_eq!(keeps.0.locked().len(), 1_000);
        producer.publish_values(0..100);
        drop_and_join(producer, running);
    });
}

#[test]
fn a_poller_added_to_a_running_pipeline_gets_later_events() {
    within("a late poller", || {
        let (mut producer, running, stages) = start_with_one_stage("first", None);
        producer.publish_values(0..5);
        let mut poller = stages.poller("late", OnDrop::Release).expect("it is open");
        assert_eq!(poller.next_sequence(), 5);
        producer.publish_value(5);
        let mut seen = Vec::new();
        assert_eq!(
            poller.poll(|event, sequence, _| seen.push((*event, sequence))).expect("open"),
            Poll::Handled(1)
        );
        assert_eq!(seen, [(5, 5)]);
        producer.publish_values(6..14);
        assert!(producer.try_publish(|_| ()).is_err(), "the poller holds it back");
        drop(poller);
        producer.publish_blank();
        drop_and_join(producer, running);
    });
}
