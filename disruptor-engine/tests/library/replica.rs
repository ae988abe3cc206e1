//! Replication of streams: standbys, and commits that wait for a replica.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, SystemTime};

use disruptor_engine::replica::{Batch, Mirror, Progress, Replica, Source};
use disruptor_engine::{
    CommitError, Condition, Message, Options, Outcome, PublishError, Retention, Start, Stream,
};
use disruptor_journal::tools::Truncation;
use testkit::{remove_file, until, within};

use crate::common::{
    Committing, Opening, Scratch, commit, fresh, join, link, numbers, publish, scratch, small, take,
};

const COPY: &str = "replicate";

/// Replicates everything that the source can read.
fn copy(source: &mut Source, replica: &mut Replica) {
    let mut batch = Batch::default();
    loop {
        source.read(&mut batch, 1_000).expect("read");
        if batch.size() == 0 {
            break;
        }
        replica.append(&batch).expect("appended");
    }
    replica.wait(replica.next_sequence()).expect("synced");
    for progress in source.progress(replica.next_sequence(), 1 << 16) {
        replica.apply(&progress).expect("applied");
    }
    replica.store().expect("stored");
}

fn directories() -> (Scratch, std::path::PathBuf, std::path::PathBuf) {
    let scratch = scratch();
    let (here, there) = (scratch.join("here"), scratch.join("there"));
    (scratch, here, there)
}

#[test]
fn a_standby_takes_over_with_events_ids_positions_and_outcomes() {
    within("a standby takes over", || {
        let (_scratch, here, there) = directories();
        let leader = small().opened(&here);
        let standby = small().standby().opened(&there);
        let (mut source, mut replica) = link(&leader, &standby);
        assert_eq!(standby.publisher().publish("no").expect_err("a copy"), PublishError::Standby);

        publish(&leader, 0..500);
        let paid = leader.publisher().publish(Message::new("pay").id("request-7")).expect("published");
        let mut risk = join(&leader, "risk");
        take(&mut risk, 300);
        risk.reject("too large").expect("rejected");
        risk.done().expect("done");
        copy(&mut source, &mut replica);
        drop((leader, risk, replica));

        standby.lead();
        let again = standby.publisher().publish(Message::new("pay").id("request-7")).expect("published");
        assert_eq!((again.is_new(), again.sequence()), (false, paid.sequence()));
        let mut risk = join(&standby, "risk");
        assert_eq!(take(&mut risk, 200), numbers(300..500));
        let mut all = standby.consumer(Start::First);
        assert_eq!(take(&mut all, 500), numbers(0..500));
        publish(&standby, 501..600);
        drop((standby, risk, all));

        let again = small().open(&there).expect("opened again");
        let replica = Replica::new(&again).expect("created");
        assert_eq!(replica.outcome("risk", 299), Some(Outcome::Rejected("too large".to_owned())));
        assert_eq!((replica.outcome("risk", 298), again.committed()), (Some(Outcome::Handled), 600));
    });
}

/// Records that a task was woken.
#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        // Relaxed: the flag guards no other data.
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn replicated_progress_wakes_a_downstream_reader_of_the_standby() {
    let (_scratch, here, _) = directories();
    publish(&small().opened(&here), 0..1);
    let standby = small().standby().open(&here).expect("opened again");
    let replica = Replica::new(&standby).expect("created");
    let progress = |position| Progress { consumer: "risk".to_owned(), position, ..Progress::default() };
    replica.apply(&progress(0)).expect("applied");

    let mut reader = standby.consumer_after("risk", Start::First).expect("it exists");
    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let mut waiting = pin!(reader.wait_async());
    assert!(waiting.as_mut().poll(&mut context).is_pending());
    replica.apply(&progress(1)).expect("applied");
    // Relaxed: as in `wake`.
    until("the reader is woken", || woken.0.load(Ordering::Relaxed));
    assert!(matches!(waiting.as_mut().poll(&mut context), Poll::Ready(Ok(true))));
}

