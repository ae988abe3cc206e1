//! Streams that go idle. Set `IDLE_ROUNDS` for a longer run of the seeded test, and `SEED` to vary it.

use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{env, fs, thread};

use disruptor_engine::{IdlePolicy, Message, Options, PublishError, Retention, Start, Stream, WaitStrategy};
use testkit::{LONG, until, within};

use crate::common::{Committing, Opening, commit, fresh, join, oldest, scratch};

fn options(timeout: Duration) -> Options {
    Options::new().idle(IdlePolicy::new(timeout).expect("started"))
}

fn open(directory: &Path) -> Stream {
    options(Duration::ZERO).opened(directory)
}

fn await_idle(stream: &Stream) {
    until("the stream to go idle", || stream.idle_since().is_some());
}

fn payloads(stream: &Stream) -> Vec<String> {
    let (mut consumer, mut payloads) = (stream.consumer(Start::First), Vec::new());
    while let Some(event) = consumer.try_next().expect("readable") {
        payloads.push(String::from_utf8_lossy(event.payload()).into_owned());
    }
    payloads
}

/// Returns the names of the files below a directory that this process has open.
#[cfg(target_os = "linux")]
fn open_files(directory: &Path) -> Vec<String> {
    let directory = directory.canonicalize().expect("it exists");
    let links =
        fs::read_dir("/proc/self/fd").expect("listed").filter_map(|it| fs::read_link(it.ok()?.path()).ok());
    links.filter_map(|path| Some(path.strip_prefix(&directory).ok()?.display().to_string())).collect()
}

#[test]
#[cfg(target_os = "linux")]
fn an_idle_stream_keeps_only_its_lock_open_and_reading_does_not_wake_it() {
    let scratch = scratch();
    let stream = open(&scratch);
    drop(join(&stream, "audit"));
    stream.save_note("color", b"red").expect("saved");
    commit(&stream, "sell");
    await_idle(&stream);
    let since = stream.idle_since();
    assert_eq!((payloads(&stream), oldest(&stream)), (vec!["sell".to_owned()], 0));
    assert_eq!((stream.next_sequence(), stream.unavailable(), stream.idle_since()), (1, None, since));
    until("all other files to be closed", || open_files(&scratch) == ["journal/lock"]);
    assert!(Stream::open(&scratch).is_err(), "the idle stream is still the only writer");
    drop(stream);
    assert_eq!(payloads(&Stream::open(&scratch).expect("opened")), ["sell"]);
}

#[test]
fn ids_and_waiting_consumers_outlast_idleness_and_closing_ends_the_consumers() {
    within("ids and waiting consumers outlast idleness", || {
        let scratch = scratch();
        let stream = open(&scratch);
        let mut consumer = stream.consumer(Start::First);
        let reader = thread::spawn(move || {
            std::iter::from_fn(|| Some(consumer.next().ok()??.sequence)).collect::<Vec<_>>()
        });
        for (id, sequence) in [("a", 0), ("b", 1), ("a", 0), ("c", 2)] {
            assert_eq!(commit(&stream, Message::new("sell").id(id)), sequence);
            await_idle(&stream);
        }
        stream.clone().close();
        assert_eq!(reader.join().expect("no panic"), [0, 1, 2]);
        assert_eq!(stream.publisher().publish("late").err(), Some(PublishError::Closed));
    });
}

#[test]
fn timers_wake_an_idle_stream_also_after_a_restart() {
    within("timers wake an idle stream", || {
        let scratch = scratch();
        let mut stream = open(&scratch);
        for restarts in [false, true] {
            let due = SystemTime::now() + Duration::from_millis(300);
            stream.publisher().publish_at(due, "ring").committed();
            let mut consumer = stream.consumer(Start::First);
            if restarts {
                drop(stream);
                stream = open(&scratch);
                consumer = stream.consumer(Start::First);
                consumer.next().expect("the first timer's event");
            }
            let event = consumer.next_within(LONG).expect("readable").expect("the timer fires");
            assert!(event.time() >= due);
            await_idle(&stream);
        }
        assert_eq!(payloads(&stream), ["ring", "ring"]);
    });
}

#[test]
fn events_of_an_idle_stream_expire_once_they_are_handled() {
    let scratch = scratch();
    let options = options(Duration::ZERO).keep(Retention::Age(Duration::from_millis(200)));
    let stream = options.clone().opened(&scratch);
    commit(&stream, "visit");
    until("the first event to expire", || oldest(&stream) == 1);

    commit(&stream, "visit");
    drop(stream);
    let stream = options.opened(&scratch);
    until("the second event to expire", || oldest(&stream) == 2);

    let mut consumer = join(&stream, "audit");
    commit(&stream, "visit");
    thread::sleep(Duration::from_millis(400));
    await_idle(&stream);
    assert_eq!(consumer.next().expect("it is kept").map(|event| event.sequence), Some(2));
    // Waiting for an event also makes the consumer close its segment. Otherwise, retention would keep that
    // segment.
    assert!(consumer.next_within(Duration::ZERO).expect("readable").is_none());
    consumer.store().expect("stored");
    until("the third event to expire", || oldest(&stream) == 3);
}

