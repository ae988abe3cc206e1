//! Retention by age on a quiet stream.

use std::time::{Duration, SystemTime};

use disruptor_engine::{Message, Options, Retention, Stream};
use testkit::{read_file, until, write_file};

use crate::common::{Committing, Opening, commit, fresh, join, oldest, scratch, tiny_segments};

#[test]
fn events_of_a_quiet_stream_expire_once_they_are_handled() {
    let scratch = scratch();
    let options = Options::new().keep(Retention::Age(Duration::from_millis(1)));
    for sequence in 0..3 {
        let stream = options.clone().opened(&scratch);
        let mut consumer = join(&stream, "audit");
        consumer.store().expect("stored");
        assert_eq!(commit(&stream, "visit"), sequence);
        assert_eq!(consumer.next().expect("it is kept").map(|event| event.sequence), Some(sequence));
        assert!(consumer.next_within(Duration::from_millis(1)).expect("readable").is_none());
        consumer.store().expect("stored");
        until("the event to expire", || oldest(&stream) > sequence);
    }
}

#[test]
fn an_event_is_as_old_as_its_own_time_also_in_a_copy() {
    const DAY: Duration = Duration::from_secs(86_400);
    let scratch = scratch();
    let open = |name, retention| Options::new().keep(retention).opened(scratch.join(name));
    // Retention runs at least when a stream opens.
    let expect_first = |name, days: u32, first| {
        until("old events expire", || {
            open(name, Retention::Age(DAY * days)).first_sequence().expect("readable") >= first
        });
        assert_eq!(open(name, Retention::Age(DAY * days)).first_sequence().expect("readable"), first);
    };
    let events = [90, 60, 30, 0, 80].map(|days| Message::new("visit").time(SystemTime::now() - DAY * days));
    let stream = open("live", Retention::Age(DAY * 100));
    for event in events {
        commit(&stream, event);
    }
    stream.back_up(scratch.join("copy")).expect("copied");
    drop(stream);
    for name in ["live", "copy"] {
        expect_first(name, 70, 1);
        expect_first(name, 10, 3);
    }
}

#[test]
fn an_idle_stream_erases_cut_files_and_reasons_once_they_have_expired() {
    const HOUR: Duration = Duration::from_secs(3600);
    let (scratch, stream) = fresh(Options::new());
    let mut consumer = join(&stream, "audit");
    commit(&stream, "visit");
    consumer.next().expect("it is kept");
    consumer.reject("Anna is unknown").expect("stored");
    assert!(consumer.next_within(Duration::from_millis(1)).expect("readable").is_none());
    consumer.store().expect("stored");
    drop(consumer);
    stream.close();
    let now = SystemTime::now();
    let files = [
        ("journal/1.segment.cut", now),
        ("consumers/audit/snapshot.cut", now),
        ("journal/2.cut", now + HOUR),
    ];
    let [segment, state, young] = files.map(|(name, time)| {
        let path = scratch.join(name);
        std::fs::File::create(&path).and_then(|file| file.set_modified(time)).expect("created");
        path
    });

    let policy = disruptor_engine::IdlePolicy::new(Duration::from_millis(1)).expect("a thread");
    let options = Options::new().keep(Retention::Age(Duration::from_millis(200))).idle(policy);
    let _stream = options.opened(&scratch);
    until("the erasure", || !segment.exists() && !state.exists() && !testkit::has_text(&scratch, "Anna"));
    assert!(young.exists());
}

#[test]
fn opening_a_stream_with_a_full_segment_keeps_the_events_that_a_consumer_needs() {
    let scratch = scratch();
    let options = || tiny_segments().keep(Retention::Size(1));
    // The sizes vary, so that in some rounds the last segment is full when the stream starts.
    for round in 0..60 {
        let stream = options().opened(&scratch);
        stream.position("behind", 0).expect("a position");
        assert_eq!(oldest(&stream), 0, "round {round}");
        commit(&stream, &*"x".repeat(3_000 + round * 13));
    }
}

#[test]
fn an_outdated_file_of_timers_is_rewritten_without_a_new_event() {
    let scratch = scratch();
    let open = |retention| Options::new().keep(retention).opened(&scratch);
    let timers = scratch.join("timers");
    let stream = open(Retention::All);
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    stream.publisher().publish_at(tomorrow, "wake me").committed();
    drop(stream);
    let outdated = read_file(&timers);
    let stream = open(Retention::All);
    commit(&stream, "visit");
    drop(stream);
    // A killed process leaves the file as it was.
    write_file(&timers, outdated);

    drop(open(Retention::All));
    let stream = open(Retention::Age(Duration::from_millis(1)));
    until("the events to expire", || oldest(&stream) == 2);
    assert!(read_file(&timers).ends_with(b"wake me"));
}

