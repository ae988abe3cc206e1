//! Tests with a real file system that runs out of space.

mod common;

use common::large::{ENOSPC, append, options, read};
use common::small_disk::SmallDisk;
use common::{Opening, scratch};
use disruptor_journal::{Error, Options, Retention};
use testkit::write_file;

/// The kernel itself reports the errors here, not a simulation.
#[test]
fn a_full_file_system_loses_no_durable_event() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 24 << 20) else { return };
    let directory = disk.0.join("day");
    // The disk has space for the smaller segments, plus half of a full-size segment.
    let mut journal = options().open(&directory).expect("it has room");
    let error = append(&mut journal, 1_000).expect_err("it is full");
    let acknowledged = journal.durable();
    assert!(matches!(&error, Error::Io { source, .. } if source.raw_os_error() == Some(ENOSPC)), "{error}");
    assert!((240..250).contains(&acknowledged), "{acknowledged}");
    assert!(matches!(journal.append(b"more", true), Err(Error::Failed(_))));
    drop(journal);
    assert_eq!(read(&directory), acknowledged, "what was durable can be read");
    drop(options().open(&directory).expect("a mark needs hardly any space"));
    disk.resize(80 << 20);
    let mut journal = options().opened(&directory);
    assert_eq!(journal.next_sequence(), acknowledged);
    append(&mut journal, 400).expect("there is room");
    journal.close().expect("closed");
    assert_eq!(read(&directory), 400);

    // Run out of space again, this time on a smaller file system.
    let tight = SmallDisk::mount(&scratch.join("tight"), 10 << 20).expect("as before");
    let directory = tight.0.join("day");
    let mut journal = options().open(&directory).expect("it has room");
    append(&mut journal, 1_000).expect_err("it is full");
    let acknowledged = journal.durable();
    assert!((75..105).contains(&acknowledged), "{acknowledged}");
    drop(journal);
    assert_eq!(read(&directory), acknowledged);
    tight.resize(80 << 20);
    let mut journal = options().opened(&directory);
    append(&mut journal, 400).expect("there is room");
    drop(journal);
    assert_eq!(read(&directory), 400);
}

#[test]
fn a_journal_opens_and_applies_retention_without_a_free_block() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 1 << 20) else { return };
    let (directory, options) =
        (disk.0.join("day"), common::small().keep_from(0).retention(Retention::Size(0)));
    let mut journal = options.clone().open(&directory).expect("it has room");
    // The events are empty, so they fill the last segment until it has no room for a mark.
    while journal.append(&[0_u8; 0], true).is_ok() {}
    let next = journal.durable();
    drop(journal);
    disk.fill();
    assert!(options.clone().open(&directory).expect_err("there is no room for a mark").is_disk_full());

    let mut suspended = options.open_suspended(&directory).expect("this needs no space");
    let tail = suspended.tail();
    suspended.apply_retention().expect("nothing is written");
    assert!(suspended.needs_room() && tail.first_sequence().expect("readable") == 0);
    tail.keep_from(next);
    suspended.apply_retention().expect("nothing is written");
    assert!(!suspended.needs_room() && tail.first_sequence().expect("readable") > 0);
    let mut journal = suspended.reopen().expect("there is room");
    journal.append(b"more", true).expect("there is room");
    assert_eq!(journal.durable(), next + 1);
}

#[test]
fn a_journal_leaves_space_for_other_files() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 8 << 20) else { return };
    let options = Options::new().segment_size(128 << 10).leave_free(u64::MAX);
    let mut journal = options.open(disk.0.join("day")).expect("it has room");
    assert!(append(&mut journal, 1_000).expect_err("it is full").is_disk_full());
    assert!(journal.durable() > 50, "{}", journal.durable());
    write_file(disk.0.join("other"), vec![1; 240 << 10]);
}

#[test]
fn fallocate_finds_a_full_disk_before_the_events_do() {
    let scratch = scratch();
    let Some(disk) = SmallDisk::mount(&scratch.join("disk"), 24 << 20) else { return };
    let (directory, options) = (disk.0.join("day"), options().fallocate_in_bulk(true));
    let mut journal = options.clone().open(&directory).expect("it has room");
    let error = append(&mut journal, 1_000).expect_err("it is full");
    assert!(error.is_disk_full() && error.to_string().contains("allocate space"), "{error}");
    let acknowledged = journal.durable();
    drop(journal);
    assert_eq!(read(&directory), acknowledged);
    disk.resize(80 << 20);
    let mut journal = options.opened(&directory);
    append(&mut journal, 400).expect("there is room");
    journal.close().expect("closed");
    assert_eq!(read(&directory), 400);
}