#[test]
fn events_are_committed_once_their_copy_is_confirmed() {
    within("events are committed once their copy is confirmed", || {
        let (_scratch, here, _) = directories();
        let options = small().commit_after(COPY);
        let stream = options.clone().opened(&here);
        let mut source = Source::new(&stream, COPY).expect("created");
        let receipts = [0, 1, 2].map(|_| stream.publisher().publish("x").expect("published"));
        let mut batch = Batch::default();
        while batch.end() < 3 {
            source.read(&mut batch, 1 << 20).expect("read");
            source.seek(0);
        }
        let mut live = stream.consumer(Start::First);
        assert_eq!(receipts[0].wait_within(Duration::from_millis(20)), Err(CommitError::Timeout));
        assert!(live.try_next().expect("readable").is_none());
        source.confirm(2).expect("confirmed");
        assert_eq!((receipts[1].wait(), stream.committed()), (Ok(1), 2));
        assert_eq!(take(&mut live, 2), ["x", "x"]);
        assert!(live.try_next().expect("readable").is_none(), "the third has no copy");
        drop((source, live));
        stream.close();

        let stream = options.open(&here).expect("opened again");
        assert_eq!((stream.committed(), stream.next_sequence()), (2, 3));
    });
}

#[test]
fn the_receipt_of_a_retry_covers_all_its_events() {
    let (_scratch, here, _) = directories();
    let stream = small().commit_after(COPY).opened(&here);
    let mut source = Source::new(&stream, COPY).expect("created");
    let mut publisher = stream.publisher();
    let messages = ["new", "old"].map(|id| Message::new("pay").id(id));
    let _old = publisher.publish(messages[1]).expect("published");
    let _first_attempt = publisher.publish_batch(messages).expect("published");
    until("both are on the disk", || stream.synced() == 2);
    source.confirm(1).expect("confirmed");

    let retry = publisher.publish_batch(messages).expect("known");
    assert_eq!(retry.wait_within(Duration::ZERO), Err(CommitError::Timeout));
    source.confirm(2).expect("confirmed");
    assert_eq!((retry.wait(), retry.is_new()), (Ok(1), false));
}

#[test]
fn timers_of_a_standby_fire_once_it_leads() {
    within("timers of a standby fire once it leads", || {
        let (_scratch, here, there) = directories();
        let leader = small().opened(&here);
        let standby = small().standby().opened(&there);
        let (mut source, mut replica) = link(&leader, &standby);
        let mut publisher = leader.publisher();
        let soon = SystemTime::now() + Duration::from_millis(50);
        publisher.publish_at(soon, "fired by the leader").committed();
        assert_eq!(take(&mut leader.consumer(Start::First), 1), ["fired by the leader"]);
        publisher.publish_at(soon, "fired by the standby").committed();
        // The leader fires the second timer too. Copy only the first three events, so that the standby still
        // has that timer pending.
        let mut batch = Batch::default();
        source.read(&mut batch, usize::MAX).expect("read");
        let mut some = Batch::default();
        some.begin(0);
        (0..3).for_each(|sequence| some.push(batch.get(sequence).expect("read")));
        replica.append(&some).expect("appended");
        replica.wait(3).expect("synced");

        let mut consumer = standby.consumer(Start::First);
        assert_eq!(take(&mut consumer, 1), ["fired by the leader"]);
        assert!(consumer.next_within(Duration::from_millis(50)).expect("readable").is_none());
        standby.lead();
        assert_eq!(take(&mut consumer, 1), ["fired by the standby"]);
        assert!(consumer.next_within(Duration::from_millis(50)).expect("readable").is_none());
    });
}

#[test]
fn a_closed_stream_ends_once_its_last_events_have_a_copy() {
    within("a closed stream ends once its last events have a copy", || {
        let (_scratch, here, _) = directories();
        let stream = small().commit_after(COPY).opened(&here);
        let mut source = Source::new(&stream, COPY).expect("created");
        let receipt = stream.publisher().publish("last").expect("published");
        stream.clone().close();
        let mut batch = Batch::default();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        while runtime.block_on(source.wait()).expect("readable") {
            source.read(&mut batch, 1 << 20).expect("read");
        }
        assert_eq!(batch.end(), 1);
        source.confirm(1).expect("confirmed");
        assert_eq!(receipt.wait(), Ok(0));
        drop(source);

        let stream = small().commit_after(COPY).open(&here).expect("opened again");
        let source = Source::new(&stream, COPY).expect("created");
        let receipt = stream.publisher().publish("never copied").expect("published");
        stream.clone().close();
        drop(source);
        assert_eq!(receipt.wait(), Err(CommitError::Closed));
    });
}

