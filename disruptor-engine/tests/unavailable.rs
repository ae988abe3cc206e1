//! A stream whose disk fails all writes for a while.

#[path = "../../disruptor-journal/tests/common/scratch.rs"]
mod scratch;

use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use disruptor_engine::replica::{Batch, Replica, Source};
use disruptor_engine::{
    AgentOptions, CommitError, Condition, Engine, Message, Options, PublishError, Start, Stream,
};
use disruptor_journal::faults::{fail, mend};
use scratch::new_directory;
use testkit::{LONG, until, within};

/// How long a test waits for a commit before it repairs the disk.
const PATIENCE: Duration = Duration::from_millis(50);

/// "No space left on device".
const ENOSPC: i32 = 28;

/// "Input/output error".
const EIO: i32 = 5;

#[test]
fn publishers_get_errors_while_the_disk_is_full_and_then_continue() {
    within("publishers get errors while the disk is full and then continue", || {
        let scratch = new_directory();
        let stream = Stream::open(&scratch).expect("opened");
        let mut publisher = stream.publisher();
        let mut consumer = stream.consumer(Start::First);
        assert_eq!(publisher.publish("0").expect("published").wait(), Ok(0));
        for round in 0..3 {
            let committed = stream.committed();
            fail(&scratch, "frame.write.before", 0, ENOSPC);
            let lost = publisher.publish("lost").expect("the ring takes it");
            let reason = loop {
                match publisher.publish("refused") {
                    Err(PublishError::Unavailable { reason }) if reason.contains("No space") => break reason,
                    _ => thread::yield_now(),
                }
            };
            assert_eq!(stream.unavailable(), Some(reason));
            assert_eq!(lost.wait_within(LONG), Err(CommitError::Lost), "the answer needs no space");
            mend(&scratch);
            let receipt = loop {
                match publisher.publish(&*round.to_string()) {
                    Ok(receipt) => break receipt,
                    Err(_) => thread::yield_now(),
                }
            };
            let sequence = receipt.wait_within(LONG);
            assert_eq!(sequence, Ok(committed), "the new event gets the sequence of the lost one");
            assert_eq!(stream.unavailable(), None);
        }
        for expected in ["0", "0", "1", "2"] {
            let event = consumer.next_within(LONG).expect("readable").expect("it comes");
            assert_eq!(event.payload(), expected.as_bytes());
        }
    });
}

#[test]
fn messages_of_agents_are_published_again_if_the_journal_loses_them() {
    within("messages of agents are published again if the journal loses them", || {
        let scratch = new_directory();
        let answer = AgentOptions::stateless("answer", |number: &u64, context| {
            context.publish(number + 1_000)?;
            Ok(())
        });
        let answer =
            answer.accepts(|number| *number < 1_000).pauses(Duration::ZERO, Duration::from_millis(5));
        let mut engine = Engine::builder().agent(answer).durable(&scratch).start().expect("started");
        let mut publisher = engine.publisher();
        let mut consumer = engine.stream().expect("it is durable").consumer(Start::First);
        for number in 0..60 {
            if number % 10 == 5 {
                // Let a varying number of writes succeed before the failure, so that a different message is
                // lost each time.
                fail(&scratch, "frame.write.before", number / 10, ENOSPC);
            }
            let id = number.to_string();
            let mut publish =
                || publisher.publish_as(number, Message::default().id(&id)).ok()?.wait_within(PATIENCE).ok();
            while publish().is_none() {
                mend(&scratch);
            }
        }
        mend(&scratch);
        let mut found = Vec::new();
        while found.len() < 120 {
            let event = consumer.next_within(LONG).expect("readable").expect("it comes");
            found.push(event.decode_payload::<u64>().expect("a number"));
        }
        engine.stop(LONG).expect("nobody is busy");
        assert!(consumer.try_next().expect("readable").is_none(), "nothing comes twice");
        found.sort_unstable();
        assert_eq!(found, (0..60).chain(1_000..1_060).collect::<Vec<_>>());
    });
}

