//! Event sourcing: reading one key, seeking a time, and conditional appends.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

use disruptor_engine::memory::Budget;
use disruptor_engine::replica::Source;
use disruptor_engine::{
    Attributes, Condition, ConsumeError, Consumer, IdempotencyKey, IdlePolicy, Message, Next, Options,
    PublishError, Retention, Sequence, Start, Stream,
};
use disruptor_journal::tools::Truncation;
use testkit::{LONG, read_file, remove_file, until, within, write_file};

use crate::common::{Committing, Opening, commit, forward, fresh, join, link, oldest, scratch};

const KEYS: [&str; 7] = ["a", "b", "c", "d", "e", "f", ""];

fn small() -> Options {
    Options::new().segment_size(64 << 10).max_event(8 << 10).ring(256)
}

fn at(seconds: i64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds.unsigned_abs())
}

/// The time of an event in seconds. The clock steps back every 100 events.
fn seconds(sequence: Sequence) -> i64 {
    1_000 + sequence - sequence / 100 * 60
}

/// Publishes events whose keys follow from their sequences and from `shift`.
fn fill(stream: &Stream, range: Range<Sequence>, shift: Sequence) {
    let message =
        |it: Sequence| Message::new(&[7; 100]).key(KEYS[(it + shift) as usize % 7]).time(at(seconds(it)));
    stream.publisher().publish_batch(range.map(message)).committed();
}

fn drain(mut consumer: Consumer) -> Vec<Sequence> {
    std::iter::from_fn(|| consumer.try_next().expect("readable").map(|event| event.sequence)).collect()
}

/// Compares the lookups with a plain read of the journal.
#[track_caller]
fn check_lookups(stream: &Stream) {
    let (mut consumer, mut all) = (stream.consumer(Start::First), Vec::new());
    while let Some(event) = consumer.try_next().expect("readable") {
        all.push((event.sequence, event.key().map(str::to_owned), event.time()));
    }
    for key in ["c", "", "unknown"] {
        let own: Vec<_> = all.iter().filter(|it| it.1.as_deref() == Some(key)).map(|it| it.0).collect();
        assert_eq!(drain(stream.consumer(Start::First).with_key(key)), own, "key `{key}`");
        assert_eq!(stream.last_of_key(key, 1).expect("readable"), own.last().copied());
        let last_100 = own.get(own.len().saturating_sub(100)).copied();
        assert_eq!(stream.last_of_key(key, 100).expect("readable"), last_100);
    }
    for time in [0, 1_050, 1_099, 1_100, 1_333, 1_777, 2_222, 99_999].map(at) {
        let expected = all.iter().find(|it| it.2 >= time).map_or(stream.committed(), |it| it.0);
        assert_eq!(stream.sequence_at(time).expect("readable"), expected, "{time:?}");
    }
}

fn runs(stream: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(stream.join("index")).into_iter().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("listed").path()).collect();
    paths.sort();
    paths
}

fn append(stream: &Stream, condition: Condition<'_>) -> Result<Sequence, PublishError> {
    Ok(stream.publisher().publish_if(condition, &[Message::new("x")])?.wait().expect("committed"))
}

#[test]
fn lookups_match_the_journal_whatever_happens_to_the_index() {
    let scratch = scratch();
    let open = || small().opened(&scratch);
    let stream = open();
    check_lookups(&stream);
    fill(&stream, 0..3_000, 0);
    check_lookups(&stream);
    drop(stream);
    let intact = runs(&scratch);
    assert!(intact.len() > 3, "{intact:?}");
    let edit = |path: &Path, edit: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = read_file(path);
        edit(&mut bytes);
        write_file(path, bytes);
    };
    let faults: [&dyn Fn(); 6] = [
        &|| fs::remove_dir_all(scratch.join("index")).expect("removed"),
        &|| remove_file(&intact[1]),
        &|| edit(&intact[0], &|bytes| bytes[20] ^= 1),
        &|| intact.iter().for_each(|run| edit(run, &|bytes| bytes[60..].fill(0))),
        &|| edit(&intact[2], &|bytes| bytes.truncate(70)),
        &|| _ = fs::copy(&intact[0], &intact[1]).expect("copied"),
    ];
    for fault in faults {
        fault();
        check_lookups(&open());
        assert_eq!(runs(&scratch), intact, "the index is rebuilt");
    }
    // The index can't be written.
    fs::remove_dir_all(scratch.join("index")).expect("removed");
    write_file(scratch.join("index"), "");
    let stream = open();
    check_lookups(&stream);
    assert_eq!(
        append(&stream, Condition::key("a", None)),
        Err(PublishError::Conflict { actual: Some(2_996) })
    );
}

