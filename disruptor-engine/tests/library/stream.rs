//! Tests the public API of streams: publishing, reading, restarts, order, outcomes, timers and retention.

use std::path::Path;
use std::thread;
use std::time::{Duration, SystemTime};

use disruptor_engine::{
    ConsumeError, Error, Message, Options, Outcome, PublishError, Reader, Retention, Sequence, Start, Stream,
};
use testkit::{LONG, within};

use crate::common::{Committing, Opening, fresh, join, numbers, publish, scratch, small, take};

#[test]
fn consumers_get_every_event_in_order_from_any_start() {
    within("consumers get every event in order from any start", || {
        const EVENTS: Sequence = 20_000;
        let (_scratch, stream) = fresh(small());
        let consumers = [0, 1, 777].map(|from| {
            let mut consumer = stream.consumer(Start::At(from));
            thread::spawn(move || {
                assert_eq!(take(&mut consumer, (EVENTS - from) as usize), numbers(from..EVENTS));
            })
        });
        let mut publisher = stream.publisher();
        publish(&stream, 0..EVENTS / 2);
        for batch in numbers(EVENTS / 2..EVENTS).chunks(100) {
            let _ = publisher.publish_batch(batch.iter().map(Message::new)).expect("published");
        }
        for consumer in consumers {
            consumer.join().expect("it got them all");
        }
        assert_eq!(take(&mut stream.consumer(Start::First), EVENTS as usize), numbers(0..EVENTS));
    });
}

#[test]
fn events_of_several_publishers_keep_their_order() {
    within("events of several publishers keep their order", || {
        let (_scratch, stream) = fresh(small());
        thread::scope(|scope| {
            for name in ["a", "b", "c"] {
                let mut publisher = stream.publisher();
                scope.spawn(move || {
                    for text in numbers(0..1000) {
                        let _ = publisher.publish(Message::new(&text).key(name)).expect("published");
                    }
                });
            }
            let mut consumer = stream.consumer(Start::First);
            let mut next = std::collections::HashMap::new();
            for _ in 0..3000 {
                let event = consumer.next_within(LONG).expect("readable").expect("it comes");
                let due = next.entry(event.key().expect("a key").to_owned()).or_insert(0);
                assert_eq!(event.payload(), due.to_string().as_bytes());
                *due += 1;
            }
        });
    });
}

#[test]
fn a_closed_stream_returns_its_remaining_events_and_then_none() {
    within("a closed stream returns its remaining events and then none", || {
        let (_scratch, stream) = fresh(small());
        let mut publisher = stream.publisher();
        let mut consumer = stream.consumer(Start::First);
        let receipts = numbers(0..100).into_iter().map(|text| publisher.publish(&*text).expect("published"));
        let last = receipts.last().expect("a hundred");
        stream.close();
        assert_eq!(publisher.publish("late").expect_err("closed"), PublishError::Closed);
        assert_eq!(take(&mut consumer, 100), numbers(0..100));
        assert!(consumer.next().expect("readable").is_none());
        assert_eq!(last.wait(), Ok(99));
    });
}

#[test]
fn a_message_id_is_published_only_once_even_after_a_restart() {
    within("a message id is published only once even after a restart", || {
        let scratch = scratch();
        for is_new in [true, false] {
            let stream = small().opened(&scratch);
            let mut publisher = stream.publisher();
            let first = publisher.publish(Message::new("pay").id("request-1")).expect("published");
            assert_eq!((first.wait(), first.is_new()), (Ok(0), is_new));
            let again = publisher.clone().publish(Message::new("pay").id("request-1")).expect("known");
            assert_eq!((again.wait(), again.is_new()), (Ok(0), false));
            let messages = ["request-1", "request-2", "request-2"].map(|id| Message::new("pay").id(id));
            assert_eq!(publisher.publish_batch(messages).expect("published").wait(), Ok(1));
            assert_eq!(stream.committed(), 2);
        }
    });
}

#[test]
fn each_of_many_ids_in_one_call_is_published_only_once() {
    within("each of many ids in one call is published only once", || {
        let (_scratch, stream) = fresh(Options::new());
        let ids: Vec<_> = (0..100).map(|number| format!("request-{number}")).collect();
        let twice = ids.iter().chain(&ids).map(|id| Message::new("pay").id(id));
        assert_eq!(stream.publisher().publish_batch(twice).expect("published").wait(), Ok(99));
        assert_eq!(stream.committed(), 100);
    });
}