#[test]
fn a_batch_counts_its_stored_events_and_a_conditional_append_has_all_or_none() {
    let payload = [7; 10_000];
    let messages = [Message::new(&payload); 40];
    for is_conditional in [false, true] {
        let mut counts = Vec::new();
        for passes in 0..4 {
            let scratch = new_directory();
            let stream = Options::new().segment_size(128 << 10).open(&scratch).expect("opened");
            let mut publisher = stream.publisher();
            fail(&scratch, "frame.write.half", passes, ENOSPC);
            let receipt = match is_conditional {
                true => publisher.publish_if(Condition::key("anna", None), &messages),
                false => publisher.publish_batch(messages),
            };
            let receipt = receipt.expect("the ring takes them");
            let is_whole = receipt.wait_within(LONG).map_err(|it| assert_eq!(it, CommitError::Lost)).is_ok();
            let count = receipt.committed_events();
            mend(&scratch);
            until("the stream works", || stream.unavailable().is_none());
            let after = publisher.try_publish_after(Some(&receipt), None, [Message::new("")].into_iter());
            assert!(is_whole || after.is_err(), "nothing may follow a gap");
            let next = after.ok().and_then(|it| it.wait().ok()).unwrap_or_else(|| stream.committed());
            assert_eq!((count, is_whole), (next as usize, next == 40));
            counts.push(count);
        }
        let has_part = counts.iter().any(|count| (1..40).contains(count));
        assert!(has_part != is_conditional && counts.contains(&0), "{counts:?}");
    }
}

#[test]
fn the_retry_of_a_batch_that_exceeds_the_ring_skips_its_stored_parts() {
    within("the retry of a batch that exceeds the ring skips its stored parts", || {
        let scratch = new_directory();
        let stream = Options::new().ring(4).open(&scratch).expect("opened");
        let mut publisher = stream.publisher();
        let ids: Vec<_> = (0..16).map(|number| format!("order-{number}")).collect();
        let messages = || ids.iter().map(|id| Message::new("pay").id(id));
        // The first part is stored, the second is lost, and the third is refused.
        fail(&scratch, "frame.write.before", 1, ENOSPC);
        assert!(matches!(publisher.publish_batch(messages()), Err(PublishError::Unavailable { .. })));
        mend(&scratch);
        until("the retry is stored", || {
            publisher.publish_batch(messages()).is_ok_and(|it| it.wait().is_ok())
        });
        assert_eq!(stream.committed(), 16);
        for (sequence, message) in (0..).zip(messages()) {
            let again = publisher.publish(message).expect("known");
            assert_eq!((again.sequence(), again.is_new()), (sequence, false));
        }
    });
}

#[test]
fn a_replica_knows_the_ids_of_the_stored_parts_of_a_failed_batch() {
    within("a replica knows the ids of the stored parts of a failed batch", || {
        let scratch = new_directory();
        let ids: Vec<_> = (0..16).map(|number| format!("order-{number}")).collect();
        let messages = || ids.iter().map(|id| Message::new("pay").id(id));
        let leader = Stream::open(scratch.join("leader")).expect("opened");
        leader.publisher().publish_batch(messages()).expect("published").wait().expect("committed");
        let mut batch = Batch::default();
        Source::new(&leader, "copy").expect("a source").read(&mut batch, 1 << 20).expect("read");
        let directory = scratch.join("standby");
        let standby = Options::new().ring(4).standby().open(&directory).expect("opened");
        // The first part is stored, the second is lost, and the third is refused.
        fail(&directory, "frame.write.before", 1, ENOSPC);
        assert!(Replica::new(&standby).expect("a replica").append(&batch).is_err());
        mend(&directory);
        until("the stream works", || Replica::new(&standby).is_ok());
        standby.lead();
        assert_eq!(standby.publisher().publish_batch(messages()).expect("published").wait(), Ok(15));
    });
}

#[test]
fn a_consumer_that_reads_the_files_continues_across_a_failure() {
    let scratch = new_directory();
    let stream = Stream::open(&scratch).expect("opened");
    let (mut publisher, mut consumer) = (stream.publisher(), stream.consumer(Start::First));
    publisher.publish("before").expect("published").wait().expect("committed");
    assert!(consumer.try_next().expect("readable").is_some());
    fail(&scratch, "frame.write.before", 0, ENOSPC);
    assert_eq!(publisher.publish("lost").expect("published").wait(), Err(CommitError::Lost));
    mend(&scratch);
    until("an event is stored", || publisher.publish("after").is_ok_and(|it| it.wait().is_ok()));
    assert_eq!(consumer.try_next().expect("readable").expect("committed").payload(), b"after");
}