#[test]
fn an_index_of_other_events_is_not_used() {
    let scratch = scratch();
    let (here, there) = (scratch.join("here"), scratch.join("there"));
    for (directory, shift) in [(&here, 0), (&there, 1)] {
        let stream = small().opened(directory);
        fill(&stream, 0..2_000, shift);
        stream.update_index().expect("indexed");
    }
    fs::remove_dir_all(there.join("index")).expect("removed");
    fs::rename(here.join("index"), there.join("index")).expect("moved");
    check_lookups(&small().opened(&there));

    Truncation::plan(&there.join("journal"), Some(777)).expect("planned").apply().expect("truncated");
    let stream = small().opened(&there);
    fill(&stream, stream.committed()..2_500, 3);
    check_lookups(&stream);
}

#[test]
fn an_idle_stream_frees_its_index_and_merges_its_small_runs() {
    let scratch = scratch();
    let (budget, policy) = (Budget::new(64 << 20), IdlePolicy::new(Duration::ZERO).expect("started"));
    let options = Options::new().segment_size(4 << 20).ring(256).idle(policy).memory(budget.account("a"));
    let stream = options.opened(&scratch);
    for round in 0..10 {
        fill(&stream, round * 1_000..(round + 1) * 1_000, 0);
        until("the stream to go idle", || stream.idle_since().is_some());
        assert_eq!(stream.last_of_key("a", 1).expect("readable"), Some((round * 1_000 + 999) / 7 * 7));
    }
    check_lookups(&stream);
    assert!((1..8).contains(&runs(&scratch).len()), "{:?}", runs(&scratch));
    assert!(stream.idle_since().is_some(), "lookups don't wake the stream");
    until("the memory to be freed", || budget.usage().total_bytes() == 0);
    assert_eq!(append(&stream, Condition::key("a", Some(9_996))), Ok(10_000));
}

#[test]
fn an_idle_stream_removes_the_index_of_its_expired_events() {
    let scratch = scratch();
    let policy = IdlePolicy::new(Duration::ZERO).expect("started");
    let options = small().idle(policy).keep(Retention::Age(Duration::from_secs(1)));
    let stream = options.opened(&scratch);
    let hold = stream.position("hold", 0).expect("a position");
    fill(&stream, 0..2_000, 0);
    stream.update_index().expect("indexed");
    until("the stream to go idle", || stream.idle_since().is_some());
    assert!(!runs(&scratch).is_empty());
    hold.advance(stream.next_sequence());
    hold.store().expect("stored");
    until("the index to be removed", || runs(&scratch).is_empty());
}

#[test]
fn only_a_stream_with_keys_builds_an_index_by_itself() {
    let (scratch, stream) = fresh(small());
    let plain = std::iter::repeat_n(Message::new(&[7; 100]), 3_000);
    stream.publisher().publish_batch(plain).committed();
    drop(stream);
    assert!(!scratch.join("index").exists());
    let stream = small().opened(&scratch);
    fill(&stream, 3_000..5_000, 0);
    until("the index to be written", || runs(&scratch).len() > 1);
}

#[test]
fn the_memory_of_the_index_does_not_grow_with_the_number_of_keys() {
    let (scratch, budget) = (scratch(), Budget::new(64 << 20));
    let stream = Options::new().memory(budget.account("a")).opened(&scratch);
    let before = budget.usage().total_bytes();
    let keys: Vec<_> = (0..70_000).map(|key| key.to_string()).collect();
    let published = stream.publisher().publish_batch(keys.iter().map(|key| Message::new("").key(key)));
    published.committed();
    for key in [0, 32_000, 69_999] {
        assert_eq!(stream.last_of_key(&key.to_string(), 1).expect("readable"), Some(key));
    }
    assert!((1..700 << 10).contains(&(budget.usage().total_bytes() - before)));
}