#[test]
fn a_named_consumer_continues_where_it_stopped() {
    within("a named consumer continues where it stopped", || {
        let scratch = scratch();
        {
            let stream = small().opened(&scratch);
            publish(&stream, 0..10);
            let mut consumer = join(&stream, "billing");
            assert!(matches!(stream.named("billing", Start::First), Err(Error::Taken { .. })));
            assert_eq!(take(&mut consumer, 4), numbers(0..4));
            drop(consumer);
            assert_eq!(stream.consumers()[0].lag, 7, "the last event isn't known to be handled");
        }
        let stream = small().opened(&scratch);
        let mut consumer = stream.named("billing", Start::Live).expect("joined");
        assert_eq!(take(&mut consumer, 7), numbers(3..10));
        consumer.done().expect("stored");
        assert_eq!(stream.consumers()[0].lag, 0);
    });
}

#[test]
fn a_snapshot_restores_the_state_and_the_later_events() {
    within("a snapshot restores the state and the later events", || {
        let (_scratch, stream) = fresh(small());
        publish(&stream, 0..10);
        let mut consumer = join(&stream, "book");
        assert_eq!(consumer.load_snapshot().expect("readable"), None);
        take(&mut consumer, 4);
        consumer.save_snapshot(b"0 1 2 3").expect("saved");
        take(&mut consumer, 4);
        drop(consumer);
        let mut consumer = join(&stream, "book");
        assert_eq!(consumer.load_snapshot().expect("readable").as_deref(), Some(&b"0 1 2 3"[..]));
        assert_eq!(take(&mut consumer, 6), numbers(4..10));
    });
}

#[test]
fn a_later_consumer_gets_only_events_that_earlier_ones_have_accepted() {
    within("a later consumer gets only events that earlier ones have accepted", || {
        let (_scratch, stream) = fresh(small().order("< risk -> (book, audit) >"));
        let mut publisher = stream.publisher();
        let receipts = ["0", "1", "2", "3", "4"].map(|text| publisher.publish(text).expect("published"));
        receipts[4].wait().expect("committed");
        let mut risk = join(&stream, "risk");
        let mut book = join(&stream, "book");
        assert!(book.try_next().expect("readable").is_none());
        take(&mut risk, 2);
        risk.reject("limit exceeded").expect("stored");
        assert_eq!(take(&mut book, 1), ["0"]);
        assert!(book.next_within(Duration::from_millis(1)).expect("readable").is_none());
        take(&mut risk, 3);
        risk.done().expect("stored");
        assert_eq!(take(&mut book, 3), ["2", "3", "4"]);
        book.done().expect("stored");
        let outcome = |sequence: usize, consumer: &str| receipts[sequence].outcome(consumer, LONG);
        assert_eq!(outcome(0, "risk"), Some(Outcome::Handled));
        assert_eq!(outcome(1, "risk"), Some(Outcome::Rejected("limit exceeded".to_owned())));
        assert_eq!(outcome(1, "book"), Some(Outcome::Withheld { by: "risk".to_owned() }));
        assert_eq!(receipts[0].outcome("audit", Duration::from_millis(1)), None);
    });
}

#[test]
fn invalid_orders_and_names_are_refused_with_help() {
    within("invalid orders and names are refused with help", || {
        let scratch = scratch();
        let error = small().order("< a -> b > < b -> a >").open(&scratch).expect_err("a cycle").to_string();
        assert!(error.contains("`< a -> b > < b -> a >`") && error.contains("help: "), "{error}");
        let stream = small().opened(&scratch);
        for name in ["", "../a", "a/b", "ü", &"x".repeat(101)] {
            assert!(matches!(stream.named(name, Start::First), Err(Error::Name { .. })), "{name}");
        }
    });
}

