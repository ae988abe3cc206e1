//! Tests retention by age when no segment ever fills up.

use std::time::Duration;

use disruptor_journal::{Check, Follow, Options, Retention, SyncPolicy};
use disruptor_pipeline::Handler;
use testkit::until;

use crate::common::{Appending, Opening, events, new_directory, read_whole, segments};

fn expiring() -> Options {
    Options::new().retention(Retention::Age(Duration::ZERO))
}

#[test]
fn the_last_events_expire_and_the_sequences_go_on() {
    for sync in [SyncPolicy::Batch, SyncPolicy::None] {
        let scratch = new_directory();
        for round in 0..12 {
            let check = if round % 2 == 0 { Check::Tail } else { Check::default() };
            let mut journal = expiring().sync(sync).check(check).opened(&scratch);
            let (first, next) = (3 * round, 3 * round + 3);
            assert_eq!(journal.next_sequence(), first);
            journal.append_events(first..next);
            assert_eq!(read_whole(&scratch), events(first..next));
            until("the events to expire", || {
                journal.apply_retention().expect("the disk works");
                journal.tail().first_sequence().expect("a segment") == next
            });
            journal.close().expect("closed");
            assert_eq!(read_whole(&scratch), events(0..0));
        }
        let bytes: u64 = segments(&scratch).iter().map(|it| it.metadata().expect("there").len()).sum();
        assert!(bytes <= 1 << 20, "segments that hardly get events don't grow: {bytes}");
    }
}

#[test]
fn a_follower_that_has_caught_up_continues_after_its_segment_has_expired() {
    let scratch = new_directory();
    let mut journal = expiring().opened(&scratch);
    let mut follow = Follow::open(&scratch, 0).expect("opened");
    for sequence in 0..3 {
        journal.append_events(sequence..sequence + 1);
        assert_eq!(follow.next_event().expect("whole").map(|event| event.sequence), Some(sequence));
        until("the event to expire", || {
            journal.apply_retention().expect("the disk works");
            journal.tail().first_sequence().expect("a segment") > sequence
        });
    }
}

#[test]
fn young_and_protected_events_stay() {
    for (age, kept_from) in [(Duration::from_secs(1 << 20), i64::MAX), (Duration::ZERO, 2)] {
        let scratch = new_directory();
        let mut journal = Options::new().retention(Retention::Age(age)).opened(&scratch);
        journal.tail().keep_from(kept_from);
        journal.append_events(0..3);
        (0..3).for_each(|_| journal.apply_retention().expect("the disk works"));
        // Waits for the journal's own thread.
        journal.close().expect("closed");
        assert_eq!(read_whole(&scratch), events(0..3));
    }
}

#[test]
fn a_stage_that_never_times_out_lets_its_events_expire() {
    for is_closure in [false, true] {
        let scratch = new_directory();
        let mut journal = expiring().opened(&scratch);
        if is_closure {
            journal.stage()(&7_u64, true).expect("written");
        } else {
            journal.on_event(&7_u64, 0, true).expect("written");
        }
        until("the event to expire", || journal.tail().first_sequence().expect("a segment") > 0);
    }
}

#[test]
fn an_idle_closure_stage_lets_its_events_expire() {
    let scratch = new_directory();
    let options = Options::new().retention(Retention::Age(Duration::from_millis(200)));
    let mut journal = options.opened(&scratch);
    let tail = journal.tail();
    let mut stage = journal.stage();
    for sequence in 0..2 {
        stage(&7_u64, true).expect("written");
        until("the event to expire", || tail.first_sequence().expect("a segment") > sequence);
    }
    drop(stage);
    journal.append_events(2..3);
}
