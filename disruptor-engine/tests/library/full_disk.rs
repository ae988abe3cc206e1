//! Streams on a file system that runs out of space, and other limits that must not stop the journal.

#[path = "../../../disruptor-journal/tests/common/small_disk.rs"]
mod small_disk;

use std::path::Path;
use std::time::Duration;

use disruptor_engine::replica::{Replica, SavedState};
use disruptor_engine::{GroupOptions, IdlePolicy, Message, Options, PublishError, Retention, Start, Stream};
use testkit::until;

use self::small_disk::SmallDisk;

use crate::common::{Opening, commit, oldest, scratch, tiny_segments};

fn store(stream: &Stream, bytes: usize) -> bool {
    stream.publisher().publish(&vec![7; bytes][..]).is_ok_and(|receipt| receipt.wait().is_ok())
}

#[test]
#[ignore = "waits for eight backoffs"]
fn retention_frees_a_full_disk_once_the_backlog_is_handled() {
    let idle = IdlePolicy::new(Duration::from_millis(1)).expect("started");
    for retention in [Retention::Age(Duration::from_millis(1)), Retention::Size(1 << 20)] {
        for (goes_idle, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
            let scratch = scratch();
            let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 12 << 20) else { return };
            let options = Options::new().ring(64).keep(retention);
            let options = if goes_idle { options.idle(idle.clone()) } else { options };
            let open = || options.clone().open(disk.0.join("orders")).expect("it opens without space");
            let mut stream = open();
            stream.position("billing", 0).expect("stored");
            while store(&stream, 100_000) {}
            let committed = stream.committed();
            if restarts {
                drop(stream);
                disk.fill();
                stream = open();
            } else {
                disk.fill();
            }
            assert_eq!((oldest(&stream), stream.committed()), (0, committed));
            let position = stream.position("billing", 0).expect("it exists");
            position.advance(committed);
            position.store().expect("a position needs no space");
            until("retention has run", || oldest(&stream) > 0);
            for _ in 0..10 {
                until("publishing works", || store(&stream, 100_000));
            }
        }
    }
}

#[test]
fn a_segment_that_has_all_expired_events_makes_way_on_a_full_disk() {
    let scratch = scratch();
    // There is room for the first segment, but not for a second.
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 400 << 10) else { return };
    let options = Options::new().ring(64).keep(Retention::Age(Duration::from_millis(1)));
    let stream = options.opened(disk.0.join("orders"));
    let position = stream.position("billing", 0).expect("stored");
    while store(&stream, 50_000) {}
    let committed = stream.committed();
    position.advance(committed);
    position.store().expect("stored");
    until("all events have expired", || oldest(&stream) == committed);
    until("publishing works", || store(&stream, 50_000));
}

#[test]
fn a_segment_that_exceeds_a_lowered_limit_makes_way_on_a_full_disk() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 7 << 20) else { return };
    let open = |retention| Options::new().ring(64).keep(retention).opened(&disk.0);
    let stream = open(Retention::All);
    while store(&stream, 200_000) {}
    drop(stream);
    let stream = open(Retention::Size(1 << 20));
    // Twice the disk's size.
    (0..70).for_each(|_| until("publishing works", || store(&stream, 200_000)));
}

#[test]
fn a_group_goes_on_while_its_dead_letters_have_no_room() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 4 << 20) else { return };
    let stream = Options::new().ring(64).opened(&disk.0);
    assert!(store(&stream, 900_000) && store(&stream, 1) && store(&stream, 1));
    let options = GroupOptions::default().ack_wait(Duration::from_secs(3600));
    let group = stream.create_group("work", &options, Start::First).expect("created");
    assert_eq!(group.pull(3).expect("pulled").sequences(), [0, 1, 2]);
    group.reject(&[1], None, "no").expect("there is room for this one");
    // A segment that runs out of space while it is prepared is deleted, which would make room again.
    let prepared = disk.0.join("journal/00000000000000000003.segment");
    until("the next segment is prepared", || prepared.exists());
    disk.fill();
    assert!(group.reject(&[0], None, "no").is_err());
    assert!(group.ack(&[2, 0], None).expect("the group goes on").is_empty());
    assert_eq!(group.info().position, 3);
}

#[test]
fn options_that_would_make_the_journal_fail_later_are_caught_first() {
    let scratch = scratch();
    let idle = IdlePolicy::new(Duration::MAX).expect("started");
    let refused = Options::new().ring(1000).idle(idle).open(&scratch).expect_err("no power of two");
    assert!(refused.to_string().contains("cannot have 1000 slots"), "{refused}");

    let stream = Options::new().segment_size(16 << 10).opened(&scratch);
    let refused = stream.publisher().publish(&[7; 16 << 10]).expect_err("it fits into no segment");
    let PublishError::TooLarge { bytes, most } = refused else { panic!("{refused}") };
    assert!(store(&stream, most - (bytes - (16 << 10))));
}

/// Leaves 1.25 MiB free: the reserve of a disk of this size, and enough to create a stream.
fn mount_nearly_full(at: &Path) -> Option<SmallDisk> {
    let disk = SmallDisk::mount(at, (32 << 20) - (1_280 << 10))?;
    disk.fill();
    disk.resize(32 << 20);
    Some(disk)
}

#[test]
fn kept_ids_leave_the_reserve_alone_and_are_saved_once_there_is_room() {
    let scratch = scratch();
    let Some(disk) = mount_nearly_full(&scratch.join("disk")) else { return };
    let options = tiny_segments().keep_ids("route/");
    let stream = options.clone().opened(disk.0.join("orders"));
    commit(&stream, Message::new("").id("route/a"));
    drop(stream);

    let options = options.keep(Retention::Age(Duration::from_millis(1)));
    let stream = options.opened(disk.0.join("orders"));
    assert_eq!(stream.note("_ids-0").expect("readable"), None);
    disk.resize(64 << 20);
    until("the id to be saved", || stream.note("_ids-0").expect("readable").is_some());
}

#[test]
fn a_standby_spends_its_reserve_on_other_notes_than_kept_ids() {
    let scratch = scratch();
    let Some(disk) = mount_nearly_full(&scratch.join("disk")) else { return };
    let options = tiny_segments();
    let stream = options.standby().opened(disk.0.join("orders"));
    let replica = Replica::new(&stream).expect("a standby");
    let is_stored = |note: &str| {
        let state = SavedState { consumer: format!("_note-{note}"), next: 0, bytes: vec![0; 12] };
        replica.save_state(&state).expect("replication continues");
        stream.note(note).expect("readable").is_some()
    };
    assert!(is_stored("other"));
    assert!(!is_stored("_ids-0"));
    disk.resize(64 << 20);
    assert!(is_stored("_ids-0"));
}