#[test]
fn a_dead_letter_can_be_changed_and_resent_once() {
    within("a dead letter can be changed and resent once", || {
        let (_scratch, stream) = fresh(small());
        let mut publisher = stream.publisher();
        let wrong = publisher.publish(Message::new("quantity: -5").kind("order")).expect("published");
        wrong.wait().expect("committed");
        let mut consumer = join(&stream, "book");
        take(&mut consumer, 1);
        consumer.give_up("negative quantity").expect("stored");
        consumer.done().expect("stored");
        let letters = stream.dead_letters().expect("opened");
        assert_eq!(letters.len(), 1);
        for _ in 0..2 {
            let read = letters.read(0, |letter| {
                assert_eq!((letter.consumer, letter.reason), ("book", "negative quantity"));
                assert_eq!((letter.event.sequence, letter.event.kind()), (0, Some("order")));
                let corrected = Message::new("quantity: 5").kind("order");
                letter.send_again(corrected, &mut publisher).committed();
            });
            read.expect("readable");
        }
        assert_eq!(take(&mut consumer, 1), ["quantity: 5"]);
        assert_eq!(stream.committed(), 2);
    });
}

#[test]
fn a_timer_publishes_its_event_only_once_even_after_a_restart() {
    within("a timer publishes its event only once even after a restart", || {
        let scratch = scratch();
        {
            let stream = small().opened(&scratch);
            let mut publisher = stream.publisher();
            let now = SystemTime::now();
            for (seconds, text) in [(0, "now"), (1, "later"), (3600, "in an hour")] {
                let _ = publisher.publish_at(now + Duration::from_secs(seconds), text).expect("published");
            }
            assert_eq!(take(&mut stream.consumer(Start::First), 1), ["now"]);
        }
        for _ in 0..2 {
            let stream = small().opened(&scratch);
            assert_eq!(take(&mut stream.consumer(Start::First), 2), ["now", "later"]);
            assert_eq!(stream.committed(), 5);
        }
    });
}

#[test]
fn the_largest_timer_fires_and_so_do_later_ones() {
    within("the largest timer fires and so do later ones", || {
        // The limit is `max_event` in the first stream, and the size of a segment in the second.
        for options in [small(), Options::new().segment_size(16 << 10)] {
            let (_scratch, stream) = fresh(options);
            let mut publisher = stream.publisher();
            let now = SystemTime::now();
            let too_large = "x".repeat(16 << 10);
            let refused = publisher.publish_at(now, &*too_large).expect_err("too large");
            let PublishError::TooLarge { bytes, most } = refused else { panic!("{refused}") };
            let envelope_bytes = bytes - too_large.len();
            let largest = &too_large[..most - envelope_bytes];
            for text in [largest, "later"] {
                publisher.publish_at(now, text).committed();
            }
            assert_eq!(take(&mut stream.consumer(Start::First), 2), [largest, "later"]);
        }
    });
}

#[test]
fn a_consumer_that_is_too_slow_gets_the_new_start_of_the_stream() {
    within("a consumer that is too slow gets the new start of the stream", || {
        let scratch = scratch();
        let fill = |stream: &Stream| {
            let mut publisher = stream.publisher();
            for _ in 0..1000 {
                let _ = publisher.publish(&[7; 1000]).expect("published");
            }
            publisher.publish("last").committed();
        };
        let stream = small().keep(Retention::Size(0)).opened(scratch.join("free"));
        fill(&stream);
        let mut consumer = stream.consumer(Start::At(0));
        // Retention runs in the background, so the consumer may get `Gone` several times before it reaches a
        // retained event.
        let mut start = 0;
        let read = loop {
            match consumer.next() {
                Err(ConsumeError::Gone { wanted, first }) if wanted == start && first > start => {
                    start = first
                }
                read => break read.expect("readable").expect("there").sequence,
            }
            consumer.seek(Start::At(start)).expect("there");
        };
        assert!(start > 0 && read == start, "{read} from {start} on");
        // Retention keeps the events that a named consumer hasn't handled.
        let stream = small().keep(Retention::Size(0)).opened(scratch.join("kept"));
        let mut slow = join(&stream, "slow");
        fill(&stream);
        assert_eq!(slow.next().expect("readable").expect("there").sequence, 0);
    });
}

