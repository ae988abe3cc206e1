//! Tests following a live journal, from the same process and from another process.

mod common;

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use common::{Appending, Opening, append, event, events, read_whole, scratch, small};
use disruptor_journal::{Error, Follow, Reader, Retention, Sequence};
use testkit::Patience;

/// Reads up to `end`, and waits for events that aren't there yet.
fn follow_to(follow: &mut Follow, end: Sequence) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    let mut patience = Patience::default();
    while follow.next_sequence() < end {
        match follow.next_event().expect("whole") {
            Some(event) => found.push(event.bytes.to_vec()),
            None => {
                follow.wait(Duration::from_millis(100)).expect("watched");
                patience.check("the next event comes");
            }
        }
    }
    found
}

#[test]
fn followers_get_each_event_once_while_it_is_written() {
    let scratch = scratch();
    let directory = scratch.join("day");
    let mut journal = small().opened(&directory);
    journal.append_events(0..100);
    let tail = journal.tail();
    let followers = [0, 57, 100].map(|from| {
        let here = tail.follow(from).expect("there");
        let there = Follow::open(&directory, from).expect("there");
        [here, there].map(|mut follow| (from, thread::spawn(move || follow_to(&mut follow, 3000))))
    });
    for batch in 1..30 {
        journal.append_events(batch * 100..(batch + 1) * 100);
    }
    for (from, follower) in followers.into_iter().flatten() {
        assert_eq!(follower.join().expect("no panic"), events(from..3000), "from {from}");
    }
}

#[test]
fn without_published_progress_this_process_still_follows_and_the_journal_opens_whole() {
    let scratch = scratch();
    let directory = scratch.join("day");
    let mut journal = small().publish_progress(false).opened(&directory);
    let mut follow = journal.tail().follow(0).expect("there");
    journal.append_events(0..100);
    assert_eq!(follow_to(&mut follow, 100), events(0..100));
    assert!(!directory.join("progress").exists());
    journal.close().expect("closed");
    assert_eq!(small().opened(&directory).next_sequence(), 100);
    assert!(directory.join("progress").exists());
}

#[test]
fn followers_get_only_durable_events() {
    let scratch = scratch();
    let directory = scratch.join("day");
    let mut journal = small().opened(&directory);
    let mut follows = [journal.tail().follow(0).expect("there"), Follow::open(&directory, 0).expect("there")];
    journal.append(&event(0), false).expect("appended");
    for follow in &mut follows {
        assert_eq!(follow.next_event().expect("whole"), None);
        assert!(!follow.wait(Duration::from_millis(1)).expect("watched"));
    }
    journal.append(&event(1), true).expect("appended");
    for follow in &mut follows {
        assert_eq!(follow_to(follow, 2), events(0..2));
    }
    assert!(matches!(journal.tail().follow(3), Err(Error::Beyond { wanted: 3, next: 2 })));
}

#[test]
fn a_follower_in_another_process_continues_when_the_writer_returns() {
    const DIRECTORY: &str = "JOURNAL_FOLLOW_DIRECTORY";
    if let Ok(directory) = std::env::var(DIRECTORY) {
        let mut follow = Follow::open(Path::new(&directory), 0).expect("there");
        assert_eq!(follow_to(&mut follow, 2000), events(0..2000));
        return;
    }
    let scratch = scratch();
    let directory = scratch.join("day");
    let mut journal = small().opened(&directory);
    let mut child = Command::new(std::env::current_exe().expect("this test"))
        .args(["a_follower_in_another_process_continues_when_the_writer_returns", "--exact"])
        .env(DIRECTORY, &directory)
        .stdout(Stdio::null())
        .spawn()
        .expect("a child");
    for batch in 0..20 {
        journal.append_events(batch * 100..(batch + 1) * 100);
        if batch % 5 == 4 {
            journal.close().expect("closed");
            journal = small().opened(&directory);
        }
    }
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn retention_keeps_held_events_up_to_a_limit() {
    let scratch = scratch();
    for (limit, first_is_kept) in [(u64::MAX, true), (200 << 10, false)] {
        let directory = scratch.join(limit.to_string());
        let options = small().retention(Retention::Size(0)).keep_at_most(limit);
        let mut journal = options.opened(&directory);
        journal.tail().keep_from(0);
        for batch in 0..100 {
            journal.append_events(batch * 100..(batch + 1) * 100);
        }
        journal.close().expect("closed");
        let first = Reader::open(&directory).expect("whole").first_sequence();
        assert_eq!(first == 0, first_is_kept, "{first}");
        let gone = Follow::open(&directory, 0).map(drop);
        match gone {
            Ok(()) => assert!(first_is_kept),
            Err(error) => {
                assert!(matches!(error, Error::Gone { wanted: 0, first: is } if is == first), "{error}")
            }
        }
    }
}

#[test]
fn a_journal_begins_with_the_configured_sequence() {
    let scratch = scratch();
    let directory = scratch.join("day");
    let mut journal = small().first_sequence(1_000).opened(&directory);
    assert_eq!(journal.next_sequence(), 1_000);
    journal.append_events(1_000..1_500);
    drop(journal);
    assert_eq!(read_whole(&directory), events(1_000..1_500));
    let journal = small().first_sequence(7).opened(&directory);
    assert_eq!((journal.next_sequence(), journal.tail().first_sequence().expect("there")), (1_500, 1_000));
    assert!(small().first_sequence(-1).open(scratch.join("x")).is_err());
}

#[test]
fn a_follower_notices_a_truncation_although_the_journal_has_grown_again() {
    let scratch = scratch();
    let mut journal = small().opened(&scratch);
    [0..10, 10..20].into_iter().for_each(|events| append(&mut journal, events).expect("appended"));
    let mut follow = Follow::open(&scratch, 0).expect("opened");
    follow_to(&mut follow, 20);
    drop(journal);
    let plan = disruptor_journal::tools::Truncation::plan(&scratch, Some(10)).expect("planned");
    let end = plan.end();
    plan.apply().expect("truncated");
    let mut later = Follow::open(&scratch, end).expect("opened");

    append(&mut small().opened(&scratch), end..30).expect("appended");
    assert!(follow.wait(Duration::ZERO).is_err());
    assert!(follow.next_event().is_err_and(|error| error.to_string().contains("was truncated")));
    assert_eq!(follow_to(&mut later, 30), events(end..30));
}