#[test]
fn a_consumer_with_a_key_follows_seeks_and_respects_its_upstream_consumer() {
    let (_scratch, stream) = fresh(small());
    fill(&stream, 0..20, 0);
    let mut risk = join(&stream, "risk");
    for sequence in 0..16 {
        risk.next().expect("readable");
        if sequence == 8 {
            risk.reject("too large").expect("stored");
        }
    }
    risk.done().expect("stored");
    assert_eq!(drain(stream.consumer_after("risk", Start::First).expect("known").with_key("b")), [1, 15]);

    let mut consumer = stream.consumer(Start::At(2)).with_key("b");
    let next =
        |consumer: &mut Consumer| consumer.next_within(LONG).expect("readable").expect("an event").sequence;
    assert_eq!(next(&mut consumer), 8);
    consumer.release_and_repeat();
    assert_eq!([next(&mut consumer), next(&mut consumer)], [8, 15]);
    assert!(consumer.next_within(Duration::from_millis(1)).expect("readable").is_none());
    let timer = stream.publisher().publish_at(at(1 << 33), Message::new("").key("b"));
    timer.committed();
    assert_eq!(stream.last_of_key("b", 1).expect("readable"), Some(15), "a pending timer isn't an event");
    fill(&stream, 21..30, 0);
    assert_eq!([next(&mut consumer), next(&mut consumer)], [22, 29]);
    consumer.seek(Start::First).expect("moved");
    assert_eq!(drain(consumer), [1, 8, 15, 22, 29]);
}

#[test]
fn removed_events_never_count_as_no_event() {
    let (scratch, stream) = fresh(small().keep(Retention::Size(256 << 10)));
    let hold = stream.position("hold", 0).expect("a position");
    assert_eq!(append(&stream, Condition::key("old", None)), Ok(0));
    fill(&stream, 1..3_000, 0);
    assert_eq!(stream.last_of_key("old", 1).expect("readable"), Some(0));
    let oldest_run = runs(&scratch).remove(0);
    hold.advance(3_000);
    hold.store().expect("stored");
    until("retention to remove events", || {
        fill(&stream, 0..100, 0);
        oldest(&stream) > 0
    });
    drop(stream);
    let stream = small().opened(&scratch);
    let first = oldest(&stream);
    for last in [None, Some(0)] {
        assert_eq!(append(&stream, Condition::key("old", last)), Err(PublishError::HistoryRemoved { first }));
    }
    let mut from_start = stream.consumer(Start::At(0)).with_key("old");
    assert!(matches!(from_start.try_next(), Err(ConsumeError::Gone { wanted: 0, .. })));
    let actual = append(&stream, Condition::no_retained_event("old")).ok();
    assert_eq!(append(&stream, Condition::no_retained_event("old")), Err(PublishError::Conflict { actual }));
    check_lookups(&stream);
    assert!(!oldest_run.exists());
}

/// Each conditional event stores the sequence that it expected, so the journal shows any event that got in
/// between.
#[test]
fn no_event_gets_between_a_check_and_its_append() {
    within("racing appends", || {
        let scratch = scratch();
        let (stream, is_done) = (small().ring(16).opened(&scratch), AtomicBool::new(false));
        let contend = |has_key: bool| {
            let (mut publisher, mut last, mut appended) = (stream.publisher(), None, 0);
            while appended < 15 {
                let condition = if has_key { Condition::key("a", last) } else { Condition::stream(last) };
                let expected = last.unwrap_or(-1).to_string();
                let first = Message::new(&expected).kind(if has_key { "key" } else { "stream" });
                match publisher.publish_if(condition, &[first, Message::new("").kind("second")]) {
                    Ok(receipt) => (last, appended) = (Some(receipt.sequence()), appended + 1),
                    Err(PublishError::Conflict { actual }) => last = actual,
                    Err(error) => panic!("{error}"),
                }
            }
        };
        thread::scope(|scope| {
            scope.spawn(|| {
                let mut publisher = stream.publisher();
                for round in (0..600).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let receipt =
                        publisher.publish(Message::new("").key(KEYS[round % 7])).expect("published");
                    if round % 5 == 0 {
                        receipt.wait().expect("committed");
                        thread::sleep(Duration::from_micros(300));
                    }
                }
            });
            let threads = [true, true, true, false].map(|has_key| scope.spawn(move || contend(has_key)));
            let results = threads.map(|thread| thread.join());
            is_done.store(true, Ordering::Relaxed);
            assert!(results.iter().all(Result::is_ok));
        });
        commit(&stream, "end");
        let (mut consumer, mut last_of_key, mut checked) = (stream.consumer(Start::First), -1, 0);
        let mut awaits_second = false;
        while let Some(event) = consumer.try_next().expect("readable") {
            assert_eq!(event.kind() == Some("second"), awaits_second);
            awaits_second = matches!(event.kind(), Some("key" | "stream"));
            if awaits_second {
                let previous = if event.kind() == Some("key") { last_of_key } else { event.sequence - 1 };
                assert_eq!(event.payload(), previous.to_string().as_bytes());
                checked += 1;
            }
            last_of_key = if event.key() == Some("a") { event.sequence } else { last_of_key };
        }
        assert_eq!(checked, 60);
    });
}

