//! Stages can tell replayed events from live ones.

use std::sync::mpsc;

use disruptor_journal::Reader;
use disruptor_pipeline::dynamic::Stage;
use disruptor_pipeline::{Builder, Sequence, disruptor, is_replayed};

use crate::common::{Opening, Scratch, new_directory, small};

/// Returns a folder with a journal of three events.
fn three_events() -> Scratch {
    let folder = new_directory();
    let mut journal = small().opened(&folder);
    (0..3_u64).for_each(|event| journal.append(&event, true).expect("written"));
    journal.close().expect("it closes");
    folder
}

#[test]
fn only_the_events_of_a_replay_are_marked() {
    let folder = three_events();
    let mut journal = small().opened(&folder);
    let mut replay = journal.resume(1).expect("they are there");
    let mut seen = Vec::new();
    let look = |event: &u64, sequence, _| seen.push((*event, is_replayed(sequence)));
    let pipeline = disruptor! { event: u64; < journal -> look > };
    let run = pipeline.run(|producer| {
        replay.replay_into(producer).expect("replayed");
        producer.publish(|event| *event = 9).expect("open");
        assert_eq!([1, 2].map(|sequence| producer.monitor().is_replayed(sequence)), [true, false]);
        assert!(!is_replayed(0), "this is no stage's thread");
    });
    run.map(drop).expect("nothing fails");
    assert_eq!(seen, [(1, true), (2, true), (9, false)]);
}

#[test]
fn live_events_between_replays_and_after_a_failed_one_stay_live() {
    let folder = three_events();
    let replay = || Reader::open(&folder).and_then(|reader| reader.replay(0)).expect("they are there");
    let (send, seen) = mpsc::channel();
    let look = move |event: &u64, sequence: Sequence, _: bool| send.send((*event, is_replayed(sequence)));
    let mut builder = Builder::single(4, || 0_u64);
    builder.handle_events_with([Stage::new("look", look)]);
    let (mut producer, running) = builder.build().expect("valid").spawn().expect("starts");
    for _ in 0..10 {
        replay().replay_into_with(&mut producer, |_, _| Err("unknown".into())).expect_err("it fails");
        producer.publish(|event| *event = 9).expect("open");
        replay().replay_into(&mut producer).expect("replayed");
    }
    running.drain().map(drop).expect("nothing fails");
    assert_eq!(seen.try_iter().collect::<Vec<_>>(), [(9, false), (0, true), (1, true), (2, true)].repeat(10));
}

#[test]
fn effects_get_only_live_events_and_states_get_all() {
    let folder = three_events();
    let mut journal = small().opened(&folder);
    let mut replay = journal.resume(0).expect("they are there");
    let (seen, (send, sent)) = (Vec::new(), mpsc::channel());
    let (mail, audit) = (send.clone(), move |event: &u64| send.send(event + 100));
    let pipeline = disruptor! {
        event: u64;
        seen(&*, replayed) { state: Vec<(u64, bool)> } =
            |seen, event, replayed| seen.push((*event, replayed));
        mail(&*) { effect } = move |event| mail.send(*event);
        audit { effect };
        < journal -> seen -> [mail; 2] -> audit >
    };
    let run = pipeline.run(|producer| {
        replay.replay_into(producer).expect("replayed");
        producer.publish(|event| *event = 9).expect("open");
    });
    assert_eq!(run.expect("nothing fails").1.seen, [(0, true), (1, true), (2, true), (9, false)]);
    assert_eq!(sent.try_iter().collect::<Vec<_>>(), [9, 109]);
}
