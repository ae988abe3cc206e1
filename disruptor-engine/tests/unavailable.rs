//! A stream whose disk fails all writes for a while.

use std::thread;
use std::time::Duration;

use disruptor_engine::{AgentOptions, CommitError, Context, Engine, Message, PublishError, Start, Stream};
use disruptor_journal::faults::{fail, mend};
use testkit::{LONG, within};

/// How long a test waits for a commit before it repairs the disk.
const PATIENCE: Duration = Duration::from_millis(50);

/// "No space left on device".
const ENOSPC: i32 = 28;

#[test]
fn publishers_get_errors_while_the_disk_is_full_and_then_continue() {
    within("publishers get errors while the disk is full and then continue", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let stream = Stream::open(scratch.path()).expect("opened");
        let mut publisher = stream.publisher();
        let mut consumer = stream.consumer(Start::First);
        assert_eq!(publisher.publish("0").expect("published").wait(), Ok(0));
        for round in 0..3 {
            let committed = stream.committed();
            fail(scratch.path(), "frame.write.before", 0, ENOSPC);
            let lost = publisher.publish("lost").expect("the ring takes it");
            let reason = loop {
                match publisher.publish("refused") {
                    Err(PublishError::Unavailable { reason }) if reason.contains("No space") => break reason,
                    _ => thread::yield_now(),
                }
            };
            assert_eq!(stream.unavailable(), Some(reason));
            mend(scratch.path());
            assert_eq!(lost.wait_within(LONG), Err(CommitError::Lost));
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
        let scratch = tempfile::tempdir().expect("a directory");
        let answer = AgentOptions::stateless("answer", |number: &u64, context: &mut Context<'_, u64>| {
            context.publish(number + 1_000)?;
            Ok(())
        });
        let answer =
            answer.accepts(|number| *number < 1_000).pauses(Duration::ZERO, Duration::from_millis(5));
        let mut engine = Engine::builder().agent(answer).durable(scratch.path()).start().expect("started");
        let mut publisher = engine.publisher();
        let mut consumer = engine.stream().expect("it is durable").consumer(Start::First);
        for number in 0..60 {
            if number % 10 == 5 {
                // Let a varying number of writes succeed before the failure, so that a different message is
                // lost each time.
                fail(scratch.path(), "frame.write.before", number / 10, ENOSPC);
            }
            let id = number.to_string();
            let mut publish =
                || publisher.publish_as(number, Message::default().id(&id)).ok()?.wait_within(PATIENCE).ok();
            while publish().is_none() {
                mend(scratch.path());
            }
        }
        mend(scratch.path());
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
