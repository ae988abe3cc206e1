//! Stages are replaced while several producers publish. A claim made before the new stage was added may still
//! be open when the old stage is removed. No producer may overwrite the claimed slot.

use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::common::{
    Gate, Locked, Publishing, drop_and_join, join_stages, nothing, start_changeable, until, within,
};
use disruptor_pipeline::dynamic::{DynamicProducer, Handlers, Many, OnDrop, Pollers, Stage, Stages};
use disruptor_pipeline::wait::Blocking;
use disruptor_pipeline::{Builder, Running, Sequence, TryPublishError};

type Seen = Arc<Mutex<Vec<(Sequence, u64)>>>;

/// Creates a stage that records events and sequences.
fn recording_stage(name: &str, seen: &Seen) -> Stage<u64> {
    let seen = Arc::clone(seen);
    Stage::new(name, move |event: &u64, sequence: Sequence, _: bool| {
        seen.locked().push((sequence, *event));
    })
}

type Started = (DynamicProducer<u64, Many>, Running<Handlers>, Pollers<u64, Many>, Stages<u64, Many>);

/// Starts a pipeline with several producers, the stage `old` and a ring of four slots. All of them use the
/// `Blocking` wait strategy.
fn start_with_four_slots(old: Stage<u64>) -> Started {
    let mut builder = Builder::multi(4, u64::default);
    builder.wait(Blocking::default()).producer_wait(Blocking::default());
    builder.handle_events_with([old]);
    let built = builder.build().expect("a valid pipeline");
    let stages = built.stages();
    let (producer, running, pollers) = built.spawn_with_pollers().expect("it starts");
    (producer, running, pollers, stages)
}

/// Publishes consecutive numbers, starting at `from`, until the ring is full. Returns the number of events
/// published.
fn publish_until_full(producer: &mut DynamicProducer<u64, Many>, from: u64) -> u64 {
    let publishes = |value: &u64| match producer.try_publish(|event| *event = *value) {
        Ok(_) => true,
        Err(TryPublishError::Full) => false,
        Err(other) => panic!("{other}"),
    };
    (from..from + 100).take_while(publishes).count() as u64
}

/// Adds a stage while the first slot is claimed, and calls `leave` to remove the old stage. The new stage
/// must start at the claimed sequence.
fn replace_during_a_claim(old: Stage<u64>, leave: impl FnOnce(&Stages<u64, Many>, Pollers<u64, Many>)) {
    let (mut one, running, pollers, stages) = start_with_four_slots(old);
    let mut two = one.clone();
    let mut claim = one.claim(1).expect("there is room");
    claim[0] = 100;
    let seen = Seen::default();
    assert_eq!(stages.add(recording_stage("new", &seen)).expect("it fits"), 0);
    leave(&stages, pollers);
    assert_eq!(publish_until_full(&mut two, 1), 3, "the slot of the claim is not free");
    assert_eq!((claim[0], two.free_slots()), (100, 0));
    claim.publish();
    until("there is room", || two.has_room(4));
    assert_eq!(two.publish_value(4), 4);
    drop_and_join((one, two), running);
    assert_eq!(*seen.locked(), [(0, 100), (1, 1), (2, 2), (3, 3), (4, 4)]);
}

#[test]
fn an_open_claim_is_not_overwritten_when_a_stage_is_replaced() {
    within("a stage", || {
        replace_during_a_claim(Stage::new("old", nothing), |stages, _| {
            stages.remove("old").expect("no other stage waits for it");
        });
    });
}

#[test]
fn an_open_claim_is_not_overwritten_when_a_poller_is_replaced() {
    within("a poller", || {
        replace_during_a_claim(Stage::poller("old", OnDrop::Release), |_, pollers| drop(pollers));
    });
}

