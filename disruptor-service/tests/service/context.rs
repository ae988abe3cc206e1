//! Time, ids, random numbers, timers, outputs and versions.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use disruptor_engine::Message;
use disruptor_service::{Error, FailureKind, Start};
use testkit::{LONG, until};

use crate::bank::Command::{Add, Cancel, Draw, Remind};
use crate::bank::*;
use crate::support::{Operate, Prepare, temporary};

const HOUR_MILLIS: u64 = 3_600_000;

/// Writes a call whose time differs from the clock, as a leader with a wrong clock does.
fn call_at(bank: &BankService, time: SystemTime) {
    let mut log = bank.log().expect("attached").publisher();
    log.publish(Message::new("\"Nothing\"").time(time)).expect("published").wait().expect("committed");
}

#[test]
fn a_replay_draws_the_same_values_and_continues_the_ids() {
    let scratch = temporary();
    let draw = |bank: &BankService, id: u64| bank.call_once(&id.to_string(), &Draw).expect("a reply");
    let first = bank().started(&scratch);
    let mut answers: Vec<_> = (0..3).map(|id| draw(&first, id)).collect();
    first.snapshot().expect("written");
    answers.extend((3..6).map(|id| draw(&first, id)));
    crash(first);
    for builder in [bank(), bank().ignore_snapshots()] {
        let bank = builder.started(&scratch);
        assert_eq!((0..6).map(|id| draw(&bank, id)).collect::<Vec<_>>(), answers);
        assert_eq!(draw(&bank, 6).value.0[0], 7);
        crash(bank);
    }
    assert!(answers.iter().map(|answer| answer.value.0[0]).eq(1..=6));
    assert!(answers.iter().all(|answer| answer.value.0[4] == answer.sequence));
    assert_eq!(answers.iter().flat_map(|it| &it.value.0[1..3]).collect::<BTreeSet<_>>().len(), 12);
}

#[test]
fn time_never_falls_even_across_a_snapshot() {
    let scratch = temporary();
    let time = |bank: &BankService| bank.reply(&Draw).0[3];
    let first = bank().started(&scratch);
    let before = time(&first);
    call_at(&first, SystemTime::now() + Duration::from_secs(86_400));
    let ahead = time(&first);
    assert!(ahead - before >= 86_400_000_000_000);
    drop(first);
    assert!(time(&bank().started(&scratch)) > ahead);
}

#[test]
fn timers_fire_once_in_order_unless_they_are_cancelled_or_moved() {
    let (scratch, first) = bank().fresh();
    let hours = [(1, 3), (2, 2), (3, 1), (4, 1), (4, 100)].map(|(id, hours)| Remind(id, hours * HOUR_MILLIS));
    first.answers(&hours);
    let cancelled = first.answers(&[Cancel(2), Cancel(2)]).value;
    assert_eq!(cancelled, [Reply(vec![1]), Reply(vec![0])]);
    first.answer(&Remind(5, 1));
    until("the timer fires without a call", || ledger(&first).fired == [5]);
    assert_eq!(first.status().timers, 3);
    drop(first);

    let second = bank().started(&scratch);
    call_at(&second, SystemTime::now() + Duration::from_millis(10 * HOUR_MILLIS));
    second.answer(&Add(1, 1));
    crash(second);
    let third = bank().started(&scratch);
    assert_eq!(ledger(&third).fired, [5, 3, 1]);
    assert_eq!(outputs(&third), ["timer 5", "timer 3", "timer 1", "1=1"]);
}

#[test]
fn outputs_name_their_input_and_other_events_do_not_confuse_a_replay() {
    let (scratch, first) = bank().fresh();
    let sequence = first.answers(&[Add(7, 1), Add(8, 2)]).sequence;
    let stream = first.outputs().expect("attached");
    let mut consumer = stream.consumer(Start::First);
    let output = consumer.next_within(LONG).expect("readable").expect("an output");
    assert_eq!((output.key(), output.causation()), (Some("7"), Some(&*format!("input:{sequence}/0"))));
    assert_eq!(outputs(&first).len(), 2);
    let others = (0..100).map(|_| Message::new("other")).chain([output.message().id("dead/0")]);
    stream.publisher().publish_batch(others).expect("published").wait().expect("committed");
    drop((consumer, stream));
    crash(first);

    let second = bank().started(&scratch);
    second.answer(&Add(7, 1));
    let own: Vec<_> = outputs(&second).into_iter().filter(|text| text != "other").collect();
    assert_eq!(own, ["7=1", "8=2", "7=1", "7=2"], "the third is the copy");
}

#[test]
fn an_upgrade_switches_the_version_at_one_sequence_and_stops_older_builds() {
    let scratch = temporary();
    let version = |bank: &BankService, id| bank.call_once(id, &Draw).expect("a reply").value.0[5];
    let old = bank().version(2).started(&scratch);
    assert_eq!(version(&old, "a"), 2, "a new log starts with the build's version");
    assert!(matches!(old.upgrade(3), Err(Error::Rejected { .. })));
    crash(old);

    let new = bank().version(3).started(&scratch);
    assert_eq!(version(&new, "b"), 2);
    let sequence = new.upgrade(3).expect("upgraded");
    assert_eq!((version(&new, "c"), new.status().version), (3, 3));
    crash(new);

    let Err(Error::Failed(failure)) = bank().version(2).start(&scratch) else { panic!("it started") };
    assert_eq!((failure.kind, failure.sequence), (FailureKind::Version, Some(sequence)));
    let replayed = bank().version(3).started(&scratch);
    assert_eq!(["a", "b", "c"].map(|id| version(&replayed, id)), [2, 2, 3]);
}