#[test]
fn lookups_find_committed_events_that_the_journal_cannot_take() {
    within("lookups find committed events that the journal cannot take", || {
        let scratch = new_directory();
        let leader = Stream::open(scratch.join("leader")).expect("opened");
        let mut source = Source::new(&leader, "copy").expect("a source");
        let directory = scratch.join("standby");
        let standby = Options::new().write_ahead("log").open(&directory).expect("opened");
        let mut replica = Replica::new(&standby).expect("a replica");
        let at = |seconds: u64| UNIX_EPOCH + Duration::from_secs(seconds);
        let mut commit = |key: &str, seconds: u64| {
            let message = Message::new("pay").key(key).time(at(seconds));
            leader.publisher().publish(message).expect("published").wait().expect("committed");
            let mut batch = Batch::default();
            source.read(&mut batch, 1_000).expect("read");
            replica.append(&batch).expect("appended");
        };
        let last_of_key = |key: &str, count: u64| standby.last_of_key(key, count).expect("readable");
        commit("anna", 10);
        // A lookup makes the journal take the committed events.
        assert_eq!(last_of_key("anna", 1), Some(0));

        fail(&directory, "frame.write.before", 0, ENOSPC);
        commit("anna", 20);
        commit("bert", 30);
        assert_eq!([1, 2, 3].map(|count| last_of_key("anna", count)), [Some(1), Some(0), Some(0)]);
        assert_eq!([1, 2].map(|count| last_of_key("bert", count)), [Some(2), Some(2)]);
        let found = [5, 15, 25, 35].map(|seconds| standby.sequence_at(at(seconds)).expect("readable"));
        assert_eq!(found, [0, 1, 2, 3]);
        mend(&directory);
    });
}

#[test]
fn a_publisher_need_not_wait_for_a_disk_that_cannot_tell_what_it_has_stored() {
    let scratch = new_directory();
    let stream = Stream::open(&scratch).expect("opened");
    fail(&scratch, "frame.sync.before", 0, EIO);
    let receipt = stream.publisher().publish("in doubt").expect("published");
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    assert_eq!(runtime.block_on(receipt.committed_unless_broken()), Err(CommitError::Timeout));
    assert_eq!(receipt.wait_unless_broken(), Err(CommitError::Timeout));
    mend(&scratch);
    assert_eq!(runtime.block_on(receipt.committed()), Ok(0));
}

#[test]
fn a_replica_does_not_wait_for_a_disk_that_cannot_tell_what_it_has_stored() {
    within("a replica does not wait for a broken disk", || {
        let scratch = new_directory();
        let leader = Stream::open(scratch.join("leader")).expect("opened");
        leader.publisher().publish("in doubt").expect("published").wait().expect("committed");
        let mut batch = Batch::default();
        Source::new(&leader, "copy").expect("a source").read(&mut batch, 1_000).expect("read");
        let directory = scratch.join("standby");
        let standby = Options::new().standby().open(&directory).expect("opened");
        let mut replica = Replica::new(&standby).expect("a replica");
        fail(&directory, "frame.sync.before", 0, EIO);
        replica.append(&batch).expect("appended");
        assert_eq!(replica.wait(batch.end()), Err(CommitError::Lost));
        mend(&directory);
    });
}

#[test]
fn a_consumer_does_not_wait_for_a_broken_journal_of_dead_letters() {
    within("a consumer does not wait for broken dead letters", || {
        let scratch = new_directory();
        let stream = Stream::open(&scratch).expect("opened");
        stream.publisher().publish("bad").expect("published").wait().expect("committed");
        let mut consumer = stream.named("stage", Start::First).expect("a consumer");
        consumer.next_within(LONG).expect("readable").expect("it comes");
        assert!(stream.dead_letters().expect("opened").is_empty());
        let directory = scratch.join("dead");
        fail(&directory, "frame.sync.before", 0, EIO);
        let error = consumer.give_up("it is bad").expect_err("the letter is in doubt");
        assert!(error.to_string().contains("Input/output error"), "{error}");
        mend(&directory);
    });
}

#[test]
fn the_index_of_ids_forgets_lost_events_and_knows_those_that_take_their_place() {
    within("the index of ids forgets lost events, and knows those that take their place", || {
        let scratch = new_directory();
        let stream = Options::new().id_window(1).open(&scratch).expect("opened");
        let publish = |prefix: &str, count: usize| {
            let ids: Vec<_> = (0..count).map(|number| format!("{prefix}{number}")).collect();
            stream.publisher().publish_batch(ids.iter().map(|id| Message::new("").id(id))).ok()?.wait().ok()
        };
        fail(&scratch, "frame.write.before", 0, ENOSPC);
        assert_eq!(publish("lost", 2_000), None);
        mend(&scratch);
        until("the stream to recover", || publish("a", 2_000).is_some());
        assert_eq!((publish("b", 2_000), publish("c", 2_000)), (Some(3_999), Some(5_999)));
        assert_eq!((publish("a", 2_000), publish("lost", 2_000)), (Some(1_999), Some(7_999)));
    });
}