#[test]
fn at_the_limit_of_active_streams_publishers_wait_and_then_learn_the_reason() {
    within("the limit of active streams", || {
        let scratch = scratch();
        let policy = IdlePolicy::new(LONG).expect("started");
        policy.limit_active(1, "no more files");
        let open = |name| Options::new().idle(policy.clone()).opened(scratch.join(name));
        let streams = ["a", "b", "c"].map(open);
        for stream in streams.iter().chain(&streams) {
            // On a slow machine, the publisher may get an error before the previous stream has gone idle.
            until("the stream's turn", || {
                stream.publisher().publish("sell").is_ok_and(|it| it.wait().is_ok())
            });
            assert!(policy.active() <= 1);
        }
        policy.limit_active(0, "no more files");
        await_idle(&streams[0]);
        let reason = "no more files".to_owned();
        assert_eq!(streams[0].publisher().publish("sell").err(), Some(PublishError::Unavailable { reason }));
    });
}

#[test]
fn an_idle_stream_whose_journal_was_removed_becomes_unavailable() {
    let scratch = scratch();
    let stream = open(&scratch);
    commit(&stream, "sell");
    await_idle(&stream);
    fs::remove_dir_all(scratch.join("journal")).expect("removed");
    assert!(matches!(stream.publisher().publish("buy"), Err(PublishError::Unavailable { .. })));
    until("the reason", || stream.unavailable().is_some_and(|reason| reason.contains("removed or replaced")));
}

#[test]
fn streams_that_spin_or_replicate_never_go_idle() {
    let scratch = scratch();
    let idle = || options(Duration::ZERO);
    for options in [idle().wait(WaitStrategy::Sleeping), idle().standby(), idle().commit_after("copy")] {
        let stream = options.opened(&scratch);
        assert!(stream.idle_policy().is_none() && stream.idle_since().is_none());
    }
}

/// Publishers pause for about as long as the stream takes to go idle, so that their events race with each
/// transition. The tiny ring also forces the publishers to wait for free slots and to split their batches.
#[test]
fn no_event_is_lost_or_doubled_when_publishing_races_with_going_idle() {
    let number = |name, default| env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let rounds: u64 = number("IDLE_ROUNDS", 150);
    let seed = testkit::seed(1);
    let (scratch, stream) = fresh(options(Duration::ZERO).ring(4));
    let mut follower = join(&stream, "follower");
    let follower = thread::spawn(move || {
        let next =
            || Some(String::from_utf8_lossy(follower.next().expect("readable")?.payload()).into_owned());
        std::iter::from_fn(next).collect::<Vec<_>>()
    });
    let barrier = std::sync::Barrier::new(3);
    let run = |own: u64| {
        let (mut random, mut publisher) = (fastrand::Rng::with_seed(seed * 3 + own), stream.publisher());
        let mut acknowledged = Vec::new();
        for round in 0..rounds {
            if round % 10 == 0 {
                barrier.wait();
                await_idle(&stream);
                barrier.wait();
            }
            thread::sleep(Duration::from_micros(random.u64(..1 << (round % 13))));
            let size = if own == 0 { random.usize(1..10) } else { 1 };
            let events: Vec<_> = (0..size).map(|index| format!("{own}/{round}/{index}")).collect();
            let messages = || events.iter().map(|event| Message::new(event.as_str()));
            let receipt = loop {
                match if own == 1 {
                    publisher.try_publish_batch(messages())
                } else {
                    publisher.publish_batch(messages())
                } {
                    Err(PublishError::Full) => thread::sleep(Duration::from_micros(100)),
                    published => break published.expect("the stream takes events"),
                }
            };
            receipt.wait_within(Duration::from_secs(120)).expect("going idle loses nothing");
            acknowledged.extend(events);
        }
        acknowledged
    };
    let acknowledged = thread::scope(|scope| {
        [0, 1, 2].map(|own| scope.spawn(move || run(own))).map(|it| it.join().expect("no panic"))
    });
    drop(stream);
    let stored = payloads(&Stream::open(&scratch).expect("it is intact"));
    assert!(follower.join().expect("no panic") == stored, "seed {seed}: the follower got other events");
    for (own, acknowledged) in acknowledged.iter().enumerate() {
        let found = stored.iter().filter(|event| event.starts_with(&format!("{own}/")));
        assert!(found.eq(acknowledged), "seed {seed}: the events of publisher {own} differ");
    }
}