#[test]
fn reader_times_out_while_timers_are_stored() {
    within("a reader times out while timers are stored", || {
        let (scratch, stream) = fresh(Options::new());
        let mut publisher = stream.publisher();
        publish(&stream, 0..1);
        let mut reader = Reader::open(&scratch, 0).expect("there");
        assert!(reader.next_within(LONG).expect("readable").is_some());
        let limit = Duration::from_millis(200);
        let reading = thread::spawn(move || reader.next_within(limit).expect("readable").is_none());
        let tomorrow = SystemTime::now() + Duration::from_secs(24 * 60 * 60);
        while !reading.is_finished() {
            publisher.publish_at(tomorrow, "later").committed();
            thread::sleep(limit / 20);
        }
        assert!(reading.join().expect("it ends"), "no timer is due");
    });
}

#[test]
fn another_process_reads_committed_events() {
    within("another process reads committed events", || {
        const DIRECTORY: &str = "STREAM_READER_DIRECTORY";
        if let Ok(directory) = std::env::var(DIRECTORY) {
            let mut reader = Reader::open(Path::new(&directory), 5).expect("there");
            for sequence in 5..500 {
                let event = reader.next_within(LONG).expect("readable").expect("it comes");
                assert_eq!((event.sequence, event.payload()), (sequence, sequence.to_string().as_bytes()));
            }
            return;
        }
        let (scratch, stream) = fresh(small());
        publish(&stream, 0..10);
        let mut child = std::process::Command::new(std::env::current_exe().expect("this test"))
            .args(["stream::another_process_reads_committed_events", "--exact"])
            .env(DIRECTORY, &scratch)
            .stdout(std::process::Stdio::null())
            .spawn()
            .expect("a child");
        for sequence in 10..500 {
            publish(&stream, sequence..sequence + 1);
        }
        assert!(child.wait().expect("it ends").success());
    });
}

#[test]
fn an_event_that_is_too_large_is_refused_and_no_other_is_lost() {
    within("an event that is too large is refused and no other is lost", || {
        let (_scratch, stream) = fresh(small());
        let mut publisher = stream.publisher();
        let refused = publisher.publish(&[0; 9000]).expect_err("too large");
        assert_eq!(refused, PublishError::TooLarge { bytes: 9010, most: 8192 });
        assert_eq!(publisher.publish("small").expect("published").wait(), Ok(0));
    });
}

#[test]
fn back_pressure_refuses_events_until_the_consumer_catches_up() {
    within("back pressure refuses events until the consumer catches up", || {
        let (_scratch, stream) = fresh(small().ring(4));
        let mut consumer = join(&stream, "slow");
        consumer.hold(10);
        let mut publisher = stream.publisher();
        let ended = loop {
            match publisher.try_publish("x") {
                // The ring may be full just because a write is in progress. Retry until the consumer is what
                // blocks the journal.
                Err(PublishError::Full) if stream.committed() <= 10 => {
                    thread::sleep(Duration::from_micros(100))
                }
                Ok(receipt) if receipt.sequence() < 1000 => {}
                ended => break ended,
            }
        };
        assert_eq!(ended.expect_err("it is held"), PublishError::Full);
        take(&mut consumer, 10);
        consumer.done().expect("stored");
        publisher.publish("goes on").expect("published").wait_within(LONG).expect("committed");
    });
}

#[test]
fn consumer_after_a_stage_gets_what_the_stage_handled_and_did_not_reject() {
    let scratch = scratch();
    let stream = Stream::open(scratch.join("stream")).expect("opened");
    let payloads = ["a", "b", "c"].map(Message::new);
    stream.publisher().try_publish_batch(payloads).expect("room").wait().expect("committed");
    assert!(stream.consumer_after("risk", Start::First).is_err(), "there is no such consumer yet");

    let mut risk = join(&stream, "risk");
    let mut after = stream.consumer_after("risk", Start::First).expect("it exists");
    assert!(after.try_next().expect("readable").is_none(), "nothing is handled");
    risk.next().expect("readable").expect("a");
    risk.next().expect("readable").expect("b");
    risk.reject("too large").expect("stored");
    assert_eq!(after.try_next().expect("readable").expect("a").payload(), b"a");
    assert!(after.try_next().expect("readable").is_none(), "b isn't handled");
    risk.next().expect("readable").expect("c");
    risk.done().expect("stored");
    assert_eq!(after.try_next().expect("readable").expect("c").payload(), b"c");
}