#[test]
fn an_uncommitted_event_delays_only_the_conditions_that_depend_on_it() {
    let (_scratch, stream) = fresh(small().commit_after("replicate"));
    let (mut source, mut publisher) =
        (Source::new(&stream, "replicate").expect("created"), stream.publisher());
    let mut commit = |next| {
        until("the sync", || source.limit() >= next);
        source.confirm(next).expect("confirmed");
    };
    let mut attempt =
        |condition| publisher.try_publish_if(condition, None, &[Message::new("")]).map(|it| it.sequence());
    // This event is published before the stream tracks keys.
    drop(stream.publisher().publish(Message::new("").key("a")).expect("published"));
    assert_eq!(attempt(Condition::key("a", None)), Err(PublishError::Full));
    commit(1);
    assert_eq!(attempt(Condition::key("a", None)), Err(PublishError::Conflict { actual: Some(0) }));
    drop(stream.publisher().publish(Message::new("").key("a")).expect("published"));
    assert_eq!(attempt(Condition::key("b", None)), Ok(2));
    for condition in [Condition::key("a", Some(0)), Condition::key("b", None), Condition::stream(Some(0))] {
        assert_eq!(attempt(condition), Err(PublishError::Full));
    }
    commit(3);
    assert_eq!(attempt(Condition::key("a", Some(0))), Err(PublishError::Conflict { actual: Some(1) }));
    assert_eq!(attempt(Condition::stream(Some(2))), Ok(3));
    commit(4);
}

#[test]
fn a_retry_completes_a_partly_stored_append_unless_another_event_has_followed() {
    let (_scratch, stream) = fresh(small());
    let mut publisher = stream.publisher();
    for (key, is_interrupted) in [("a", false), ("b", true)] {
        let (id, messages) = (IdempotencyKey::new(key), ["1", "2"].map(|it| Message::new(it).key(key)));
        let part = publisher.try_publish_once(id.followed_by(Next::Event), messages[..1].iter().copied());
        let part = part.committed();
        let other =
            is_interrupted.then(|| append(&stream, Condition::key(key, Some(part))).expect("appended"));
        for is_new in [true, false] {
            let retry = publisher.try_publish_if(Condition::key(key, None), Some(id), &messages);
            let retry = retry.map(|receipt| (receipt.wait().expect("committed"), receipt.is_new()));
            let conflict = Err(PublishError::Conflict { actual: other });
            assert_eq!(retry, if is_interrupted { conflict } else { Ok((part + 1, is_new)) });
        }
    }
    let too_many = publisher.publish_if(Condition::stream(None), &[Message::new(""); 257]).map(drop);
    assert_eq!(too_many, Err(PublishError::TooManyEvents { events: 257, most: 256 }));
}

#[test]
fn a_standby_has_its_own_index_and_takes_over_with_conditions_and_attributes() {
    let scratch = scratch();
    let leader = small().opened(scratch.join("here"));
    let standby = small().standby().opened(scratch.join("there"));
    fill(&leader, 0..1_500, 0);
    let mut attributes = Attributes::default();
    attributes.add("source", "/shop?a=b").expect("valid");
    assert!(attributes.add("source", "again").is_err() && attributes.add("x", "a\0b").is_err());
    let message = Message::new("").correlation("request-7").attributes(&attributes).id("once");
    let publish = |stream: &Stream| stream.publisher().publish_if(Condition::key("z", None), &[message]);
    publish(&leader).committed();

    let (mut source, mut replica) = link(&leader, &standby);
    forward(&mut source, &mut replica);
    until("the commit", || standby.committed() == 1_501);
    check_lookups(&standby);
    assert_eq!(publish(&standby).map(drop), Err(PublishError::Standby));

    standby.lead();
    assert!(!publish(&standby).expect("a duplicate").is_new());
    assert_eq!(
        append(&standby, Condition::key("z", None)),
        Err(PublishError::Conflict { actual: Some(1_500) })
    );
    let mut consumer = standby.consumer(Start::First).with_key("z");
    let event = consumer.try_next().expect("readable").expect("an event");
    assert_eq!(
        (event.correlation(), event.attributes().collect()),
        (Some("request-7"), vec![("source", "/shop?a=b")])
    );
}
