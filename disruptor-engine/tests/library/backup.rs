//! `Stream::back_up`, while publishers, consumers and retention keep running.

use std::thread;
use std::time::{Duration, SystemTime};

use disruptor_engine::backup::{Events, State};
use disruptor_engine::replica::{Batch, Source};
use disruptor_engine::{ConsumeError, Message, Options, Retention, Start, Stream};
use testkit::{LONG, until, within};

use crate::common::{Committing, Opening, join, oldest, scratch};

const ORDER: &str = "< sum -> audit >";

#[test]
fn a_copy_under_load_is_a_prefix_with_matching_positions_snapshots_and_dead_letters() {
    within("copies under load", || {
        let scratch = scratch();
        let open = |name: &str| Options::new().order(ORDER).opened(scratch.join(name));
        let stream = open("live");
        let [mut sum, mut audit] = ["sum", "audit"].map(|it| join(&stream, it));
        let mut publisher = stream.publisher();
        let copies = thread::scope(|scope| {
            scope.spawn(move || {
                let mut total = 0_i64;
                while let Some(sequence) = sum.next().expect("read").map(|event| event.sequence) {
                    total += sequence;
                    if sequence % 50 == 7 {
                        sum.give_up("unlucky").expect("stored");
                        sum.done().and_then(|()| sum.save_snapshot(&total.to_le_bytes())).expect("saved");
                    }
                }
            });
            scope.spawn(move || while audit.next().expect("read").is_some() {});
            scope.spawn(move || {
                let mut publish = |number: i64| {
                    let text = number.to_string();
                    publisher.publish(Message::new(&text).id(&text)).ok()?.wait().ok()
                };
                (0..).all(|number| publish(number).is_some())
            });
            let copies = ["a", "b", "c", "d"].map(|name| {
                let before = stream.committed();
                until("more events", || stream.committed() > before + 60);
                (name, stream.committed(), stream.back_up(scratch.join(name)))
            });
            stream.clone().close();
            copies
        });
        for (name, acknowledged, result) in copies {
            result.expect("copied");
            let copy = open(name);
            let (end, mut events) = (copy.committed(), copy.consumer(Start::First));
            assert!(end >= acknowledged);
            for number in 0..end {
                assert_eq!(
                    events.next().expect("read").expect("there").payload(),
                    number.to_string().as_bytes()
                );
            }
            let [audit, sum] = [0, 1].map(|index| copy.consumers()[index].position);
            assert!(audit <= sum && sum <= end, "{audit} {sum} {end}");
            let mut dead = Vec::new();
            copy.dead_letters().expect("opened").read(0, |it| dead.push(it.event.sequence)).expect("read");
            assert!(dead.starts_with(&(7..sum).step_by(50).collect::<Vec<_>>()) && dead.last() < Some(&end));
            let mut consumer = join(&copy, "sum");
            if let Some(state) = consumer.load_snapshot().expect("loaded") {
                let next = consumer.next_sequence();
                assert!(next <= sum && state == (0..next).sum::<i64>().to_le_bytes());
            }
            let again = copy.publisher().publish(Message::new("3").id("3")).expect("published");
            assert_eq!(again.wait(), Ok(3), "the id is still known");
        }
    });
}

#[test]
fn timers_survive_even_if_retention_has_removed_their_events() {
    let scratch = scratch();
    let options = Options::new().keep(Retention::Age(Duration::from_millis(1)));
    let stream = options.opened(scratch.join("live"));
    let (mut publisher, later) = (stream.publisher(), SystemTime::now() + 100 * LONG);
    publisher.publish_at(later, "removed").committed();
    // The timer file is rewritten when a timer fires. Retention can then remove the timers' events.
    publisher.publish_at(SystemTime::now(), "fired").committed();
    until("the events expire", || oldest(&stream) == 3);
    let gone = Events::of(&stream, 0..3).read(&mut Batch::default(), 1);
    assert!(matches!(gone, Err(ConsumeError::Gone { first: 3, .. })), "{gone:?}");
    stream.position("hold", 3).expect("a position");
    publisher.publish_at(later, "retained").committed();

    stream.back_up(scratch.join("copy")).expect("copied");
    let copy = Options::new().keep(Retention::Age(Duration::from_millis(1)));
    let copy = copy.opened(scratch.join("copy"));
    assert_eq!((oldest(&copy), copy.committed()), (3, 4));
    copy.remove_consumer("hold").expect("removed");
    until("the copy's events expire", || oldest(&copy) == 4);
    let timers = Source::new(&copy, "source").expect("a source").old_timers().expect("read");
    assert_eq!(timers.iter().map(|(sequence, _)| *sequence).collect::<Vec<_>>(), [0, 3]);
}

#[test]
fn uncommitted_events_are_left_out_and_an_existing_directory_is_never_touched() {
    let scratch = scratch();
    let stream = Options::new().commit_after("replicate").opened(scratch.join("live"));
    let mut source = Source::new(&stream, "replicate").expect("a source");
    let _receipt =
        stream.publisher().publish_batch(["committed", "uncommitted"].map(Message::new)).expect("published");
    until("both are on the disk", || source.limit() == 2);
    source.confirm(1).expect("confirmed");
    assert_eq!(State::of(&stream).expect("a state").count(), 0, "the replication's position isn't copied");

    let path = scratch.join("copy");
    stream.back_up(&path).expect("copied");
    source.confirm(2).expect("confirmed");
    assert!(stream.back_up(&path).expect_err("it exists").to_string().contains("exists"));
    assert_eq!(Stream::open(&path).expect("opened").committed(), 1);
    assert_eq!(std::fs::read_dir(&scratch).expect("listed").count(), 2);
}