#[test]
fn a_reader_of_a_stream_that_was_closed_and_cut_gets_an_error() {
    within("a reader of a stream that was closed and cut gets an error", || {
        let (_scratch, here, _) = directories();
        let stream = small().opened(&here);
        publish(&stream, 0..900);
        let mut reader = stream.consumer(Start::At(800));
        drop(stream);
        Truncation::plan(&here.join("journal"), Some(5)).expect("planned").apply().expect("truncated");
        let error = reader.next().expect_err("the event is gone");
        assert!(error.to_string().contains("the stream was closed"), "{error}");
    });
}

#[test]
fn a_replica_gets_events_of_different_ages_apart() {
    const DAY: Duration = Duration::from_secs(86_400);
    let (_scratch, leader) = fresh(Options::new().keep(Retention::Age(DAY * 100)));
    let source = Source::new(&leader, COPY).expect("created");
    for days in [90, 80, 50, 0] {
        let event = Message::new("visit").time(SystemTime::now() - DAY * days);
        commit(&leader, event);
    }
    let mut batch = Batch::default();
    for (from, end) in [(0, 2), (2, 3), (3, 4)] {
        source.read_whole_from(from, &mut batch, usize::MAX).expect("readable");
        assert_eq!(batch.end(), end);
    }
}

#[test]
fn a_conditional_append_is_read_whole() {
    let scratch = scratch();
    let here = scratch.join("here");
    let leader = Options::new().opened(&here);
    let source = Source::new(&leader, COPY).expect("created");
    // While a consumer waits, the source finds new events in memory.
    let mut live = leader.consumer(Start::Live);
    assert!(live.next_within(Duration::ZERO).expect("readable").is_none());
    let text = "x".repeat(1_000);
    publish(&leader, 0..1);
    let receipt = leader.publisher().publish_if(Condition::stream(Some(0)), &[Message::new(&text); 100]);
    receipt.committed();
    publish(&leader, 101..102);
    let read_all = |source: &Source| {
        let batches = [0, 1, 101].map(|from| {
            let mut batch = Batch::default();
            source.read_whole_from(from, &mut batch, 80_000).expect("readable");
            batch
        });
        assert_eq!(batches.each_ref().map(Batch::end), [1, 101, 102]);
        batches
    };
    let batches = read_all(&source);

    drop((source, live, leader));
    let reopened = Stream::open(here).expect("opened");
    assert!(read_all(&Source::new(&reopened, COPY).expect("created")) == batches);
}

#[test]
fn a_leader_that_lacks_the_first_events_makes_no_replica_drop_them() {
    let (_scratch, here, _) = directories();
    let late = small().share_retention().first_sequence(7).standby().opened(&here);
    late.lead();
    assert_eq!(late.note("_retention").expect("readable"), None);
    drop(late);
    let limited = small().share_retention().keep(Retention::Size(1 << 20)).standby();
    let late = limited.opened(&here);
    late.lead();
    assert!(late.note("_retention").expect("readable").is_some());
}