/// Before the claim is published, a second new stage is added and the first new stage is removed.
#[test]
fn an_open_claim_is_not_overwritten_when_stages_are_replaced_twice() {
    within("twice", || {
        let (mut one, running, _, stages) = start_with_four_slots(Stage::new("old", nothing));
        let mut two = one.clone();
        let mut claim = one.claim(1).expect("there is room");
        claim[0] = 100;
        stages.add(Stage::new("new", nothing)).expect("it fits");
        stages.remove("old").expect("no other stage waits for it");
        two.publish_value(1);
        let seen = Seen::default();
        assert_eq!(stages.add(recording_stage("newer", &seen)).expect("it fits"), 0);
        stages.remove("new").expect("no other stage waits for it");
        assert_eq!(publish_until_full(&mut two, 2), 2, "the slot of the claim is not free");
        claim.publish();
        two.publish_value(4);
        drop_and_join((one, two), running);
        assert_eq!(*seen.locked(), [(0, 100), (1, 1), (2, 2), (3, 3), (4, 4)]);
    });
}

/// When there are no stages, an open claim blocks the producers that would overwrite its slot. They must stay
/// blocked when a stage is added.
#[test]
fn an_open_claim_is_not_overwritten_when_the_first_stage_is_added() {
    within("none", || {
        let (mut one, running, pollers, stages) =
            start_with_four_slots(Stage::poller("old", OnDrop::Release));
        drop(pollers);
        let mut two = one.clone();
        let mut claim = one.claim(1).expect("there is room");
        claim[0] = 100;
        assert_eq!(publish_until_full(&mut two, 1), 3);
        let seen = Seen::default();
        assert_eq!(stages.add(recording_stage("new", &seen)).expect("it fits"), 0);
        assert_eq!(publish_until_full(&mut two, 4), 0, "the slot of the claim is not free");
        assert_eq!(claim[0], 100);
        claim.publish();
        two.publish_value(4);
        drop_and_join((one, two), running);
        assert_eq!(*seen.locked(), [(0, 100), (1, 1), (2, 2), (3, 3), (4, 4)]);
    });
}

/// Makes a producer wait for a slot that another producer has claimed and that no stage gates any more.
/// Returns the result of the waiting producer's call.
fn publish_behind_a_claim(ends: impl FnOnce(&Running<Handlers>)) -> Result<Sequence, String> {
    let (mut one, running, _, stages) = start_with_four_slots(Stage::new("old", nothing));
    let mut two = one.clone();
    let mut claim = one.claim(1).expect("there is room");
    claim[0] = 100;
    stages.add(Stage::new("new", nothing)).expect("it fits");
    stages.remove("old").expect("no other stage waits for it");
    assert_eq!(publish_until_full(&mut two, 1), 3);
    let (about_to, comes) = channel();
    let waiting = thread::spawn(move || {
        about_to.send(()).expect("the receiver is alive");
        two.publish(|event| *event = 4).map_err(|closed| closed.to_string())
    });
    comes.recv().expect("it comes");
    until("it has claimed", || running.monitor().published() == 5);
    assert!(!waiting.is_finished());
    ends(&running);
    let ended = if running.monitor().is_open() {
        claim.publish();
        waiting.join()
    } else {
        let ended = waiting.join();
        claim.abort();
        ended
    };
    let ended = ended.expect("nothing panics");
    drop_and_join(one, running);
    ended
}

#[test]
fn publishing_a_claim_wakes_producers_that_wait_for_its_slot() {
    assert_eq!(within("wakes", || publish_behind_a_claim(|_| ())), Ok(4));
}

#[test]
fn a_halt_wakes_producers_that_wait_for_the_slot_of_an_open_claim() {
    let ended = within("halts", || publish_behind_a_claim(|running| running.monitor().halt()));
    assert!(ended.expect_err("the pipeline is closed").contains("halt"));
}

