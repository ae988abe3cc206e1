//! A journal as a stage of a shared ring, and the recovery of state in another process.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use disruptor_ipc::{Died, Elsewhere, OnDeath, Options, Processes, Ring};
use disruptor_journal::{Error, Journal, Reader};
use disruptor_pipeline::{All, disruptor};
use testkit::until;

use crate::common::{LIMIT, Other, options, played, work};

disruptor! { struct Bank; event: u64; ring: 64; wait: Blocking; < journal -> business > }

disruptor! {
    struct Fused;
    event: u64;
    ring: 64;
    wait: Blocking;
    journal(&*, end_of_batch);
    < before + journal + after -> business >
}

fn directory(folder: &Path) -> PathBuf {
    folder.join("journal")
}

fn stored(folder: &Path) -> Vec<u64> {
    let replay = Reader::open(directory(folder)).expect("a journal").replay(0).expect("all events");
    replay.map(|event| u64::from_le_bytes(event.expect("whole").1.try_into().expect("a number"))).collect()
}

/// Kills the process at the end of the batch that reaches this event. At that point the journal has stored
/// the batch, but the stage's cursor hasn't advanced.
fn die_at(last: u64, event: u64, end_of_batch: bool) {
    if end_of_batch && event >= last {
        std::process::exit(0);
    }
}

#[test]
fn part() {
    let Some(part) = played() else { return };
    let (part, number) = part.split_once(' ').expect("a part and a number");
    let number: u64 = number.parse().expect("a number");
    let folder = PathBuf::from(std::env::var_os("DISRUPTOR_TEST_FOLDER").expect("it is set"));
    let mut journal = Journal::open(directory(&folder)).expect("it is free");
    let running = match part {
        "handler" => {
            let journal = All((journal, move |event: &u64, _: i64, end| die_at(number, *event, end)));
            Bank { journal, business: Elsewhere }
                .pipeline()
                .attach(options("bank"))
                .map(|it| it.join().map(drop))
        }
        "closure" | "before" | "after" => {
            let last = |stage| if part == stage { number } else { u64::MAX };
            let (in_before, in_journal, in_after) = (last("before"), last("closure"), last("after"));
            let mut stage = journal.into_stage();
            let journal =
                move |event: &u64, end: bool| stage(event, end).map(|()| die_at(in_journal, *event, end));
            let before = move |event: &u64, _: i64, end| die_at(in_before, *event, end);
            let after = move |event: &u64, _: i64, end| die_at(in_after, *event, end);
            let pipeline = Fused { before, journal, after, business: Elsewhere }.pipeline();
            pipeline.attach(options("bank")).map(|it| it.join().map(drop))
        }
        // This part is a gateway. It recovers its state, publishes a deposit, and dies once the deposit is
        // booked.
        _ => {
            let mut options = options("bank");
            if part == "recovering" {
                options = options.on_producer_death(OnDeath::End).on_death("journal", OnDeath::End).discard();
            }
            let mut replay = journal.resume(0).expect("all events");
            let pipeline = Bank { journal, business: Elsewhere }.pipeline();
            let (mut producer, running) = pipeline.create(options).expect("created");
            if let Err(error) = replay.replay_into(&mut producer) {
                assert!(matches!(error, Error::RingInUse), "{error}");
                println!("refused");
                std::process::exit(0);
            }
            println!("replayed");
            let sequence = producer.publish(|deposit| *deposit = number).expect("open");
            until("the deposit", || running.monitor().stage("business").expect("a stage").cursor > sequence);
            std::process::exit(0);
        }
    };
    running.expect("attached").expect("no failure");
}

#[test]
fn a_restarted_journal_stores_each_event_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut expected = Vec::new();
    // The second ring has the same name and sequences as the first, but new events.
    for _ in 0..2 {
        let pipeline = Bank { journal: Elsewhere, business: work }.pipeline();
        let (mut producer, running) =
            pipeline.create(Options::new("bank").folder(folder.path())).expect("created");
        // The first process dies in the first batch. The others die in a redelivered batch.
        for event in 0..30 {
            producer.publish(|slot| *slot = event).expect("open");
            expected.push(event);
            if event % 10 == 9 {
                Other::start(&format!("handler {event}"), folder.path()).child.wait().expect("it dies");
                assert_eq!(stored(folder.path()), expected);
            }
        }
        drop(producer);
        Other::start(&format!("handler {}", u64::MAX), folder.path()).child.wait().expect("it ends");
        running.join().expect("no failure");
        assert_eq!(stored(folder.path()), expected);
    }
}