#[test]
fn ids_that_fill_their_budget_give_way_once_retention_has_removed_their_events() {
    let scratch = scratch();
    let account = disruptor_engine::memory::Budget::new(16 << 20).account("orders");
    let options = Options::new().ring(64).memory(account).keep(Retention::Age(Duration::from_millis(1)));
    // With an index, the ids would move to the disk.
    let stream = options.id_time(Duration::ZERO).opened(&scratch);
    let (hold, mut publisher) = (stream.position("hold", 0).expect("a position"), stream.publisher());
    let mut publish =
        |number: u32| publisher.publish(Message::new("").id(&format!("{number:0>50000}"))).map(drop);
    let refused = (0..10_000).find(|number| publish(*number).is_err()).expect("the budget is full");
    hold.advance(stream.next_sequence());
    hold.store().expect("stored");
    until("a new id is accepted", || publish(refused).is_ok());
}

#[test]
fn a_hold_keeps_the_events_whose_ids_are_in_the_window() {
    let scratch = scratch();
    let options = tiny_segments().keep(Retention::Size(1));
    let stream = options.id_window(40).opened(&scratch);
    let mut publisher = stream.publisher();
    publisher.hold_retention(Duration::from_secs(3600));
    for _ in 0..100 {
        publisher.publish(&*"x".repeat(3_000)).committed();
    }
    let first = || oldest(&stream);
    until("the events outside the window to be removed", || first() > 50);
    assert!(first() <= 60, "{}", first());
}

#[test]
fn a_running_stream_saves_the_kept_ids_of_the_events_that_it_removes() {
    let scratch = scratch();
    let options = Options::new().keep_ids("route/").keep(Retention::Age(Duration::from_millis(1)));
    let message = Message::new("").id("route/a");
    let stream = options.clone().opened(&scratch);
    commit(&stream, message);
    until("the event to expire", || oldest(&stream) == 1);
    until("its id to be saved", || stream.note("_ids-0").expect("readable").is_some());
    drop(stream);
    let stream = options.opened(&scratch);
    assert_eq!(commit(&stream, message), 0);
}

#[test]
fn a_stream_that_closes_right_after_it_has_removed_events_saves_their_kept_ids() {
    let scratch = scratch();
    let options = tiny_segments();
    let options = options.keep_ids("route/").keep(Retention::Size(1));
    // In the second round, every event is a duplicate.
    for _ in 0..2 {
        let stream = options.clone().opened(&scratch);
        for sequence in 0..40 {
            let id = format!("route/{sequence}");
            let published = stream.publisher().publish(Message::new(&[7; 3_000]).id(&id));
            assert_eq!(published.committed(), sequence);
        }
        until("events to be removed", || oldest(&stream) > 0);
    }
}

#[test]
fn kept_ids_outlive_their_events_until_they_leave_the_window() {
    let scratch = scratch();
    let open = |retention| {
        let options = Options::new().id_window(10).keep_ids("route/").keep(retention);
        options.opened(&scratch)
    };
    let publish = |stream: &Stream, id: &str| commit(stream, Message::new("").id(id));
    let short = Retention::Age(Duration::from_millis(1));
    let stream = open(Retention::All);
    assert_eq!(["route/a", "own"].map(|id| publish(&stream, id)), [0, 1]);
    drop(stream);
    // Each round saves a further id, and must not lose the earlier ones.
    for sequence in 2..5 {
        let stream = open(short);
        until("the events to expire", || oldest(&stream) == sequence);
        drop(stream);
        let stream = open(Retention::All);
        assert_eq!(publish(&stream, "route/a"), 0);
        assert_eq!(publish(&stream, &format!("route/{sequence}")), sequence);
    }

    let stream = open(Retention::All);
    assert_eq!(publish(&stream, "own"), 5, "an id without the prefix ends with its event");
    for sequence in 6..11 {
        assert_eq!(publish(&stream, &sequence.to_string()), sequence);
    }
    drop(stream);
    let stream = open(Retention::All);
    assert_eq!(publish(&stream, "route/2"), 2);
    assert_eq!(publish(&stream, "route/a"), 11, "the window has passed it");
}