/// Four producers publish with back-pressure while a slow stage is replaced.
#[test]
fn replacing_a_slow_stage_under_back_pressure_loses_no_event() {
    const EVENTS: u64 = 500;
    for round in 0..8 {
        within("back-pressure", move || {
            let mut builder = Builder::multi(8, u64::default);
            builder.wait(Blocking::default()).producer_wait(Blocking::default());
            let held = Gate::default();
            let hold = held.clone();
            let slow = move |_: &u64, _: Sequence, _: bool| hold.pass();
            builder.handle_events_with([Stage::new("slow", slow).batch(1)]);
            let (producer, running, stages) = start_changeable(builder);
            let feeds: Vec<_> = (0..4)
                .map(|feeder: u64| {
                    let mut producer = producer.clone();
                    thread::spawn(move || {
                        let publish = |number| {
                            let value = feeder << 32 | number;
                            (producer.publish_value(value), value)
                        };
                        (0..EVENTS).map(publish).collect::<Vec<_>>()
                    })
                })
                .collect();
            drop(producer);
            // The ring is full, and all four producers are waiting with a pending claim.
            until("all wait", || running.monitor().published() == 12);
            let seen = Seen::default();
            let from = stages.add(recording_stage("quick", &seen)).expect("it fits");
            held.open();
            stages.remove("slow").expect("no other stage waits for it");
            let told = feeds.into_iter().flat_map(|feed| feed.join().expect("nothing panics"));
            let told: BTreeMap<_, _> = told.filter(|(sequence, _)| *sequence >= from).collect();
            join_stages(running);
            let seen = seen.locked();
            assert_eq!(*seen, told.into_iter().collect::<Vec<_>>(), "round {round}");
        });
    }
}

/// New stages and pollers replace all old ones, again and again, while three producers publish and hold
/// claims.
#[test]
fn replacing_every_stage_while_events_flow_loses_no_event() {
    const EVENTS: usize = 400;
    within("every stage", || {
        let mut builder = Builder::multi(4, || [-1; 4]);
        builder.wait(Blocking::after(3)).producer_wait(Blocking::after(3));
        // Creates a stage that asserts that each event has the value that its producer wrote.
        let watches = |name: String| {
            let mut next = None;
            Stage::new(name, move |event: &[Sequence; 4], sequence: Sequence, _: bool| {
                assert_eq!(*event, [sequence; 4]);
                assert!(next.is_none_or(|next| next <= sequence), "{next:?} comes after {sequence}");
                next = Some(sequence + 1);
            })
        };
        builder.handle_events_with([watches("0".to_owned())]);
        let (producer, running, stages) = start_changeable(builder);
        let feeds = [1, 2, 3].map(|feeder: usize| {
            let mut producer = producer.clone();
            thread::spawn(move || {
                for number in 0..EVENTS {
                    if number % 5 < feeder {
                        let publish_until_full = |event: &mut [Sequence; 4], sequence| *event = [sequence; 4];
                        producer.publish_with(publish_until_full, ()).expect("nothing fails");
                        continue;
                    }
                    let mut claim = producer.claim(feeder).expect("nothing fails");
                    let mine: Vec<_> = claim.sequences().map(|sequence| [sequence; 4]).collect();
                    claim.iter_mut().zip(&mine).for_each(|(event, mine)| *event = *mine);
                    // Gives another thread time to add and remove a stage.
                    thread::sleep(Duration::from_micros(300));
                    assert!(claim.iter().eq(&mine), "somebody else has written to the claim");
                    if number % 7 != 0 {
                        claim.publish();
                    }
                }
            })
        });
        drop(producer);
        let mut changes = 0;
        while feeds.iter().any(|feed| !feed.is_finished()) {
            stages.add(watches((changes + 1).to_string())).expect("it fits");
            stages.remove(&changes.to_string()).expect("there is another one");
            changes += 1;
        }
        feeds.into_iter().for_each(|feed| feed.join().expect("nothing fails"));
        join_stages(running);
        assert!(changes > 3, "{changes} changes");
    });
}