#[test]
fn so_does_a_closure_between_fused_stages_wherever_the_thread_dies() {
    let folder = tempfile::tempdir().expect("a folder");
    let (sender, seen) = mpsc::channel();
    let business = move |event: &u64, _: i64, _: bool| sender.send(*event).expect("it is read");
    let pipeline = Fused { before: Elsewhere, journal: Elsewhere, after: Elsewhere, business }.pipeline();
    let (mut producer, running) =
        pipeline.create(Options::new("bank").folder(folder.path())).expect("created");
    let mut published = 0;
    for dies in ["closure", "after", "closure", "before", "after", "closure", "closure"] {
        // The events are equal, so only their positions distinguish them.
        producer.publish_each(4, |slot, _| *slot = 7).expect("open");
        published += 4;
        Other::start(&format!("{dies} 7"), folder.path()).child.wait().expect("it dies");
    }
    drop(producer);
    Other::start("closure 8", folder.path()).child.wait().expect("it ends");
    running.join().expect("no failure");
    assert_eq!((stored(folder.path()).len(), seen.try_iter().count()), (published, published));
}

#[test]
fn a_journal_that_was_changed_meanwhile_stops_the_pipeline() {
    let folder = tempfile::tempdir().expect("a folder");
    let pipeline = Bank { journal: Elsewhere, business: work }.pipeline();
    let (mut producer, running) =
        pipeline.create(Options::new("bank").folder(folder.path())).expect("created");
    producer.publish(|slot| *slot = 1).expect("open");
    Other::start("handler 1", folder.path()).child.wait().expect("it dies");
    Journal::open(directory(folder.path())).expect("it is free").append(&99_u64, true).expect("written");
    producer.publish(|slot| *slot = 2).expect("open");
    drop(producer);
    let _other = Other::start("handler 3", folder.path());
    let failure = running.join().err().expect("event 2 isn't taken for 99").to_string();
    assert!(failure.contains("the journal holds a different event"), "{failure}");
    assert_eq!(stored(folder.path()), [1, 99]);
}

/// Starts the stage `business` with an empty balance.
fn start_business(folder: &Path) -> (Arc<AtomicU64>, impl FnOnce() -> Option<Died> + use<>) {
    let balance = Arc::new(AtomicU64::new(0));
    let booked = Arc::clone(&balance);
    let business = move |deposit: &u64, _: i64, _: bool| {
        booked.fetch_add(*deposit, Ordering::SeqCst);
    };
    let options = Options::new("bank").folder(folder).wait(LIMIT);
    let running = Bank { journal: Elsewhere, business }.pipeline().attach(options).expect("attached");
    (balance, move || running.join().err().and_then(|failure| Died::of(&failure)))
}

#[test]
fn a_replay_into_a_ring_that_has_survived_is_refused() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut first = Other::start("holding 100", folder.path());
    let (balance, _join) = start_business(folder.path());
    first.child.wait().expect("it dies");
    assert_eq!(Other::start("holding 1", folder.path()).line(), "refused");
    let ring = Ring::open(Options::new("bank").folder(folder.path())).expect("it is still there");
    assert_eq!((ring.snapshot().published, balance.load(Ordering::SeqCst)), (1, 100));
}

#[test]
fn the_documented_recovery_books_each_deposit_once() {
    let folder = tempfile::tempdir().expect("a folder");
    for (deposit, expected) in [(100, 100), (20, 120), (3, 123)] {
        let mut gateway = Other::start(&format!("recovering {deposit}"), folder.path());
        assert_eq!(gateway.line(), "replayed");
        let (balance, join) = start_business(folder.path());
        assert_eq!(join(), Some(Died { pid: gateway.child.id() }));
        assert_eq!(balance.load(Ordering::SeqCst), expected);
        gateway.child.wait().expect("it has died");
    }
    assert_eq!(stored(folder.path()), [100, 20, 3]);
}

#[test]
fn the_stages_of_other_processes_know_the_replayed_events() {
    let folder = tempfile::tempdir().expect("a folder");
    let directory = folder.path().join("journal");
    let mut journal =
        disruptor_journal::Options::new().segment_size(1 << 20).open(&directory).expect("it opens");
    (0..2_u64).for_each(|event| journal.append(&event, true).expect("written"));
    let replay =
        || disruptor_journal::Reader::open(&directory).and_then(|it| it.replay(0)).expect("two events");
    let options = disruptor_ipc::Options::new("replayed").folder(folder.path());
    let pipeline = Bank { journal: work, business: Elsewhere }.pipeline();
    let (mut producer, running) = pipeline.create(&options).expect("created");
    let (send, seen) = std::sync::mpsc::channel();
    let business =
        move |_: &u64, sequence: i64, _: bool| send.send(disruptor_pipeline::is_replayed(sequence));
    let attached = Bank { journal: Elsewhere, business }.pipeline().attach(&options).expect("attached");
    replay().replay_into(&mut producer).expect("replayed");
    producer.publish(|_| {}).expect("open");
    let again = replay().replay_into(&mut producer);
    assert!(matches!(again, Err(Error::RingInUse)));
    drop(producer);
    running.join().map(drop).and(attached.join().map(drop)).expect("nothing fails");
    assert_eq!(seen.try_iter().collect::<Vec<_>>(), [true, true, false]);
}