#[test]
fn with_shared_retention_a_replica_removes_only_what_the_leader_has_decided() {
    within("a replica removes only what the leader has decided", || {
        let (_scratch, here, there) = directories();
        let options = small().keep(Retention::Size(1)).share_retention();
        let leader = options.clone().standby().opened(&here);
        let standby = options.standby().opened(&there);
        let (mut source, mut replica) = link(&leader, &standby);
        let notes = source.watch_notes();
        leader.lead();
        // The standby never hears of this consumer.
        let behind = leader.position("behind", 0).expect("a position");
        let mut batch = Batch::default();
        let mut add_events = |count| {
            for _ in 0..count {
                commit(&leader, &*"x".repeat(7_000));
                source.read(&mut batch, 1 << 20).expect("read");
                replica.append(&batch).expect("appended");
                source.confirm(replica.next_sequence()).expect("confirmed");
            }
        };
        add_events(40);
        assert_eq!(standby.first_sequence().expect("readable"), 0);

        drop(behind);
        leader.remove_consumer("behind").expect("removed");
        until("the leader to decide", || {
            add_events(1);
            leader.first_sequence().expect("readable") > 0
        });
        let oldest = |stream: &Path| stream.join("journal/00000000000000000001.segment").exists();
        assert!(oldest(&here) && oldest(&there), "nothing goes before the decision is replicated");

        until("both to remove the same events", || {
            let saved = notes.saved();
            for state in source.new_states().expect("readable") {
                replica.save_state(&state).expect("saved");
            }
            notes.confirm(saved);
            let is_same = leader.first_sequence().ok() == standby.first_sequence().ok();
            is_same && !oldest(&here) && !oldest(&there)
        });
    });
}

#[test]
fn a_leader_lets_no_event_expire_while_expiry_is_suspended() {
    within("expiry is suspended", || {
        let (_scratch, here, there) = directories();
        let options = small().keep(Retention::Size(1)).share_retention().standby();
        let suspended = options.clone().opened(&here);
        let control = options.opened(&there);
        Mirror::new(&suspended).suspend_expiry(true);
        suspended.lead();
        control.lead();
        let event = "x".repeat(7_000);
        let first = |stream: &Stream| stream.first_sequence().expect("readable");
        until("many events to expire without a suspension", || {
            for stream in [&suspended, &control] {
                commit(stream, &*event);
            }
            first(&control) > 40
        });
        assert_eq!(first(&suspended), 0);

        Mirror::new(&suspended).suspend_expiry(false);
        until("the events to expire", || first(&suspended) > 0);
    });
}

#[test]
fn a_removal_hides_no_save_from_a_mirror() {
    let (_scratch, stream) = fresh(Options::new());
    let mirror = Mirror::new(&stream);
    stream.save_note("removed", b"old").expect("saved");
    let exported = mirror.saves();
    stream.remove_consumer("_note-removed").expect("removed");
    stream.save_note("kept", b"new").expect("saved");
    assert!(mirror.saves() > exported);
}

#[test]
fn a_replica_does_not_take_a_lost_note_for_one_that_was_never_saved() {
    let (scratch, stream) = fresh(Options::new().standby());
    stream.save_note("color", b"red").expect("saved");
    remove_file(scratch.join("consumers/_note-color/snapshot"));
    assert!(matches!(stream.note("color"), Err(disruptor_engine::Error::Lost { .. })));
    assert_eq!(stream.note("size").expect("readable"), None);
}

#[test]
fn a_removed_consumer_of_the_order_starts_over_and_still_follows_its_upstream() {
    within("an ordered consumer is removed", || {
        let directory = scratch();
        let stream = small().order("< first -> second >").opened(directory.path());
        publish(&stream, 0..3);
        for name in ["first", "second"] {
            let mut consumer = join(&stream, name);
            take(&mut consumer, 3);
            assert!(consumer.try_next().expect("readable").is_none());
            consumer.save_snapshot(b"state").expect("saved");
        }
        stream.close();
        let stream = small().order("< first -> second >").standby().opened(directory.path());
        let replica = Replica::new(&stream).expect("created");
        for name in ["first", "second"] {
            replica.remove_consumer(name).expect("removed");
            assert_eq!(replica.saved_up_to(name), None);
        }

        let mut second = join(&stream, "second");
        assert!(second.try_next().expect("readable").is_none(), "`first` has handled nothing yet");
        let mut first = join(&stream, "first");
        assert_eq!(take(&mut first, 3), numbers(0..3));
        assert!(first.try_next().expect("readable").is_none());
        assert_eq!(take(&mut second, 3), numbers(0..3));
    });
}
